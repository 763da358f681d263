// How a replica gives and gets exact weights if its slots do not hold them: by side runs.
#include <algorithm>
#include <cmath>
#include <string>
#include <thread>
#include <utility>

#include "client/src/attachment.h"
#include "client/src/retry_policy.h"
#include "client/src/side_run.h"

namespace weightmesh::client {
namespace {

using std::chrono::milliseconds;

milliseconds TimeUntil(Clock::time_point end) {
  return std::max(std::chrono::duration_cast<milliseconds>(end - Clock::now()), milliseconds(1));
}

std::string PartText(const char* what, uint32_t window, uint32_t windows) {
  return std::string(what) + ", part " + std::to_string(window + 1) + " of " +
         std::to_string(windows);
}

}  // namespace

bool Attachment::UsesSideRuns() const {
  return !plan_.has_exact_slots() && plan_.request.is_transfer == 0 &&
         arena_.page().has_side_runs == 1;
}

std::function<bool()> Attachment::EndsSideRun(const WaitLimit& limit) {
  return [this, end = limit.hard_end()] {
    return progress().EndsWait() || link_.IsGone() || Clock::now() >= end;
  };
}

// --- the start ---

// A founder that has the weights may not have heard of one that lacks them, so they vote first.
Status Attachment::ShareFirstWeights(const Weights& weights) {
  const bool lacks = rounds_->lacks_first_weights();
  const auto founders = static_cast<uint32_t>(arena_.page().view_replicas.load());
  if (!lacks && (founders < 2 || plan_.request.allow_different_init == 0)) return {};
  const uint64_t start = plan_.counts_steps() ? ReadHeard(arena_.step_page()).lineage : 0;
  const auto meeting = [&](uint32_t number) {
    return SideMeeting{SideRunId(plan_, "start", {start, number}), founders, kMeetingPatience};
  };
  float share_lacking = lacks ? 1 : 0;
  SideRun vote(plan_, meeting(0), EndsSideRun(StartLimit()));
  weightmesh_agreement ignored = {};
  Status status = vote.Open({&share_lacking, 1});
  if (status.ok()) status = vote.Average(0, 1e-10, 0, &ignored);
  vote.Leave();
  const uint32_t windows = lacks || share_lacking > 0 ? CopyWindows(flat_->size()) : 0;
  for (uint32_t k = 0; status.ok() && k < windows; ++k) {
    progress().TellLater(PartText("waits until all founders have the first weights", k, windows));
    const Stretch part = flat_->Part(k, windows);
    const std::span<float> window = stream_->stage().subspan(part.first, part.count);
    status = flat_->Read(weights, part.first, window);
    if (status.ok())
      status = SideRun(plan_, meeting(k + 1), EndsSideRun(StartLimit())).Copy(window, !lacks);
  }
  if (progress().has_ended_wait()) return Interrupted();
  if (!lacks) return {};  // whoever still lacks the weights joins later
  if (status.ok()) return stream_->TakeStaged(weights);
  if (status.code == WEIGHTMESH_GPU_FAILED) return status;
  return Alone("the first weights did not arrive: " + status.message);
}

// --- a join ---

Status Attachment::FetchExactWeights(std::span<float> stage, WaitLimit* limit) {
  const control_page::ControlPage& page = arena_.page();
  const uint32_t windows = CopyWindows(flat_->size());
  uint64_t newest = page.mesh_newest_round.load();
  const weightmesh_setback setback =
      plan_.streams() ? WEIGHTMESH_NO_DONOR : WEIGHTMESH_NO_EXACT_WEIGHTS;
  FailedTries tries;  // for this window
  milliseconds patience = DecideNextTry(setback, tries).patience;
  for (uint32_t k = 0; k < windows;) {
    progress().TellLater(
        PartText("waits for the weights of the other replicas, to join them", k, windows));
    const Stretch part = flat_->Part(k, windows);
    SideMeeting meeting = JoinMeeting(plan_, page.donor.load(), NewTicket(k));
    // A join that can do without must leave time for the rounded weights.
    meeting.patience = std::min(patience, TimeUntil(limit->end()) / (plan_.streams() ? 1 : 4));
    const Status status = meeting.guest == 0
                              ? Alone("no replica has them")
                              : SideRun(plan_, meeting, EndsSideRun(*limit))
                                    .Copy(stage.subspan(part.first, part.count), /*holds=*/false);
    if (Status alive = rounds_->CheckDaemon(); !alive.ok()) return alive;
    if (progress().EndsWait()) return Interrupted();
    if (status.ok()) {
      limit->NoteProgress();
      tries = {};
      ++k;
      continue;
    }
    // While the others train, the next call of a donor will come.
    const uint64_t before = std::exchange(newest, page.mesh_newest_round.load());
    if (status.code == WEIGHTMESH_START_TIMEOUT && newest != before) limit->NoteProgress();
    ++tries.count;
    const NextTry next = DecideNextTry(setback, tries);
    if (limit->IsOver() || !next.again) {
      return {WEIGHTMESH_START_TIMEOUT,
              "no other replica has sent its weights, which it does in its next round (" +
                  status.message + "): look whether they train, or raise start_timeout_ms"};
    }
    patience = std::max(patience, next.patience);  // the donor's steps stay as long as they are
    std::this_thread::sleep_for(next.pause);
  }
  return {};
}

bool Attachment::IsAwaited() const {
  const uint64_t ticket = arena_.page().weights_invitation.load(std::memory_order_acquire);
  return ticket != 0 && ticket != served_ticket_ && (sender_ == nullptr || sender_->is_done());
}

Status Attachment::ServeJoiner(const Weights& weights) {
  if (!IsAwaited()) return {};
  served_ticket_ = arena_.page().weights_invitation.load(std::memory_order_acquire);
  const uint32_t windows = CopyWindows(flat_->size());
  if (served_ticket_ == 0 || WindowOfTicket(served_ticket_) >= windows) return {};
  const Stretch part = flat_->Part(WindowOfTicket(served_ticket_), windows);
  // A shortage here is no failure of the trainer's call. The joiner asks another replica.
  try {
    std::vector<float> window(part.count);
    if (Status status = flat_->Read(weights, part.first, window); !status.ok()) return status;
    if (std::all_of(window.begin(), window.end(), [](float x) { return std::isfinite(x); })) {
      sender_ = std::make_unique<WeightsSender>(plan_, id_.low, served_ticket_, std::move(window));
    }
  } catch (const std::exception&) {
    sender_.reset();
  }
  return {};
}

// --- a consensus ---

Status Attachment::AverageExactly(const Weights& weights, double epsilon, WaitLimit* limit,
                                  weightmesh_agreement* result) {
  const control_page::ControlPage& page = arena_.page();
  const uint32_t replicas = page.agreed_replicas.load();
  result->consensus_distance = 0;
  if (replicas < 2) return {};
  const uint64_t lineage = plan_.counts_steps() ? ReadHeard(arena_.step_page()).lineage : 0;
  const uint32_t windows = MeanWindows(flat_->size());
  std::vector<float> window(FragmentParameters(flat_->size(), windows));
  SideRun side(plan_,
               {SideRunId(plan_, "mean", {lineage, page.agreed_at.load()}), replicas,
                std::min(kMeetingPatience, TimeUntil(limit->end()))},
               EndsSideRun(*limit));
  Status status = side.Open(window);
  if (status.ok() && rounds_->was_outdated()) side.OnlyReceive();
  for (uint32_t k = 0; status.ok() && k < windows; ++k) {
    progress().TellLater(PartText("waits until all replicas agree", k, windows));
    const Stretch part = flat_->Part(k, windows);
    const std::span<float> values = std::span(window).first(part.count);
    window.back() = 0;  // a window may be one parameter short
    if (status = flat_->Read(weights, part.first, values); !status.ok()) break;
    const bool is_hard = limit->hard_end() != Clock::time_point::max();
    weightmesh_agreement agreed = {};
    status =
        side.Average(k, epsilon / windows, is_hard ? TimeUntil(limit->end()).count() : 0, &agreed);
    if (!status.ok()) break;
    status = flat_->Write(weights, part.first, values);
    result->consensus_distance += agreed.consensus_distance;
    result->rejoined |= agreed.rejoined;
    limit->NoteProgress();
  }
  side.Leave();
  return status;
}

}  // namespace weightmesh::client
