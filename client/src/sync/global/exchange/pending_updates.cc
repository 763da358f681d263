// Decides how long the owner of a segment waits for updates, and which of them enter the next outer
// step.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// The rules are:
// - Ordinary training waits for all replicas, or for a majority and a grace period.
// - A *reset* (weights that a script has loaded, as in a rollback) waits until most replicas have
//   sent one, too. Any other update with weights that a script has set waits until no replica's
//   update is from an earlier training step, because that replica may be about to set its weights,
//   too.
// - A *consensus* (an exact average of all replicas, identified by a nonzero key) waits for all its
//   members.
//
// Machines behind one slow uplink form a *site*. Its *delegate* runs the same rules for that site
// alone, and sends the owner the mean as one *sum*. Functions get a `site` only on a delegate. Each
// update, also within a sum, has a *tag* that names its sender.
//
// The owner calls Add for each update, and then tries ChooseConsensus and ChooseTraining. Choosing
// removes nothing: Prune does that once the outer step exists. `held_` maps a peer and a slot (its
// own update, its sum, or its sum for a consensus) to the message, the replicas in it (`senders`),
// and its time of arrival (`since`). An update's `run_step` is the training step at which it was
// made, and `sets_weights` says that the script has overwritten the weights. In `context_`,
// `trainer` has the present step, its duration and the sync interval (`local_steps`), and `latency`
// is the usual time from an update to its outer step. Times are in seconds.
#include "client/src/sync/global/exchange/pending_updates.h"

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
// If the run needs all updates, no more outer steps than this in a row go on without a replica. An
// update spans up to three such rows: while its replica fetches the model that it begins from,
// while that trains, and while it travels. In a site the rows of the delegate and the owner add up.
// So it stays within kStepsRemembered.
constexpr uint32_t kMissedStepsMax = 8;
// Weights that a script has set wait at most this many outer steps for the other replicas. Without
// a limit, a script that sets weights on one replica only would block that replica's segment
// forever.
constexpr size_t kSetDelayMax = 16;
// A reset waits for the other replicas' resets as long as this many outer steps may take. Theirs
// may be queued behind the updates of a loss spike, which are large because they travel in 32 bits.
constexpr double kResetWaits = 8;

// Whether any piece (part of a tensor) of the update has one of these flags.
bool HasPieceWith(uint8_t flags, const UpdateMessage& update, const Layout& layout) {
  return std::ranges::any_of(
      PiecesOf(layout.segments[update.segment], *update.code),
      [flags](const PieceCode& piece) { return (piece.flags() & flags) != 0; });
}

// A *merge* holds the training of one side of a network partition. The owner drops a merge that was
// computed for another history than its own, and it cannot take a sum apart. So a delegate keeps
// the other updates for its next sum. But all updates that set weights must arrive together, so
// they stay if one of them is a merge.
void PutMergesFirst(PendingUpdates::Choice* chosen) {
  bool has_merge = false;
  bool merge_sets_weights = false;
  for (const PendingUpdates::Held* held : *chosen) {
    has_merge |= held->update.is_merge;
    merge_sets_weights |= held->update.is_merge && held->update.sets_weights;
  }
  if (!has_merge) return;
  std::erase_if(*chosen, [&](const PendingUpdates::Held* held) {
    return !held->update.is_merge && !(merge_sets_weights && held->update.sets_weights);
  });
}

}  // namespace

// A peer has one slot for each kind of message, in which a newer one replaces the older.
void PendingUpdates::Add(PeerId from, Held held) {
  const UpdateMessage& update = held.update;
  Slot slot = Slot::kOwn;
  if (update.is_sum()) slot = update.consensus == 0 ? Slot::kSum : Slot::kConsensusSum;
  held_[{from, slot}] = std::move(held);
}

void PendingUpdates::Forget(PeerId from) {
  std::erase_if(held_, [from](const auto& each) { return each.first.first == from; });
  missed_steps_.erase(from);
}

// Removes the updates that an outer step has already included or dropped.
void PendingUpdates::Prune() {
  std::erase_if(held_, [this](const auto& each) {
    const UpdateMessage& update = each.second.update;
    return update.IsSettledBy(context_.model.RecordOf(update.segment));
  });
}

// Whether any slot of that peer is filled. kOwn is the first slot in the map's order.
bool PendingUpdates::HasFrom(PeerId from) const {
  const auto found = held_.lower_bound({from, Slot::kOwn});
  return found != held_.end() && found->first.first == from;
}

// Whether that update is here by itself, and not only within a sum.
bool PendingUpdates::Has(const UpdateId& id) const {
  return std::ranges::any_of(held_, [&](const auto& each) {
    const UpdateMessage& update = each.second.update;
    return !update.is_sum() && update.tags.front() == id.tag && update.consensus == id.consensus;
  });
}

// Returns the updates of that consensus, or with 0 those of ordinary training, so that no replica
// counts twice. Overlaps arise when a site's delegate changes and its updates are sent again.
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
    // One outer step can name at most kTagsMax updates.
    if (senders.size() > kTagsMax) break;
    chosen.push_back(held);
  }
  return chosen;
}

