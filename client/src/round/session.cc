// Opens a replica's connection to its local daemon, and implements the waits for the daemon's
// answers. Every wait also ends if the daemon dies or the trainer interrupts it.
//
// The *arena* is the memory that the trainer shares with its daemon. It has *slots* for this
// replica's snapshots, an *inbox* for the peers', and the *control page*, through which the two
// talk. The trainer posts commands there, and *rings* an eventfd to wake the daemon. A status of
// ALONE means that the replica has no daemon, and trains on by itself.
#include "client/src/round/session.h"

namespace weightmesh::client {

// Sets what all connections share: the arena's expected layout, and the trainer's progress
// callback, whose text gets the bytes and the rate of the current transfer.
void Session::Prepare(const LocalModel& model) {
  follows_progress_ = model.plan.request.follows_progress != 0;
  arena_.Expect(model.layout.arena, model.processor->mapper());
  progress().Set(model.plan.progress, model.plan.progress_context);
  progress().SetDetails(
      [this] { return arena_.mapped() ? report_.Describe(page(), Clock::now()) : ""; });
}

// Closes the previous connection, if any, and makes a new one.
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

// Tells the daemon how the averaging of one received slice of the model has ended.
void Session::WriteMixed(size_t row, const SegmentMix& mix) {
  arena_.mixed()[row] = {static_cast<uint32_t>(mix.outcome), mix.blocks_bad,
                         mix.difference_squared};
}

// The daemon has closed the connection. It has either died, or has cut this replica off because its
// weights are outdated.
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

// Waits until `is_done` or `deadline`. The daemon raises `pulses` while it works on the request,
// and each pulse prolongs the wait. A round deadline from the trainer turns that off, except during
// an exact average that all replicas have entered.
Wake Session::Await(const std::function<bool()>& is_done,
                    const std::function<Clock::time_point()>& deadline) {
  const control_page::ControlPage& page = arena_.page();
  uint64_t pulses = page.pulses.load();
  Clock::time_point prolonged;
  while (!is_done()) {
    const Clock::time_point now = Clock::now();
    const uint64_t before = pulses;
    pulses = page.pulses.load();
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

// Waits within the daemon's own time limit for a round.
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
