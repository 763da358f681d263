// Decides how long the owner of a segment waits for updates, and which of them enter the next outer
// step (pending_updates.h).
//
// Normally it waits for all replicas, or for a majority and a grace period. Two cases differ.
// Weights that a script has loaded (a *reset*) wait until the other replicas have loaded theirs. A
// consensus waits for all its members.
#include "client/src/global/pending_updates.h"

#include <algorithm>
#include <set>

namespace weightmesh::client::global {
namespace {

// After the majority has arrived, the rest get the longest of these three times. A shorter grace
// makes ordinary jitter count as lateness, and a longer one lets a straggler set everyone's pace.
constexpr double kGraceSeconds = 0.1;
constexpr double kGraceSteps = 2;
constexpr double kGraceLatencies = 0.6;  // below 1, because the wait itself adds to the latency
// Updates from other sites always arrive after the local ones. If at least one in this many
// replicas is behind an uplink, they are no stragglers, and the uplink sets the pace.
constexpr size_t kReplicasPerRemoteStraggler = 5;
// Weights that a script has set wait at most this many exchanges for the other replicas to reach
// that step. The limit keeps a script that sets weights on one replica only from blocking it.
constexpr size_t kSetDelayMax = 16;
// A reset waits for the others for the time of this many exchanges. Their resets may be queued
// behind a loss spike, which travels in 32 bits.
constexpr double kResetWaits = 8;

bool HasPieceWith(uint8_t flags, const UpdateMessage& update, const Layout& layout) {
  return std::ranges::any_of(
      PiecesOf(layout.segments[update.segment], *update.code),
      [flags](const PieceCode& piece) { return (piece.flags() & flags) != 0; });
}

}  // namespace

void PendingUpdates::Add(PeerId from, Held held) {
  const UpdateMessage& update = held.update;
  const Slot slot = !update.is_sum()        ? Slot::kOwn
                    : update.consensus == 0 ? Slot::kSum
                                            : Slot::kConsensusSum;
  held_[{from, slot}] = std::move(held);
}

void PendingUpdates::Forget(PeerId from) {
  std::erase_if(held_, [from](const auto& each) { return each.first.first == from; });
}

void PendingUpdates::Prune() {
  std::erase_if(held_, [this](const auto& each) {
    const UpdateMessage& update = each.second.update;
    return update.IsSettledBy(context_.model.RecordOf(update.segment));
  });
}

bool PendingUpdates::HasFrom(PeerId from) const {
  const auto found = held_.lower_bound({from, Slot::kOwn});
  return found != held_.end() && found->first.first == from;
}

bool PendingUpdates::Has(const UpdateId& id) const {
  return std::ranges::any_of(held_, [&](const auto& each) {
    const UpdateMessage& update = each.second.update;
    return !update.is_sum() && update.tags.front() == id.tag && update.consensus == id.consensus;
  });
}

PendingUpdates::Choice PendingUpdates::Usable(uint64_t consensus, bool takes_sums) const {
  Choice usable;
  for (const auto& [key, held] : held_) {
    const UpdateMessage& update = held.update;
    if (update.consensus == consensus && (takes_sums || !update.is_sum())) usable.push_back(&held);
  }
  // Of two overlapping sums the larger one wins, and then the newer one.
  std::ranges::stable_sort(usable, std::greater(), [](const Held* held) {
    return std::pair(held->update.tags.size(), held->update.is_sum() ? held->since : 0);
  });
  Choice chosen;
  std::set<uint32_t> senders;
  for (const Held* held : usable) {
    const std::vector<Tag>& tags = held->update.tags;
    if (std::ranges::any_of(tags, [&](const Tag& tag) { return senders.contains(tag.sender); }))
      continue;
    for (const Tag& tag : tags) senders.insert(tag.sender);
    if (senders.size() > kTagsMax) break;
    chosen.push_back(held);
  }
  return chosen;
}

// A delegate has already waited for its whole site, so its sum stands for all replicas there.
std::map<PeerId, double> PendingUpdates::Arrivals() const {
  std::map<PeerId, double> arrivals;
  const std::map<PeerId, Peer>& peers = context_.membership.peers();
  for (const auto& [key, held] : held_) {
    for (const PeerId id : held.senders) arrivals[id] = held.since;
    if (key.second != Slot::kSum) continue;
    const uint64_t site = peers.at(key.first).member.site;
    for (const auto& [id, peer] : peers) {
      if (peer.member.site == site) arrivals[id] = held.since;
    }
  }
  return arrivals;
}

// An overloaded daemon serves its peers one after another, and the last of them are not slow.
double PendingUpdates::Grace() const {
  const double turns =
      context_.Backlog() * static_cast<double>(context_.membership.peers().size() - 1);
  return std::max({kGraceSeconds, kGraceSteps * context_.trainer.step_seconds,
                   kGraceLatencies * context_.latency, turns});
}

bool PendingUpdates::HasWaitedEnough(std::optional<uint64_t> site) {
  const std::map<PeerId, double> arrivals = Arrivals();
  std::vector<double> times;
  std::vector<Peer*> missing;
  size_t remote = 0;
  double last = 0;
  for (auto& [id, peer] : context_.membership.peers()) {
    const auto arrival = arrivals.find(id);
    if (arrival != arrivals.end()) last = std::max(last, arrival->second);
    if (!context_.membership.IsAwaited(peer) || peer.member.site != site.value_or(peer.member.site))
      continue;
    arrival != arrivals.end() ? times.push_back(arrival->second) : missing.push_back(&peer);
    remote += arrival == arrivals.end() && context_.membership.IsInOtherSite(peer) ? 1 : 0;
  }
  if (missing.empty()) return true;
  const TrainerState& trainer = context_.trainer;
  const size_t awaited = times.size() + missing.size();
  double end = last + context_.ReplyTimeout() + 2 * trainer.local_steps * trainer.step_seconds;
  if (times.size() > missing.size() && kReplicasPerRemoteStraggler * remote < awaited) {
    std::ranges::sort(times);
    end = times[awaited / 2] + Grace();
  }
  if (context_.now < end) return false;
  // The missing replicas stay in the mean's divisor for a while, because their updates may still
  // come.
  for (Peer* peer : missing)
    peer->is_absent = true, peer->step = std::max(peer->step, trainer.step);
  return true;
}

// A reset counts only if most replicas support it in one exchange. A replica that has not sent an
// update since the reset's step may still do so.
bool PendingUpdates::DelayResets(std::optional<uint64_t> site, Choice* chosen) const {
  const GlobalModel& model = context_.model;
  const Held* first = nullptr;
  for (const Held* held : *chosen) {
    const UpdateMessage& update = held->update;
    if (!update.sets_weights || !HasPieceWith(kReset, update, model.layout())) continue;
    if (first == nullptr || update.run_step < first->update.run_step) first = held;
  }
  if (first == nullptr) return false;
  const auto supports = [&](const Held* held) {
    return HasPieceWith(kReset | kLoaded, held->update, model.layout());
  };
  size_t supporting = 0;
  size_t opposing = 0;
  size_t older = 0;
  for (const Held* held : *chosen) {
    const bool is_older = held->update.run_step < first->update.run_step;
    (supports(held) ? supporting : is_older ? older : opposing) += held->update.tags.size();
  }
  const size_t replicas = std::ranges::count_if(context_.membership.peers(), [&](const auto& each) {
    const Peer& peer = each.second;
    return peer.trains() && peer.member.site == site.value_or(peer.member.site);
  });
  // An owner drops updates from before a reset. A delegate cannot know yet whether the reset will
  // win.
  const bool has_won = 2 * supporting > replicas && (!site.has_value() || older == 0);
  const bool has_lost = 2 * opposing >= replicas;
  const TrainerState& trainer = context_.trainer;
  const double wait =
      kResetWaits * (context_.ReplyTimeout() + trainer.local_steps * trainer.step_seconds);
  const bool is_overdue =
      context_.now >= first->since + wait ||
      model.StepsSince(first->update.segment, first->update.version.id) >= kSetDelayMax;
  const bool blocks_consensus = std::ranges::any_of(
      held_, [](const auto& each) { return each.second.update.consensus != 0; });
  if (!has_won && !has_lost && !is_overdue && !blocks_consensus) std::erase_if(*chosen, supports);
  return true;
}

// If a script sets weights on all replicas, those updates must enter one exchange together.
// Otherwise each would look like an outlier, and the first would move replicas that already have
// the new weights.
PendingUpdates::Choice PendingUpdates::ChooseTraining(std::optional<uint64_t> site) {
  Choice chosen = Usable(0, /*takes_sums=*/!site.has_value());
  if (chosen.empty() || !HasWaitedEnough(site)) return {};
  if (DelayResets(site, &chosen)) return chosen;
  uint64_t unset_step = UINT64_MAX;
  uint64_t set_step = UINT64_MAX;
  for (const Held* held : chosen) {
    const UpdateMessage& update = held->update;
    const bool is_set = update.sets_weights;
    const bool is_old =
        is_set && context_.model.StepsSince(update.segment, update.version.id) >= kSetDelayMax;
    uint64_t& step = is_set ? set_step : unset_step;
    step = std::min(step, is_old ? 0 : update.run_step);
  }
  if (unset_step < set_step)
    std::erase_if(chosen, [](const Held* held) { return held->update.sets_weights; });
  return chosen;
}

// A delegate does not know which replicas of its site are members. If more arrive, it sends a
// larger sum.
PendingUpdates::Choice PendingUpdates::ChooseConsensus(std::optional<uint64_t> site) const {
  std::set<uint64_t, std::greater<>> consensuses;
  size_t tags = 0;
  uint64_t members_min = UINT64_MAX;
  for (const auto& [key, held] : held_) {
    if (held.update.consensus == 0) continue;
    consensuses.insert(held.update.consensus);
    tags += held.update.tags.size();
    members_min = std::min(members_min, held.update.consensus_members);
  }
  if (!site.has_value() && tags < members_min) return {};
  for (const uint64_t consensus : consensuses) {
    Choice chosen = Usable(consensus, /*takes_sums=*/!site.has_value());
    if (chosen.empty()) continue;
    size_t members = 0;
    double last = 0;
    for (const Held* held : chosen)
      members += held->update.tags.size(), last = std::max(last, held->since);
    if (members >= chosen.front()->update.consensus_members) return chosen;
    if (!site.has_value()) continue;
    const auto is_there = [&](const auto& each) {
      return each.second.member.site == site && each.second.trains();
    };
    const bool has_all =
        std::ssize(chosen) >= std::ranges::count_if(context_.membership.peers(), is_there);
    return has_all || context_.now >= last + Grace() ? chosen : Choice();
  }
  return {};
}

}  // namespace weightmesh::client::global