// Returns when each replica's update arrived. A delegate has already waited for its whole site, so
// its sum stands for all replicas there.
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

// How long stragglers are awaited after the majority has arrived.
double PendingUpdates::Grace() const {
  // An overloaded daemon serves its peers one after another, and the last of them are not slow.
  // Backlog is the delay in seconds that the overload adds to each message.
  const double serving_seconds =
      context_.Backlog() * static_cast<double>(context_.membership.peers().size() - 1);
  return std::max({kGraceSeconds, kGraceSteps * context_.trainer.step_seconds,
                   kGraceLatencies * context_.latency, serving_seconds});
}

// Whether all awaited replicas have sent their update, or the deadline for the rest has passed. In
// the second case the rest are marked as absent, so that later outer steps do not wait for them.
bool PendingUpdates::TryToEndWait(std::optional<uint64_t> site) {
  const std::map<PeerId, double> arrivals = Arrivals();
  std::vector<double> arrival_times;
  std::vector<Peer*> missing;
  size_t missing_remote = 0;  // those of them in other sites
  double last_arrival = 0;
  for (auto& [id, peer] : context_.membership.peers()) {
    const auto arrival = arrivals.find(id);
    const bool has_arrived = arrival != arrivals.end();
    if (has_arrived) last_arrival = std::max(last_arrival, arrival->second);
    const bool is_in_scope = !site.has_value() || peer.member.site == *site;
    // A peer is not awaited while it joins, does not reply, has run ahead, is on a much slower link
    // than most, or is marked as absent. Its next update clears that mark.
    if (!context_.membership.IsAwaited(peer) || !is_in_scope) continue;
    if (has_arrived) {
      arrival_times.push_back(arrival->second);
    } else {
      missing.push_back(&peer);
      if (context_.membership.IsInOtherSite(peer)) ++missing_remote;
    }
  }
  if (missing.empty()) return true;
  const TrainerState& trainer = context_.trainer;
  const size_t awaited = arrival_times.size() + missing.size();
  // Without a majority the wait is long: a reply timeout and two sync intervals.
  double deadline =
      last_arrival + context_.ReplyTimeout() + 2 * trainer.local_steps * trainer.step_seconds;
  const bool has_majority = arrival_times.size() > missing.size();
  // Once the majority is here, the grace period runs from the arrival that completed it. That does
  // not apply while many replicas of other sites are missing (see kReplicasPerRemoteStraggler).
  const bool are_few_remote = kReplicasPerRemoteStraggler * missing_remote < awaited;
  if (has_majority && are_few_remote) {
    std::ranges::sort(arrival_times);
    deadline = arrival_times[awaited / 2] + Grace();
  }
  if (context_.now < deadline) return false;
  for (Peer* peer : missing) {
    peer->is_absent = true;
    // A replica counts in the mean's divisor until shortly after its `step`. Its update may still
    // come, so that is extended.
    peer->step = std::max(peer->step, trainer.step);
  }
  return true;
}

bool PendingUpdates::TryToPassOverMissing(std::optional<uint64_t> site) {
  if (!context_.trainer.needs_all_updates) return true;
  const std::map<PeerId, double> arrivals = Arrivals();
  std::map<PeerId, uint32_t> missed_steps;
  for (const auto& [id, peer] : context_.membership.peers()) {
    if (arrivals.contains(id) || !peer.trains() || (site && peer.member.site != *site)) continue;
    const auto before = missed_steps_.find(id);
    missed_steps[id] = before == missed_steps_.end() ? 1 : before->second + 1;
    if (missed_steps[id] > kMissedStepsMax) return false;
  }
  missed_steps_ = std::move(missed_steps);
  return true;
}

