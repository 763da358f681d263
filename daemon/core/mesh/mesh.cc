// Syncs with other daemons, news for them, and what is forgotten.
#include "daemon/core/mesh/mesh.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

swim::SwimOptions SwimOptionsOf(const MeshOptions& options) {
  swim::SwimOptions swim_options = swim::OptionsFor(options.detection_target);
  swim_options.nodes_max = options.nodes_max;
  return swim_options;
}

}  // namespace

Mesh::Mesh(const MeshOptions& options, MeshHost* host, absl::Time now)
    : host_(host),
      swim_options_(SwimOptionsOf(options)),
      identity_(options.self, options.generation, now),
      membership_(
          MembershipOptions{options.self, options.seeds, options.sync_interval, options.nodes_max},
          now),
      last_members_(options.self.node_id, options.last_members, options.sync_interval, now),
      swim_(swim_options_, options.self, now, [this](NodeId node) { return CallTimeout(node); }) {}

void Mesh::Warn(std::string text) {
  host_->actions()->push_back(Log{LogLevel::kWarning, std::move(text)});
}

void Mesh::Inform(std::string text) {
  host_->actions()->push_back(Log{LogLevel::kInfo, std::move(text)});
}

void Mesh::WarnOfLoss(std::string text) {
  host_->JobEnds() ? Inform(std::move(text)) : Warn(std::move(text));
}

absl::Duration Mesh::detection_time() const {
  return swim::ExpectedDetection(swim_options_, swim_.living());
}

// An unknown token belongs to no node, and a link may come before its node is known.
std::string Mesh::Describe(NodeId node) const {
  if (node.IsZero()) return "a sender that this daemon gave no token to";
  const Peer* peer = Find(node);
  return absl::StrCat("node ", node.ToString(),
                      peer == nullptr ? "" : absl::StrCat(" at ", peer->info.control_address));
}

// --- time ---

void Mesh::Tick() {
  membership_.Tick(now(), host_->actions());
  swim::SwimActions actions;
  swim_.set_backlog(membership_.Backlog());
  swim_.Tick(now(), &actions);
  Perform(std::move(actions));
  identity_.Tick(now(), host_->actions());
}

void Mesh::TimerWasLate(absl::Duration late) {
  if (late >= absl::Seconds(1)) identity_.StoodStill();
  membership_.TimerWasLate(late);
}

absl::Time Mesh::next_deadline() const {
  return std::min(membership_.next_deadline(), swim_.next_deadline());
}

void Mesh::ForgetAndRemember(absl::FunctionRef<bool(NodeId)> is_needed) {
  const auto is_kept = [&](NodeId node) { return node == always_called_ || is_needed(node); };
  for (const NodeInfo& node : membership_.ForgetSilent(now(), is_kept)) {
    host_->NodeForgotten(node.node_id);
    links_.erase(node.node_id);
    unread_reports_.Forget(node.node_id);
    host_->actions()->push_back(ForgetNode{node.node_id, node.control_address});
    host_->actions()->push_back(
        Log{LogLevel::kDebug, absl::StrCat("node ", node.node_id.ToString(), " at ",
                                           node.control_address, " is forgotten")});
  }
  // Transfers that ended later may have counted for a forgotten node again.
  if (links_.size() > peers().size() + kSilentPeersMax) {
    const NodeId self = identity_.self().node_id;
    absl::erase_if(links_, [this, self](const auto& link) {
      return link.first != self && Find(link.first) == nullptr;
    });
  }
  last_members_.Tick(now(), membership_, host_->actions());
  LookForLost();
}

void Mesh::LookForLost() {
  const auto is_expected = [this](NodeId node) {
    const swim::Member* member = swim_.Find(node);
    return node == always_called_ || (member != nullptr && member->MayLive());
  };
  // A node that has left keeps its link, and may answer calls until its process ends.
  for (const NodeInfo& node : membership_.UpdateLost(now(), is_expected)) {
    DropLink(node);
    host_->actions()->push_back(ReleaseName{node.node_id});
  }
  membership_.SyncWithOneLost(now(), host_->actions());
}

// --- syncs ---

void Mesh::On(const SyncReceived& event) { TakeInSync(event.message, ""); }

void Mesh::On(const SyncAnswered& event) {
  for (NodeId node :
       membership_.SyncAnswered(now(), event.address, event.message.self, event.node)) {
    CallUnanswered(node, "another node answers at its address");
  }
  TakeInSync(event.message, event.address);
  Introduce(event.message.self);
}

void Mesh::On(const SyncFailed& event) {
  for (NodeId node : membership_.SyncFailed(now(), event.address, event.node)) {
    CallUnanswered(node, event.reason);
    if (event.is_another) membership_.Explain(node, event.reason);
  }
}

// The daemon there has answered, so it is not silent.
void Mesh::On(const SyncRefused& event) {
  membership_.SyncFailed(now(), event.address, event.node);
  identity_.Refused(event.reason, host_->Trains(), host_->actions());
}

void Mesh::On(const SeedsFound& event) { membership_.FindSeeds(now(), event.addresses); }

void Mesh::TakeInSync(const SyncMessage& message, absl::string_view answered_at) {
  bool is_successor = false;
  const Tenure tenure{message.generation, now() - message.uptime};
  if (!Admits(message.self, tenure, answered_at, &is_successor)) return;
  if (!answered_at.empty()) {
    identity_.AnsweredByPeer(now(), message.your_generation, host_->actions());
  }
  const bool in_order = membership_.Learn(now(), message);
  Heard(message.self.node_id);
  if (!in_order) return;
  if (is_successor) ReplaceProcess(message.self);
  host_->Synced(message);
  for (const UnreadRun& unread : message.unread) {
    NoteUnread(message.self.node_id, unread.run_id, unread.reason);
  }
}

void Mesh::NoteUnread(NodeId from, const std::string& run_id, const std::string& reason) {
  std::string warning = unread_reports_.Add(from, Describe(from), run_id, reason);
  if (!warning.empty()) Warn(std::move(warning));
}

void Mesh::FillSender(const SyncMessage* asked, SyncMessage* message) {
  const Tenure own = identity_.tenure();
  message->self = identity_.self();
  message->sequence = ++last_sync_;
  message->uptime = now() - own.started_at;
  message->generation = own.generation;
  const Peer* caller = asked == nullptr ? nullptr : Find(asked->self.node_id);
  if (caller != nullptr && caller->info.session == asked->self.session &&
      caller->tenure.generation > asked->generation) {
    message->your_generation = caller->tenure.generation;
  }
}

// --- news ---

void Mesh::SpreadNews(absl::FunctionRef<std::set<NodeId>()> concerned) {
  // Swim takes a dozen calls of every node to spread a record. The first shows that this node has
  // replicas; later ones are only for nodes that get no sync.
  const bool tells_all = membership_.SyncSoon(now(), concerned);
  if (news_ == 0 || !tells_all) swim_.SetRecord(now(), absl::StrCat(++news_));
}

void Mesh::SyncSoon(absl::FunctionRef<std::set<NodeId>()> concerned) {
  membership_.SyncSoon(now(), concerned);
}

void Mesh::Leave() {
  swim::SwimActions actions;
  swim_.Leave(now(), &actions);
  told_of_leave_.clear();
  for (const swim::SwimAction& action : actions) {
    if (const auto* news = std::get_if<swim::Gossip>(&action)) {
      told_of_leave_.insert(news->address);
    }
  }
  Perform(std::move(actions));
}

}  // namespace weightmesh
