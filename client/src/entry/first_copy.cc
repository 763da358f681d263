// Gives all replicas that start a run together (its *founders*) bitwise equal initial weights, much
// as DDP broadcasts those of rank 0. The daemons choose whose weights *win*.
//
// The trainer shares memory with its daemon: the *arena* for weights, and the *control page*, in
// which the daemon assigns tasks. On kOffer the trainer writes its weights into the arena. On kTake
// it verifies the copy that its daemon has fetched, and overwrites its weights. kEnd ends the copy.
//
// A run that *streams* (with fragments or local_steps="auto") has an arena too small for the model.
// Its tasks then only tell the trainer whether it has won, and a Transfer moves the weights
// afterwards.
//
// CopyFirstWeights is the entry point. It runs DoCopyTasks, and for a run that streams then
// TransferFirstWeights. The weights move in *segments* (slices). A Delivery points to one segment's
// data, and a SegmentMix receives the outcome of its verification. `limit` is a deadline that
// NoteProgress restarts, unless the user has fixed it.
#include "client/src/entry/first_copy.h"

#include <algorithm>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "client/src/transfer/transfer.h"

namespace weightmesh::client {
namespace {

using control_page::CopyTask;

// The daemon pulls damaged segments again. After this many tries the damage is no accident.
constexpr int kTakesMax = 32;
constexpr char kForFirstWeights[] = "waits until all replicas have the first weights";

// The seed of a segment's checksums. It identifies the weights and not their sender, so that any
// replica that has them can pass them on.
SealKey FirstWeightsKey(const control_page::ControlPage& page, size_t segment) {
  return {.replica_low = page.copy_tag.load(std::memory_order_acquire), .segment = segment};
}

// The task kTake. It reports each segment's outcome to the daemon, and replaces the weights only if
// all are intact. Otherwise it clears `*is_good`.
Status TakeFirstWeights(const LocalModel& model, Session& session, Processor* copier,
                        const Weights& weights, bool* is_good) {
  std::vector<Delivery> deliveries(model.segments());
  std::vector<SegmentMix> mixes(model.segments());
  if (!model.engine->snapshots_hold_model()) {
    // Nothing has come through the arena, so all segments are simply reported as arrived.
    std::fill_n(session.arena().mixed(), mixes.size(),
                control_page::MixedSegment{.outcome = static_cast<uint32_t>(Outcome::kArrived),
                                           .blocks_bad = 0,
                                           .difference_squared = 0});
    return {};
  }
  for (size_t segment = 0; segment < deliveries.size(); ++segment) {
    deliveries[segment] = {session.arena().Slot(0), FirstWeightsKey(session.page(), segment)};
  }
  if (Status status = copier->Verify(deliveries, mixes); !status.ok()) return status;
  for (size_t segment = 0; segment < mixes.size(); ++segment) {
    session.WriteMixed(segment, mixes[segment]);
    *is_good = *is_good && mixes[segment].outcome == Outcome::kArrived;
  }
  return *is_good ? copier->Replace(deliveries, weights) : Status{};
}

// Does the daemon's tasks until kEnd. It sets `*needs_weights` if another founder's weights have
// won. Except in a run that streams, the trainer has those when this returns.
Status DoCopyTasks(const LocalModel& model, Session& session, const Weights& weights,
                   WaitLimit limit, bool* needs_weights) {
  // The copy is exact, so it has its own layout in fp32, whatever format the run's syncs use.
  ModelLayout layout;
  if (model.engine->snapshots_hold_model()) {
    layout.arena = FirstCopyLayout(model.plan.request.segment_bounds);
    layout.pieces = PieceMap(model.plan.tensor_parameters, layout.arena, layout.wire);
    layout.is_statistic = model.layout.is_statistic;
    layout.marks_non_finite = false;
  }
  const control_page::ControlPage& page = session.page();
  std::unique_ptr<Processor> copier;
  Status status = model.engine->snapshots_hold_model()
                      ? model.processor->ForLayout(&layout, &copier)
                      : Status{};
  uint64_t done_word = 0;      // that of the last task; the page holds 0 before the first
  uint64_t moving_pulses = 0;  // a counter that the daemon raises while data is on its way
  limit.NoteProgress();
  for (int bad_takes = 0; status.ok() && bad_takes < kTakesMax;) {
    const uint64_t word = page.copy_task.load(std::memory_order_acquire);
    const CopyTask task = control_page::CopyTaskOf(word);
    if (task == CopyTask::kEnd) return {};
    // The word holds the kind of task, and differs for each new task. The trainer confirms the task
    // by sending that word back.
    if (word != done_word) {
      done_word = word;
      bool is_good = true;
      if (task != CopyTask::kOffer) {  // kTake
        *needs_weights = true;
        status = TakeFirstWeights(model, session, copier.get(), weights, &is_good);
      } else if (model.engine->snapshots_hold_model()) {
        status = copier->Publish(FirstWeightsKey(page, 0), weights, session.arena().Slot(0));
      }
      if (!is_good) ++bad_takes;
      if (status.ok()) session.Send(control_page::CommandKind::kCopyTaskDone, word);
      continue;
    }
    const uint64_t before = std::exchange(moving_pulses, page.moving_pulses.load());
    if (moving_pulses != before) limit.NoteProgress();
    if (limit.IsOver()) {
      return {WEIGHTMESH_START_TIMEOUT,
              "the first weights did not reach all replicas in time. If start_timeout_ms is set, "
              "leave it 0, which waits as long as data arrives. Otherwise a replica hangs or "
              "cannot be reached: "
              "see weightmeshctl topology and weightmeshctl doctor"};
    }
    const Wake wake = session.link().Wait(std::min(limit.end(), Clock::now() + kProgressInterval));
    if (wake == Wake::kGone) return session.Gone();
    if (wake == Wake::kInterrupted) return Interrupted();
  }
  if (!status.ok()) return status;
  return Refused(
      "the first weights arrive damaged again and again: look for a faulty network card or memory, "
      "and for a write out of bounds in a trainer");
}

// Moves the first weights of a run that streams. `needs_weights` says that this founder needs them.
// The others take part, too, because they cannot know whether anyone does.
Status TransferFirstWeights(const LocalModel& model, Session& session, const Weights& weights,
                            Clock::time_point end, bool needs_weights) {
  const auto founders = static_cast<uint32_t>(session.page().view_replicas.load());
  // Nobody can lack the weights if this founder is alone, or if all had to start with equal ones.
  if (!needs_weights && (founders < 2 || model.plan.request.allow_different_init == 0)) return {};
  bool has_come = false;
  // A founder that lacks the weights receives them into a spare buffer, the *stage*. Any other
  // offers its own, and the higher rank in the request below makes it a sender.
  Parts parts = needs_weights ? PartInto(model.engine->stage(), &has_come)
                              : Parts{{model.flat->size() * sizeof(float)}};
  parts.read = [&](uint64_t, uint64_t offset, std::span<std::byte> to) {
    return model.flat->Read(weights, offset / sizeof(float),
                            {reinterpret_cast<float*>(to.data()), to.size() / sizeof(float)});
  };
  // The transfer's id must be the same on all founders. They share the id of their weights (the
  // *lineage*), but trainers use that for their own transfer of state, so this one inverts it.
  const uint64_t lineage =
      model.plan.counts_steps() ? ReadReceived(session.step_page()).lineage : 0;
  const transfer::Request request = {.transfer_id = ~lineage,
                                     .replicas = std::max(founders, 2U),
                                     .rank = needs_weights ? 0U : 1U,
                                     .patience_ms = kRendezvousTimeout.count()};
  const auto ends_wait = [&](const std::string& done) {
    session.progress().SetText(kForFirstWeights + done);
    return session.progress().EndsWait() || session.link().IsGone() || Clock::now() >= end;
  };
  Status status = Transfer(model.plan, request, ends_wait).Run(parts);
  if (session.progress().has_ended_wait()) return Interrupted();
  if (!needs_weights) return {};  // whoever still lacks the weights joins later
  if (status.ok() && has_come) return model.engine->TakeStaged(weights);
  if (status.code == WEIGHTMESH_REFUSED) return status;
  return Alone("the first weights did not arrive: " + status.message);
}

}  // namespace

// Blocks until this founder has the winning weights. `*must_join` says that the others have begun
// without it, so that it should join them instead.
Status CopyFirstWeights(const LocalModel& model, Session* session, const Weights& weights,
                        WaitLimit limit, bool* must_join) {
  session->progress().SetText(kForFirstWeights);
  bool needs_weights = false;
  Status status = DoCopyTasks(model, *session, weights, limit, &needs_weights);
  // The daemon is alive, but has ended the session (*cut it off*), because the run went on without
  // this replica. A forked child also finds the session gone, and must not join.
  *must_join = session->is_gone() && !session->channel().in_child() && session->is_cut_off();
  if (!status.ok() || model.engine->snapshots_hold_model()) return status;
  status = TransferFirstWeights(model, *session, weights, limit.hard_end(), needs_weights);
  *must_join = status.code == WEIGHTMESH_ALONE;  // the weights have not arrived
  return status;
}

}  // namespace weightmesh::client