// Removes the resets from `chosen` while their outcome is open, and returns whether there were any.
// A reset takes effect only if most replicas support it in one outer step. Each update is one of:
// - supporting: its script has loaded weights, too;
// - older: it was made before the reset's training step, so its replica may still load;
// - opposing: it was made at that step or later, without a load.
bool PendingUpdates::DelayResets(std::optional<uint64_t> site, Choice* chosen) const {
  const GlobalModel& model = context_.model;
  const Held* first = nullptr;  // the earliest reset
  for (const Held* held : *chosen) {
    const UpdateMessage& update = held->update;
    if (!update.sets_weights || !HasPieceWith(kReset, update, model.layout())) continue;
    if (first == nullptr || update.run_step < first->update.run_step) first = held;
  }
  if (first == nullptr) return false;
  // kLoaded marks a script that has loaded weights close to its own, which needs no reset itself.
  const auto supports = [&](const Held* held) {
    return HasPieceWith(kReset | kLoaded, held->update, model.layout());
  };
  size_t supporting = 0;
  size_t opposing = 0;
  size_t older = 0;
  for (const Held* held : *chosen) {
    const bool is_older = held->update.run_step < first->update.run_step;
    const size_t count = held->update.tags.size();
    if (supports(held)) {
      supporting += count;
    } else if (is_older) {
      older += count;
    } else {
      opposing += count;
    }
  }
  // The majority is counted among the replicas that train. A delegate counts only its own site.
  const size_t replicas = std::ranges::count_if(context_.membership.peers(), [&](const auto& each) {
    const Peer& peer = each.second;
    return peer.trains() && (!site.has_value() || peer.member.site == *site);
  });
  // An owner simply drops the older updates. A delegate must first send them as a sum of their own,
  // because it cannot know whether the reset will win in the whole run.
  const bool must_send_older_first = site.has_value() && older != 0;
  const bool has_won = 2 * supporting > replicas && !must_send_older_first;
  const bool has_lost = 2 * opposing >= replicas;
  const TrainerState& trainer = context_.trainer;
  const double wait =
      kResetWaits * (context_.ReplyTimeout() + trainer.local_steps * trainer.step_seconds);
  // StepsSince counts the outer steps since the sender's version. It is empty if that version is
  // unknown here, and the comparison is then false.
  const bool is_overdue =
      context_.now >= first->since + wait ||
      model.StepsSince(first->update.segment, first->update.version.id) >= kSetDelayMax;
  // A segment has one update per replica under way. So a replica whose reset waits here cannot send
  // its part of a consensus.
  const bool blocks_consensus = std::ranges::any_of(
      held_, [](const auto& each) { return each.second.update.consensus != 0; });
  if (!has_won && !has_lost && !is_overdue && !blocks_consensus) std::erase_if(*chosen, supports);
  return true;
}

// Returns the updates for the next outer step of ordinary training, or none if it is too early. If
// a script sets weights on all replicas, those updates must enter one outer step together.
// Otherwise each would look like an outlier, and the first would move replicas that already have
// the new weights.
PendingUpdates::Choice PendingUpdates::ChooseTraining(std::optional<uint64_t> site) {
  // Only the owner takes sums. A delegate combines plain updates.
  Choice chosen = Usable(/*consensus=*/0, /*takes_sums=*/!site.has_value());
  if (chosen.empty() || !TryToEndWait(site) || !TryToPassOverMissing(site)) return {};
  // If there is a reset, its rule alone decides.
  if (!DelayResets(site, &chosen)) DelaySetWeights(&chosen);
  if (site.has_value()) PutMergesFirst(&chosen);
  return chosen;
}

// Removes the updates that set weights from `chosen` while another is from an earlier step.
void PendingUpdates::DelaySetWeights(Choice* chosen) const {
  // The earliest training steps among the updates that set weights, and among the others.
  uint64_t first_set_step = UINT64_MAX;
  uint64_t first_ordinary_step = UINT64_MAX;
  bool has_waited_too_long = false;
  for (const Held* held : *chosen) {
    const UpdateMessage& update = held->update;
    if (!update.sets_weights) {
      first_ordinary_step = std::min(first_ordinary_step, update.run_step);
      continue;
    }
    first_set_step = std::min(first_set_step, update.run_step);
    has_waited_too_long |=
        context_.model.StepsSince(update.segment, update.version.id) >= kSetDelayMax;
  }
  // A replica with an earlier update may be about to set its weights, too.
  if (first_ordinary_step < first_set_step && !has_waited_too_long)
    std::erase_if(*chosen, [](const Held* held) { return held->update.sets_weights; });
}

// Returns the updates of a consensus once all its members have sent theirs, or else none. A
// delegate does not know which replicas of its site are members. So it waits for the whole site or
// for a grace period, and sends a larger sum if more arrive later.
PendingUpdates::Choice PendingUpdates::ChooseConsensus(std::optional<uint64_t> site) const {
  // Updates of an abandoned consensus may still be here, so each key is tried, the highest first.
  // Each update states how many members its consensus has.
  std::set<uint64_t, std::greater<>> consensuses;
  size_t held_updates = 0;
  uint64_t members_min = UINT64_MAX;
  for (const auto& [key, held] : held_) {
    if (held.update.consensus == 0) continue;
    consensuses.insert(held.update.consensus);
    held_updates += held.update.tags.size();
    members_min = std::min(members_min, held.update.consensus_members);
  }
  if (!site.has_value() && held_updates < members_min) return {};  // cannot be complete yet
  for (const uint64_t consensus : consensuses) {
    Choice chosen = Usable(consensus, /*takes_sums=*/!site.has_value());
    if (chosen.empty()) continue;
    size_t members = 0;
    double last_arrival = 0;
    for (const Held* held : chosen) {
      members += held->update.tags.size();
      last_arrival = std::max(last_arrival, held->since);
    }
    if (members >= chosen.front()->update.consensus_members) return chosen;
    if (!site.has_value()) continue;  // an owner needs all members, and a delegate only its site
    const auto trains_in_site = [&](const auto& each) {
      return each.second.member.site == site && each.second.trains();
    };
    const bool has_all =
        std::ssize(chosen) >= std::ranges::count_if(context_.membership.peers(), trains_in_site);
    return has_all || context_.now >= last_arrival + Grace() ? chosen : Choice();
  }
  return {};
}

}  // namespace weightmesh::client::global
