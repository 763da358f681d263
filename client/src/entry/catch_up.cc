// The passes of a catch-up.
#include "client/src/entry/catch_up.h"

#include <algorithm>
#include <utility>

namespace weightmesh::client {
namespace {

using control_page::CommandKind;

// Most passes that refresh segments which have become old meanwhile. If a round is shorter than a
// pass, the segments can never all be new.
constexpr int kRefreshesMax = 3;
constexpr std::chrono::seconds kLongPass{1};
// Pause between two looks at the control page, and after a pass that did not bring all segments.
constexpr std::chrono::milliseconds kLook{20};
// The replica waits for its first round as long as the others make progress. If they make none for
// this many deadlines and transfers, it starts. To publish early does no harm, but that round then
// brings nothing.
constexpr int kDeadlinesWaited = 2;

// The ring of the pass's own delivery may still be unread, so a ring does not end the pause.
Wake PauseAfterPass(DaemonLink* link) {
  const Clock::time_point end = Clock::now() + kLook;
  Wake wake = Wake::kRung;
  while (wake == Wake::kRung && Clock::now() < end) wake = link->Wait(end);
  return wake;
}

}  // namespace

Status CatchUp::KeepDelivered(std::vector<SealKey>* taken) {
  for (size_t segment = 0; segment < deliveries_.size(); ++segment) {
    const volatile control_page::CollectedSegment& entry = session_.arena().collected()[segment];
    const uint32_t buffer = entry.buffer;
    Delivery& delivery = deliveries_[segment];
    delivery.key = {entry.source_high, entry.source_low, entry.source_round, segment};
    delivery.snapshot =
        entry.delivered != 0 && buffer <= 1 ? session_.arena().Inbox(buffer) : nullptr;
  }
  Status status = model_.processor->Keep(deliveries_, session_.arena().Slot(kKeepSlot), mixes_);
  for (size_t segment = 0; status.ok() && segment < deliveries_.size(); ++segment) {
    if (deliveries_[segment].snapshot == nullptr) continue;
    session_.WriteMixed(segment, mixes_[segment]);
    if (mixes_[segment].outcome == Outcome::kArrived) {
      (*taken)[segment] = deliveries_[segment].key;
    }
  }
  return status;
}

Status CatchUp::PullOnce(uint64_t round, std::vector<SealKey>* taken, Wake* wake) {
  weightmesh_round ignored = {};
  session_.Send(CommandKind::kCollect, round);
  *wake = session_.AwaitAnswer(
      [&] { return session_.page().collected_round.load(std::memory_order_acquire) >= round; },
      &ignored);
  if (*wake != Wake::kRung ||
      session_.page().collected_round.load(std::memory_order_acquire) != round) {
    return {};
  }
  Status status = KeepDelivered(taken);
  session_.commands().Post(CommandKind::kMixed, round);
  return status;
}

Status CatchUp::PullNewest(WaitLimit* limit, std::vector<SealKey>* taken, uint64_t* pass) {
  const control_page::ControlPage& page = session_.page();
  const auto round_is = [](uint64_t round) {
    return [round](const SealKey& key) { return key.round == round; };
  };
  const auto older = [](const SealKey& a, const SealKey& b) { return a.round < b.round; };
  auto missing = static_cast<ptrdiff_t>(taken->size());
  session_.FollowProgressUntil(limit->hard_end());
  for (int refreshes = 0; refreshes <= kRefreshesMax;) {
    if (session_.channel().progress().EndsWait()) return Interrupted();
    *pass = std::max(page.next_round.load(std::memory_order_acquire), *pass + 1);
    const Clock::time_point begun = Clock::now();
    const uint64_t newest_before = page.mesh_newest_round.load(std::memory_order_acquire);
    Wake wake = Wake::kTimeout;
    if (session_.commands().HasRoomForRound()) {
      if (Status status = PullOnce(*pass, taken, &wake); !status.ok()) return status;
    }
    if (wake == Wake::kGone) return session_.Gone();
    const uint64_t oldest = std::min_element(taken->begin(), taken->end(), older)->round;
    const uint64_t newest = page.mesh_newest_round.load(std::memory_order_acquire);
    const auto missed =
        std::exchange(missing, std::count_if(taken->begin(), taken->end(), round_is(0)));
    if (missing < missed) limit->NoteProgress();
    const bool late = limit->IsOver();
    // If segments have aged only during a long pass, another one would cost as much for the same.
    const bool is_long = Clock::now() > begun + kLongPass && oldest + 2 >= newest_before;
    if (oldest != 0 && (oldest + 1 >= newest || is_long || late)) break;
    if (oldest != 0) ++refreshes;
    if (late) {
      return {WEIGHTMESH_START_TIMEOUT,
              std::to_string(missing) + " of " + std::to_string(taken->size()) +
                  " segments did not arrive from the other replicas in time: look at their "
                  "daemons (weightmeshctl topology), or raise start_timeout_ms"};
    }
    if (oldest == 0 && PauseAfterPass(&session_.link()) == Wake::kGone) return session_.Gone();
  }
  session_.FollowProgressUntil(Clock::time_point::max());
  return {};
}

Status CatchUp::Run(const Weights& weights, WaitLimit limit, uint64_t* first_round) {
  if (keeps_weights()) {
    session_.Send(CommandKind::kCaughtUp, 1);
    return AwaitFirstRound(limit.end(), first_round);
  }
  std::vector<SealKey> taken(session_.arena().segments());  // round 0: nothing yet
  // The round number under which the last pass is collected.
  uint64_t pass = 1;
  if (model_.engine->snapshots_hold_model()) {
    pass = 0;
    if (Status status = PullNewest(&limit, &taken, &pass); !status.ok()) return status;
  }
  // Ask before the others expect this replica: the daemon may have to ask several other daemons.
  const Status asked = AskForBlob(&session_.channel(), &blob_);
  if (asked.code == WEIGHTMESH_INTERRUPTED) return asked;
  if (!asked.ok()) return session_.Gone();
  // Post kCaughtUp before the weights are copied: the first round begins only some time later.
  session_.Send(CommandKind::kCaughtUp, pass);
  limit.NoteProgress();
  if (!model_.plan.counts_steps()) {
    const Status status = FillIn(taken, weights);
    return status.ok() ? AwaitFirstRound(limit.end(), first_round) : status;
  }
  // If the run ends meanwhile, the replica stays as it was.
  Status status = AwaitFirstRound(limit.end(), first_round);
  if (status.ok()) status = FillIn(taken, weights);
  if (filled_in_) model_.steps.Take(ReadReceived(session_.step_page()));
  return status;
}

Status CatchUp::FillIn(const std::vector<SealKey>& taken, const Weights& weights) {
  if (model_.engine->snapshots_hold_model()) {
    if (Status status = VerifyKept(taken); !status.ok()) return status;
  }
  filled_in_ = true;
  return model_.engine->TakeModel(weights, deliveries_);
}

// The segments were verified on arrival, but the trainer can write into the arena, too.
Status CatchUp::VerifyKept(const std::vector<SealKey>& taken) {
  for (size_t segment = 0; segment < taken.size(); ++segment) {
    deliveries_[segment] = {session_.arena().Slot(kKeepSlot), taken[segment]};
  }
  if (Status status = model_.processor->Verify(deliveries_, mixes_); !status.ok()) return status;
  for (const SegmentMix& mix : mixes_) {
    if (mix.outcome == Outcome::kArrived) continue;
    return Refused(
        "the received weights of the other replicas were overwritten in the arena: look for a "
        "write out of bounds in the trainer, and join again");
  }
  return {};
}

Status CatchUp::AwaitFirstRound(Clock::time_point deadline, uint64_t* first_round) {
  const control_page::ControlPage& page = session_.page();
  const auto from_now = [&page] {
    return Clock::now() + kDeadlinesWaited * std::chrono::microseconds(page.collect_wait_us.load() +
                                                                       page.transfer_us.load());
  };
  // In a run that counts steps, the step of the round before the first one must be known.
  const std::atomic<uint64_t>& newest_round =
      model_.plan.counts_steps() ? session_.step_page().round : page.mesh_newest_round;
  uint64_t newest = newest_round.load(std::memory_order_acquire);
  Clock::time_point patience = from_now();
  for (;;) {
    *first_round = page.active_from.load(std::memory_order_acquire);
    const uint64_t before = std::exchange(newest, newest_round.load(std::memory_order_acquire));
    if (newest > before) patience = from_now();
    const bool is_time = newest + 1 >= *first_round || Clock::now() >= patience || keeps_weights();
    if (*first_round != 0 && is_time) return {};
    if (*first_round == 0 && Clock::now() >= deadline + kReplyGrace) {
      (void)session_.Gone();
      return Alone(
          "weightmeshd at " + session_.channel().socket_path() +
          " does not say in which round the replica begins; restart the daemon if it hangs");
    }
    const Wake wake = session_.link().Wait(Clock::now() + kLook);
    if (wake == Wake::kGone) return session_.Gone();
    if (wake == Wake::kInterrupted) return Interrupted();
  }
}

}  // namespace weightmesh::client
