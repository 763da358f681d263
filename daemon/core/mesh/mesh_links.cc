// Whether a node answers calls, and pulls, and what follows when it does not.
#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/mesh/mesh.h"

namespace weightmesh {
namespace {

// A node that answers calls for so long after its first failed pull has no working data path.
constexpr absl::Duration kOnlyCallsPatience = absl::Seconds(2);
// Where all calls wait in queues, a node is not asked for a sign of life for so many of those
// waits.
constexpr int kQuietBacklogs = 8;

}  // namespace

const Peer* Mesh::FindAnswering(NodeId node, SessionId session) const {
  const Peer* peer = Find(node);
  return peer != nullptr && !peer->silent() && peer->info.session == session ? peer : nullptr;
}

bool Mesh::Answers(NodeId node, SessionId session) const {
  return node == identity_.self().node_id || FindAnswering(node, session) != nullptr;
}

bool Mesh::HasPath(NodeId node, SessionId session) const {
  if (node == identity_.self().node_id) return true;
  const Peer* peer = FindAnswering(node, session);
  return peer != nullptr && peer->HasPath(now());
}

absl::Time Mesh::HeardFrom(NodeId node) const {
  if (node == identity_.self().node_id) return now();
  const Peer* peer = Find(node);
  return peer == nullptr ? absl::InfinitePast() : peer->heard_at;
}

absl::Duration Mesh::LongestCallTimeout() const {
  absl::Duration longest;
  for (const auto& [node, peer] : peers()) {
    if (peer.Answers()) longest = std::max(longest, CallTimeout(node));
  }
  return longest;
}

// --- signs of life ---

void Mesh::Heard(NodeId node) { HandleSignOfLife(node, membership_.Heard(now(), node)); }

void Mesh::FrameCame(NodeId node) { HandleSignOfLife(node, membership_.FrameCame(now(), node)); }

void Mesh::HandleSignOfLife(NodeId node, const SignOfLife& sign) {
  if (sign.ended_silence) {
    Inform(absl::StrCat("node ", node.ToString(), " answers again"));
    host_->NodeReturned(node);
  }
  if (sign.is_news_to_swim) {
    swim::SwimActions actions;
    swim_.Heard(now(), node, sign.session, &actions);
    Perform(std::move(actions));
  }
  if (sign.path_was_lost_for > absl::ZeroDuration()) {
    const absl::Duration lost = absl::Trunc(sign.path_was_lost_for, absl::Milliseconds(1));
    Inform(absl::StrCat("data comes from ", Describe(node), " again, after ",
                        absl::FormatDuration(lost)));
  }
}

// --- doubts ---

void Mesh::AskForLife(NodeId node, absl::Duration timeout, bool follows_loss) {
  const Peer* peer = Find(node);
  if (peer != nullptr && peer->Answers() && now() < peer->heard_at + kQuietBacklogs * Backlog())
    return;
  membership_.ProbeNow(now(), node, timeout, host_->actions(), follows_loss);
}

void Mesh::PullFailed(NodeId node, absl::Duration timeout) {
  membership_.PathFailed(now(), node, /*since=*/now());
  WarnIfOnlyCallsCome(node);
  MarkSilent(node, "a pull from it failed");
  AskForLife(node, timeout, /*follows_loss=*/true);
}

// A node may answer calls while its link brings nothing. Either none of its paths carries data, or
// packets were lost for some time and TCP tries again ever more rarely.
void Mesh::PullUnanswered(NodeId node, absl::Time asked_at, absl::Duration timeout,
                          absl::Duration patience) {
  membership_.PathFailed(now(), node, asked_at);
  if (membership_.ReportPathLossOnce(node)) {
    Warn(absl::StrCat(Describe(node),
                      " answers no pull: pulls are redirected around it until data comes from it "
                      "again; it is asked ever more rarely"));
  }
  WarnIfOnlyCallsCome(node);
  if (membership_.RenewStaleLink(now(), node, patience)) {
    CutLink(node, "it has answered no pull for two round deadlines");
  }
  AskForLife(node, timeout, /*follows_loss=*/true);
  ProbeBySwim(node);
}

void Mesh::WarnIfOnlyCallsCome(NodeId node) {
  if (!membership_.ReportOnlyCallsOnce(node, kOnlyCallsPatience)) return;
  Warn(absl::StrCat(Describe(node),
                    " answers calls, but no data comes from it; `weightmeshctl links` shows what "
                    "each path has met, and `weightmeshctl doctor` looks for the cause"));
}

void Mesh::CallUnanswered(NodeId node, absl::string_view reason) {
  membership_.ForgetPathLoss(node);
  MarkSilent(node, reason);
}

void Mesh::MarkSilent(NodeId node, absl::string_view reason) {
  const bool is_new = membership_.MarkSilent(now(), node, reason);
  if (!is_new && !membership_.EndExcuse(now(), node)) return;
  if (Find(node)->silence->is_excused) {
    Inform(absl::StrCat(Describe(node), " has not been reached yet: ", reason));
  } else {
    WarnOfLoss(
        absl::StrCat(Describe(node), " is silent: ", reason, "; pulls are redirected around it"));
  }
  if (is_new) ProbeBySwim(node);
}

void Mesh::ProbeBySwim(NodeId node) {
  swim::SwimActions actions;
  swim_.ProbeNow(now(), node, &actions);
  Perform(std::move(actions));
}

// --- links ---

// The link is made anew only after the node itself has answered: whoever broke it may lie about its
// address.
void Mesh::On(const LinkDown& event) {
  ++links_[event.peer].failures;
  membership_.LinkCut(now(), event.peer);
  MarkSilent(event.peer, absl::StrCat("the link broke: ", event.reason));
  AskForLife(event.peer, absl::Seconds(1), /*follows_loss=*/true);
}

void Mesh::On(const LinkDoubted& event) { membership_.LinkCut(now(), event.node); }

void Mesh::On(const LinkFailed& event) {
  std::string text =
      absl::StrCat("no data link to node ", event.node.ToString(), ": ", event.reason);
  membership_.LinkFailed(now(), event.node) ? Warn(std::move(text)) : Inform(std::move(text));
}

bool Mesh::LinkReady(NodeId node, SessionId session) {
  if (Find(node) == nullptr) {
    host_->actions()->push_back(ForgetNode{node, ""});
    return false;
  }
  membership_.LinkReady(node, session);
  return true;
}

void Mesh::CutLink(NodeId node, absl::string_view reason) {
  LinkStatistics& link = links_[node];
  ++link.cuts;
  link.inbound.ForgetRate();
  link.outbound.ForgetRate();
  const Peer* peer = Find(node);
  Warn(absl::StrCat("the link to node ", node.ToString(), " at ",
                    peer == nullptr ? "no known address" : peer->info.control_address,
                    " is cut: ", reason));
  membership_.LinkCut(now(), node);
  host_->actions()->push_back(weightmesh::CutLink{node});
}

void Mesh::On(const FramesRefused& event) {
  Warn(absl::StrCat("refused from ", Describe(event.peer), ": ", FrameRefusalName(event.reason),
                    ", ", event.count, " so far"));
}

void Mesh::RequestRefused(NodeId peer, RequestRefusal reason) {
  const uint64_t count = ++links_[peer].requests_refused[static_cast<size_t>(reason)];
  if (!IsPowerOfTen(count)) return;
  Warn(absl::StrCat(Describe(peer), " asks for ", RequestRefusalName(reason), ": refused, ", count,
                    " so far"));
}

const LinkStatistics* Mesh::FindLink(NodeId node) const {
  const auto found = links_.find(node);
  return found == links_.end() ? nullptr : &found->second;
}

std::vector<LinkSnapshot> Mesh::Links() const {
  std::vector<LinkSnapshot> all;
  for (const auto& [node, statistics] : links_) {
    LinkSnapshot snapshot;
    snapshot.statistics = statistics;
    snapshot.peer.node_id = node;
    if (node == identity_.self().node_id) snapshot.peer = identity_.self();
    if (const Peer* peer = Find(node); peer != nullptr) snapshot.peer = peer->info;
    all.push_back(std::move(snapshot));
  }
  std::sort(all.begin(), all.end(), [](const LinkSnapshot& a, const LinkSnapshot& b) {
    return a.peer.node_id < b.peer.node_id;
  });
  return all;
}

}  // namespace weightmesh
