// Swim's calls, and what follows from what it finds out.
//
// A node that all daemons hold for dead is silent here, too, and the schedule leaves its replicas
// out where it can. Any sign of life ends both at once, and tells the node to refute. After a node
// has left, delayed messages of its process are no signs of life: only another process brings it
// back.
#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/mesh/mesh.h"

namespace weightmesh {
namespace {

// Least timeout of a gossip call that carries the whole member table.
constexpr absl::Duration kIntroductionTimeout = absl::Seconds(2);

}  // namespace

// --- calls ---

void Mesh::On(const GossipReceived& event) {
  if (absl::Status speaker = TakeInSpeaker(event.message, ""); !speaker.ok()) {
    return host_->actions()->push_back(AnswerGossip{event.call, speaker});
  }
  swim::SwimActions actions;
  swim::Message answer = swim_.Answer(now(), event.message, &actions);
  host_->actions()->push_back(AnswerGossip{event.call, WithSender(std::move(answer))});
  Perform(std::move(actions));
}

void Mesh::On(const IndirectProbeReceived& event) {
  if (absl::Status speaker = TakeInSpeaker(event.message, ""); !speaker.ok()) {
    return host_->actions()->push_back(AnswerGossip{event.call, speaker});
  }
  swim::SwimActions actions;
  swim_.IndirectProbeAsked(now(), event.call, event.target, event.timeout, event.message, &actions);
  Perform(std::move(actions));
}

// Another node than the probed one may answer at its address. Swim checks that.
void Mesh::On(const GossipAnswered& event) {
  told_of_leave_.extract(event.address);
  const bool is_probe = event.probe != swim::ProbeId{};
  swim::SwimActions actions;
  if (!TakeInSpeaker(event.message, event.address).ok()) {
    if (is_probe) swim_.ProbeFailed(now(), event.probe, &actions);
  } else if (is_probe) {
    swim_.ProbeAnswered(now(), event.probe, event.message, &actions);
  } else {
    swim_.Answered(now(), event.message, &actions);
  }
  Perform(std::move(actions));
}

void Mesh::On(const GossipFailed& event) {
  told_of_leave_.extract(event.address);
  if (event.refused) identity_.Refused(event.reason, host_->Trains(), host_->actions());
  if (event.probe == swim::ProbeId{}) return;
  swim::SwimActions actions;
  swim_.ProbeFailed(now(), event.probe, &actions);
  Perform(std::move(actions));
}

void Mesh::On(const IndirectProbeAnswered& event) {
  swim::SwimActions actions;
  if (TakeInSpeaker(event.message, "").ok()) {
    swim_.IndirectProbeAnswered(now(), event.probe, event.ack, event.message, &actions);
  } else {
    swim_.IndirectProbeFailed(now(), event.probe, &actions);
  }
  Perform(std::move(actions));
}

void Mesh::On(const IndirectProbeFailed& event) {
  swim::SwimActions actions;
  swim_.IndirectProbeFailed(now(), event.probe, &actions);
  Perform(std::move(actions));
}

swim::Message Mesh::WithSender(swim::Message message, NodeId meant_for) const {
  const Tenure own = identity_.tenure();
  message.meant_for = meant_for;
  message.uptime = now() - own.started_at;
  message.generation = own.generation;
  return message;
}

void Mesh::Perform(swim::SwimActions actions) {
  Actions* out = host_->actions();
  for (swim::SwimAction& action : actions) {
    if (auto* probe = std::get_if<swim::Probe>(&action)) {
      out->push_back(Gossip{probe->address, probe->timeout, probe->id,
                            WithSender(std::move(probe->message), probe->node)});
    } else if (auto* news = std::get_if<swim::Gossip>(&action)) {
      out->push_back(Gossip{
          news->address, news->timeout, {}, WithSender(std::move(news->message), news->node)});
    } else if (auto* all = std::get_if<swim::PushPull>(&action)) {
      out->push_back(
          Gossip{all->address, all->timeout, {}, WithSender(std::move(all->message), all->node)});
    } else if (auto* indirect = std::get_if<swim::IndirectProbe>(&action)) {
      indirect->message = WithSender(std::move(indirect->message), indirect->via);
      out->push_back(std::move(*indirect));
    } else if (auto* answer = std::get_if<swim::AnswerIndirectProbe>(&action)) {
      answer->message = WithSender(std::move(answer->message));
      out->push_back(std::move(*answer));
    } else {
      OnNotice(std::get<swim::Notice>(action));
    }
  }
}

// `node` has answered a sync. If Swim does not count it among the living, the node is told all that
// this one knows, and answers alike. This is how a daemon comes into the mesh by its seeds.
void Mesh::Introduce(const NodeInfo& node) {
  const Peer* peer = Find(node.node_id);
  if (peer == nullptr || peer->info != node) return;
  const swim::Member* known = swim_.Find(node.node_id);
  if (known != nullptr && known->MayLive() && known->info.session == node.session) return;
  const absl::Duration timeout = std::max(kIntroductionTimeout, CallTimeout(node.node_id));
  host_->actions()->push_back(
      Gossip{node.control_address, timeout, {}, WithSender(swim_.Whole(), node.node_id)});
}

// --- what Swim finds out ---

std::string Mesh::DescribeAccuser(NodeId by) const {
  if (by.IsZero()) return "others";
  if (by == identity_.self().node_id) return "this daemon";
  return Describe(by);
}

// A node has a record once something has changed in its replicas. Each change makes a new record.
void Mesh::FollowNews(NodeId node) {
  const swim::Member* member = swim_.Find(node);
  if (member == nullptr || member->record.empty()) return;
  membership_.Follow(now(), member->info, /*in_turn=*/!host_->HostsReplicas(), host_->actions());
}

void Mesh::OnNotice(const swim::Notice& notice) {
  const NodeInfo& node = notice.node;
  const std::string name =
      absl::StrCat("node ", node.node_id.ToString(), " at ", node.control_address);
  switch (notice.kind) {
    case swim::NoticeKind::kJoined:
      membership_.Meet(now(), node);
      FollowNews(node.node_id);
      return Inform(absl::StrCat(name, " is in the mesh, of ", swim_.living(), " daemons now"));
    case swim::NoticeKind::kSuspected:
      return Inform(
          absl::StrCat(name, " is suspected: it did not answer ", DescribeAccuser(notice.by)));
    case swim::NoticeKind::kRefuted:
      return Inform(absl::StrCat(name, " lives: it has refuted the suspicion"));
    case swim::NoticeKind::kDied:
      OnGone(node,
             absl::StrCat("is dead: it did not answer ", DescribeAccuser(notice.by),
                          ", and has stayed silent since"),
             "the daemon stopped answering and is dead");
      return DropLink(node);
    case swim::NoticeKind::kLeft:
      OnGone(node, "has left the mesh", "the daemon has left the mesh");
      return membership_.MarkLeft(node.node_id, node.session, true);
    case swim::NoticeKind::kReturned:
      OnReturned(node);
      return Inform(absl::StrCat(name, " is back in the mesh"));
    case swim::NoticeKind::kChanged:
      membership_.Moves(now(), node);
      return FollowNews(node.node_id);
    case swim::NoticeKind::kDefended:
      return Inform(absl::StrCat("this daemon was suspected by ", DescribeAccuser(notice.by),
                                 "; it has told the mesh that it lives"));
    case swim::NoticeKind::kRevived:
      return Warn(absl::StrCat("this daemon was held for dead by ", DescribeAccuser(notice.by),
                               "; it has told the mesh that it lives"));
    // Another process of a node counts once it speaks for itself: mesh_claims.cc.
    case swim::NoticeKind::kRestarted:
      return FollowNews(node.node_id);
    case swim::NoticeKind::kContested:
    case swim::NoticeKind::kForgotten:  // ForgetAndRemember has rules of its own
      return;
  }
}

void Mesh::OnReturned(const NodeInfo& node) {
  membership_.Meet(now(), node);
  membership_.MarkLeft(node.node_id, node.session, false);
  const Peer* peer = Find(node.node_id);
  if (peer != nullptr && peer->info.session == node.session) Heard(node.node_id);
  FollowNews(node.node_id);
}

// If another process speaks for the node by now, the news is about its former one, and outdated.
void Mesh::OnGone(const NodeInfo& node, const std::string& how, const std::string& reason) {
  const Peer* peer = Find(node.node_id);
  if (peer == nullptr || peer->info.session != node.session) return;
  WarnOfLoss(absl::StrCat("node ", node.node_id.ToString(), " at ", peer->info.control_address, " ",
                          how, "; ", swim_.living(),
                          swim_.living() == 1 ? " daemon is left" : " daemons are left"));
  membership_.ForgetPathLoss(node.node_id);
  membership_.MarkSilent(now(), node.node_id, reason);
  membership_.Explain(node.node_id, reason);
  host_->actions()->push_back(ReleaseName{node.node_id});
  host_->NodeGone(node.node_id);
}

// Where a network drops packets, a link hangs long after the node is back. A new link does not.
void Mesh::DropLink(const NodeInfo& dead) {
  const Peer* peer = Find(dead.node_id);
  if (peer == nullptr || peer->linked_session != dead.session) return;
  membership_.LinkCut(now(), dead.node_id);
  host_->actions()->push_back(weightmesh::CutLink{dead.node_id});
}

}  // namespace weightmesh
