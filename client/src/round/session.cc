// Opens a replica's connection to its daemon, maps the shared-memory arena, and implements the
// waits for the daemon's answers (session.h). Every wait also ends if the daemon dies or the
// trainer interrupts it.
#include "client/src/round/session.h"

namespace weightmesh::client {

void Session::Prepare(const LocalModel& model) {
  follows_progress_ = model.plan.request.follows_progress != 0;
  arena_.Expect(model.layout.arena, model.processor->mapper());
  progress().Set(model.plan.progress, model.plan.progress_context);
  progress().SetDetails(
      [this] { return arena_.mapped() ? report_.Describe(page(), Clock::now()) : ""; });
}

Status Session::Open(const AttachPlan& plan, attach::AttachReply* reply) {
  channel().Close();
  arena_.Unmap();
  is_gone_ = false;
  follows_until_ = Clock::time_point::max();
  Status status = AttachReplica(plan, &link_, &arena_, &id_, reply);
  if (status.ok()) commands_.emplace(&page());
  return status;
}

void Session::Send(control_page::CommandKind kind, uint64_t round, uint32_t slot) {
  commands_->Post(kind, round, slot);
  link_.Ring();
}

void Session::WriteMixed(size_t row, const SegmentMix& mix) {
  arena_.mixed()[row] = {static_cast<uint32_t>(mix.outcome), mix.blocks_bad,
                         mix.difference_squared};
}

Status Session::Gone() {
  is_gone_ = true;
  if (is_cut_off()) {
    return Alone(
        "this replica stood still while the others trained on, or others have come with more "
        "trained weights: it takes their weights over before it takes part again");
  }
  return Alone("weightmeshd at " + link_.channel().socket_path() +
               " is gone: training goes on alone until it is back");
}

Wake Session::Await(const std::function<bool()>& is_done,
                    const std::function<Clock::time_point()>& deadline) {
  const control_page::ControlPage& page = arena_.page();
  uint64_t pulses = page.pulses.load();
  Clock::time_point prolonged;
  while (!is_done()) {
    const Clock::time_point now = Clock::now();
    const uint64_t before = std::exchange(pulses, page.pulses.load());
    if ((follows_progress_ || all_have_met()) && pulses != before) {
      prolonged = std::min(follows_until_, now + Microseconds(page.collect_wait_us.load()));
    }
    const Clock::time_point end = std::max(deadline(), prolonged);
    if (now >= end) return Wake::kTimeout;
    const Wake wake = link_.Wait(end);
    if (wake == Wake::kGone || (wake == Wake::kInterrupted && !is_done())) return wake;
  }
  return Wake::kRung;
}

Wake Session::AwaitAnswer(const std::function<bool()>& is_answered, weightmesh_round* result) {
  const control_page::ControlPage& page = arena_.page();
  const Clock::time_point begun = Clock::now();
  // Read the wait time again each time: the daemon may extend it when it takes the commands.
  const auto deadline = [&] {
    return begun + Microseconds(page.collect_wait_us.load(std::memory_order_acquire));
  };
  const Wake wake = Await(is_answered, deadline);
  result->wait_seconds += SecondsSince(begun);
  return wake;
}

}  // namespace weightmesh::client
