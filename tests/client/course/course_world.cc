// Implements CourseWorld (course_world.h), the simulated run in which the sync planner is tested.
// It plays the rounds, injects disturbances such as joins and lost daemons, and checks the
// planner's invariants as it goes.
//
// The planner (SyncPlanner, also called the *course*) takes events and returns a *plan*, which says
// whether a *round* (an exchange of weights) is due. Its *record* is the state that a joiner or a
// checkpoint needs. A *stop* is the step at which the training loop ends; an exact average, the
// *consensus*, follows. *Marks* are numbers that travel with the weights and merge by maximum. A
// replica is *alone* while it has no daemon, and *settled* once it knows the run's step. Below(n)
// is a random number below n, so `Below(n) == 0` has a chance of 1 in n.
#include "tests/client/course/course_world.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>

namespace weightmesh::client {
namespace {

constexpr uint64_t kLastStep = 1500;
constexpr size_t kWorldReplicasMax = 7;
// Bounds the rounds within one step: one regular round, and two for each replica that joins.
constexpr uint64_t kRoundsInAStepMax = 1 + 2 * kWorldReplicasMax;

weightmesh_event EventOfKind(weightmesh_event_kind kind) {
  weightmesh_event event = {};
  event.kind = kind;
  return event;
}

// The record that `course` had at the earlier `step`.
weightmesh_record RecordOf(const SyncPlanner& course, uint64_t step) {
  weightmesh_record record = course.Record();
  record.step = step;
  record.warm_up_steps = std::min(record.warm_up_steps, step);
  return record;
}

}  // namespace

// The seed picks the sync mode: every step, fixed local steps, fragments, or "auto".
CourseWorld::CourseWorld(uint64_t seed, CourseTally* tally, size_t more_replicas)
    : random_(seed), tally_(tally), more_replicas_(more_replicas) {
  switch (seed % 8) {
    case 0:  // every step exchanges
      break;
    case 1:
      settings_.local_steps = 2 + Below(30);
      break;
    case 2:
    case 3:
      settings_.fragments = 1 + Below(12);
      settings_.local_steps = settings_.fragments + Below(40);
      break;
    default:
      settings_.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
      settings_.fragments = Below(4) == 0 ? 1 + Below(12) : 10;
  }
  settings_.peers = 1 + Below(2);
  if (settings_.local_steps != 0 && Below(3) == 0) settings_.warm_up_end = Below(300);
  warm_up_steps_ = Below(2) * Below(250);
}

std::string CourseWorld::Run() {
  Found(0, std::nullopt);
  uint64_t rounds_in_step = 0;
  while (violation_.empty()) {
    for (Replica& replica : replicas_) Train(&replica);
    const auto is_due = [](const Replica& replica) { return replica.plan.is_round_due != 0; };
    const uint64_t step = history_.back().step;
    if (std::ranges::any_of(replicas_, is_due)) {
      Round();
      rounds_in_step = history_.back().step == step ? rounds_in_step + 1 : 0;
      Require(rounds_in_step < kRoundsInAStepMax, "the step moves on");
      if (replicas_.front().plan.step < stop_) Disturb();
      continue;
    }
    Consensus();
    if (stop_ == kLastStep) break;
    stop_ = std::min(stop_ + 1 + Below(400), kLastStep);
    if (Below(2) == 0) {
      ++tally_->resumes;
      const weightmesh_record record = replicas_.front().course.Record();
      Found(record.step, record);
    }
  }
  return violation_;
}

// Starts the run anew at `step`. With a `record`, this is a resume from a checkpoint.
void CourseWorld::Found(uint64_t step, const std::optional<weightmesh_record>& record) {
  replicas_.assign(3 + Below(3) + more_replicas_, {});
  alone_.clear();
  round_ = 0;
  history_.assign(1, {step, {}});
  if (step == 0) stop_ = 1 + Below(400);
  for (Replica& replica : replicas_) {
    replica.course = SyncPlanner(settings_, step, record.has_value() ? &*record : nullptr);
    weightmesh_event event = EventOfKind(WEIGHTMESH_EVENT_AFTER_ENTRY);
    event.has_founded = 1;
    event.step = step;
    SubmitOutcome(&replica, event);
  }
  if (record.has_value()) {
    Require(replicas_.front().plan.local_steps == local_steps_, "a resume keeps the local steps");
  }
}

// The weights of a replica that joins are from `rounds_before` rounds before the last one.
void CourseWorld::Join(uint64_t rounds_before) {
  ++tally_->joins;
  const Published& weights = history_[history_.size() - 1 - rounds_before];
  Replica& replica = replicas_.emplace_back();
  replica.course = SyncPlanner(settings_, 0, nullptr);
  replica.has_joined = true;
  replica.marks = weights.marks;
  const weightmesh_record record = RecordOf(replicas_.front().course, weights.step);
  weightmesh_event event = EventOfKind(WEIGHTMESH_EVENT_AFTER_ENTRY);
  event.rejoined = 1;
  event.step = weights.step;
  event.rounds_before = rounds_before;
  event.record = &record;
  SubmitOutcome(&replica, event);
}

// Randomly changes the link's speed or a replica's speed, removes a replica, or adds one.
void CourseWorld::Disturb() {
  if (Below(40) == 0) {
    transfer_seconds_ = std::exp2(static_cast<double>(Below(14)) - 10);
  }
  if (Below(60) == 0) {
    replicas_[Below(replicas_.size())].step_seconds = static_cast<double>(1 + Below(2) * Below(5));
  }
  if (Below(30) == 0 && replicas_.size() > 3) {
    replicas_.erase(replicas_.begin() + static_cast<ptrdiff_t>(1 + Below(replicas_.size() - 1)));
  }
  const bool all_are_settled = std::ranges::all_of(replicas_, &Replica::IsSettled);
  if (Below(25) == 0 && all_are_settled && replicas_.size() < kWorldReplicasMax + more_replicas_ &&
      history_.size() > 1) {
    Join(Below(std::min<uint64_t>(history_.size() - 1, 3)));
  }
  DisturbDaemons();
}

void CourseWorld::DisturbDaemons() {
  for (Replica& replica : alone_) {
    for (uint64_t steps = Below(4); steps > 0; --steps) StepAlone(&replica);
  }
  if (Below(60) == 0 && replicas_.size() > 2 && alone_.size() < 2) {
    LoseDaemon(1 + Below(replicas_.size() - 1));
  } else if (Below(300) == 0 && alone_.empty()) {  // a new replica finds no daemon
    Replica& replica = alone_.emplace_back();
    replica.course = SyncPlanner(settings_, 0, nullptr);
    replica.is_alone = true;
    SubmitOutcome(&replica, EventOfKind(WEIGHTMESH_EVENT_AFTER_ENTRY));
  } else if (Below(300) == 0 && more_replicas_ == 0) {
    RestartDaemons();
  } else if (Below(10) == 0 && !alone_.empty() && history_.size() > 1 &&
             replicas_.size() < kWorldReplicasMax + more_replicas_ &&
             std::ranges::all_of(replicas_, &Replica::IsSettled)) {
    Return(Below(std::min<uint64_t>(history_.size() - 1, 3)));
  }
}

// Removes a replica from the run. The replica notices the loss in its next call.
void CourseWorld::LoseDaemon(size_t number) {
  Replica& replica = alone_.emplace_back(replicas_[number]);
  replicas_.erase(replicas_.begin() + static_cast<ptrdiff_t>(number));
  replica.is_alone = true;
  replica.received.reset();
  StepAlone(&replica);
}

// Restarts all daemons. The first replica keeps its weights, and goes on as a run of one. The
// others rejoin it later.
void CourseWorld::RestartDaemons() {
  ++tally_->restarts;
  while (replicas_.size() > 1) LoseDaemon(1);
  Replica& first = replicas_.front();
  first.is_alone = true;
  first.received.reset();
  for (uint64_t steps = 1 + Below(40); steps > 0; --steps) StepAlone(&first);
  first.is_alone = false;
  history_.assign(1, {first.plan.step, first.marks});
}

// Trains a replica without a daemon up to its next sync, which fails. At the stop, that sync is a
// consensus.
void CourseWorld::StepAlone(Replica* replica) {
  Train(replica);
  const bool is_round = replica->plan.is_round_due != 0;
  weightmesh_event event =
      EventOfKind(is_round ? WEIGHTMESH_EVENT_BEFORE_ROUND : WEIGHTMESH_EVENT_BEFORE_CONSENSUS);
  event.train_seconds = std::exchange(replica->train_seconds, 0);
  Submit(replica, event);
  event.kind = is_round ? WEIGHTMESH_EVENT_AFTER_ROUND : WEIGHTMESH_EVENT_AFTER_CONSENSUS;
  event.step = replica->plan.step;
  SubmitOutcome(replica, event);
  Require(replica->plan.step == event.step && replica->plan.is_round_due == 0,
          "a replica that is alone keeps its step, and trains on");
  Require(replica->plan.consensus_is_due == 0, "nobody waits for a replica that is alone");
  Replica next = *replica;
  Submit(&next, EventOfKind(WEIGHTMESH_EVENT_STEP));
  Require(next.plan.is_round_due != 0 && next.plan.skipped == 0,
          "a replica that is alone takes every step, and looks for its run after each");
}

// Lets the first lone replica rejoin. Unlike in Join, this happens inside its next round.
void CourseWorld::Return(uint64_t rounds_before) {
  if (alone_.front().plan.step >= stop_) return;
  ++tally_->returns;
  Replica& replica = replicas_.emplace_back(alone_.front());
  alone_.pop_front();
  Train(&replica);
  replica.is_alone = false;
  replica.has_joined = true;
  replica.rounds = 0;
  replica.returns_to = history_[history_.size() - 1 - rounds_before];
}

// Takes steps until a round is due or the replica reaches the stop.
void CourseWorld::Train(Replica* replica) {
  while (violation_.empty() && replica->plan.is_round_due == 0 && replica->plan.step < stop_) {
    weightmesh_event step = EventOfKind(WEIGHTMESH_EVENT_STEP);
    step.has_loss = 1;
    step.loss = 2 + 3 * std::exp(-static_cast<double>(replica->plan.step) / 60) +
                static_cast<double>(Below(100)) / 1000;
    replica->train_seconds += replica->step_seconds;
    Submit(replica, step);
    tally_->skipped_steps += replica->plan.skipped;
    // With "auto", the planner may ask for a sync call that neither ends a round nor begins one.
    if ((replica->course.Streaming().chosen & WEIGHTMESH_KEEP_ROUND) == 0) continue;
    weightmesh_event call = EventOfKind(WEIGHTMESH_EVENT_BEFORE_ROUND);
    call.train_seconds = std::exchange(replica->train_seconds, 0);
    Submit(replica, call);
    call.kind = WEIGHTMESH_EVENT_AFTER_ROUND;
    SubmitOutcome(replica, call);
  }
  Require(replica->plan.step <= stop_, "no replica goes beyond the stop");
}

// Plays one round: all replicas publish, and then each receives from its peers. A replica that has
// no round due has reached the stop, and takes part from within its consensus.
void CourseWorld::Round() {
  ++round_;
  // With fragments, what arrives waits in Replica::received, and is mixed one round later.
  const bool is_delayed = settings_.fragments != 0;
  std::vector<Published> published;
  std::vector<bool> exchanges;
  for (Replica& replica : replicas_) {
    exchanges.push_back(replica.plan.is_round_due != 0);
    weightmesh_event event = EventOfKind(exchanges.back() ? WEIGHTMESH_EVENT_BEFORE_ROUND
                                                          : WEIGHTMESH_EVENT_BEFORE_CONSENSUS);
    event.train_seconds = replica.train_seconds;
    Submit(&replica, event);
    replica.marks.Raise(replica.plan.marks);
    if (replica.received.has_value()) replica.marks.Raise(replica.received->marks.values());
    // A replica that returns publishes the run's weights that it takes over (returns_to).
    published.push_back(replica.returns_to.value_or(Published{replica.plan.step, replica.marks}));
    replica.marks = published.back().marks;
  }
  for (size_t k = 0; k < replicas_.size(); ++k) {
    Require(published[k].step <= published[0].step, "no replica is ahead of the run");
    if (!replicas_[k].IsSettled()) continue;
    Require(exchanges[k] == exchanges[0], "no replica waits for a round that the others lack");
    Require(published[k].step == published[0].step, "all replicas publish a round at one step");
  }
  history_.push_back(published[0]);
  CompareSettled();
  const std::vector<Published> received = PullFromPeers(published);
  for (size_t k = 0; k < replicas_.size(); ++k) {
    Replica& replica = replicas_[k];
    const Published& arrived = received[k];
    const std::optional<Published> mixed =
        is_delayed ? std::exchange(replica.received, arrived) : arrived;
    if (!exchanges[k]) continue;
    weightmesh_event event = EventOfKind(WEIGHTMESH_EVENT_AFTER_ROUND);
    event.step = published[k].step;
    weightmesh_record record;
    if (std::exchange(replica.returns_to, std::nullopt).has_value()) {
      record = RecordOf(replicas_.front().course, event.step);
      event.rejoined = 1;
      event.record = &record;
    }
    if (mixed.has_value() && replicas_.size() > 1) {
      replica.marks.Raise(mixed->marks.values());
      event.round = is_delayed ? round_ - 1 : round_;
      event.heard_step = mixed->step;
      event.has_arrived = 1;
      event.transfer_seconds = transfer_seconds_ * static_cast<double>(1 + Below(10)) / 10;
    }
    event.train_seconds = std::exchange(replica.train_seconds, 0);
    const uint64_t step_before = replica.plan.step;
    SubmitOutcome(&replica, event);
    // followed_step_ is the replica's step after the round, before it skips any for being slow.
    Require(!replica.IsSettled() || followed_step_ == step_before,
            "a join makes no other replica skip");
    ++replica.rounds;
  }
  CompareSettled();
}

// Returns what each replica receives. The replicas form a ring, and each pulls from the next two. A
// world with `more_replicas` reshuffles the ring in each round.
std::vector<CourseWorld::Published> CourseWorld::PullFromPeers(
    const std::vector<Published>& published) {
  std::vector<size_t> cycle(published.size());
  std::iota(cycle.begin(), cycle.end(), 0);
  for (size_t k = 1; more_replicas_ != 0 && k < cycle.size(); ++k) {
    std::swap(cycle[k], cycle[Below(k + 1)]);
  }
  std::vector<Published> received(published.size());
  for (size_t k = 0; k < cycle.size(); ++k) {
    for (const size_t distance : {1, 2}) {
      const Published& source = published[cycle[(k + distance) % cycle.size()]];
      received[cycle[k]].step = std::max(received[cycle[k]].step, source.step);
      received[cycle[k]].marks.Raise(source.marks.values());
    }
  }
  return received;
}

// Plays the consensus at a stop. Its rounds pass every mark to every replica.
void CourseWorld::Consensus() {
  ++tally_->consensuses;
  MaxRegisters all;
  for (Replica& replica : replicas_) {
    Submit(&replica, EventOfKind(WEIGHTMESH_EVENT_BEFORE_CONSENSUS));
    Require(replica.plan.advice == WEIGHTMESH_AGREE, "all replicas take part in the consensus");
    all.Raise(replica.plan.marks);
    all.Raise(replica.marks.values());
  }
  round_ += 1 + Below(5);
  history_.assign(1, {stop_, all});
  for (Replica& replica : replicas_) {
    replica.marks = all;
    replica.received.reset();
    replica.train_seconds = 0;
    weightmesh_event event = EventOfKind(WEIGHTMESH_EVENT_AFTER_CONSENSUS);
    event.step = event.heard_step = stop_;
    event.round = round_;
    SubmitOutcome(&replica, event);
    Require(replica.plan.consensus_is_due == 0, "a consensus ends");
  }
  CompareSettled();
}

void CourseWorld::Submit(Replica* replica, weightmesh_event event) {
  event.has_stop = event.kind != WEIGHTMESH_EVENT_AFTER_ENTRY;
  event.stop = stop_;
  driven_ = replica;
  Require(CourseDriver(&replica->course, &replica->plan, this).Apply(event).ok(),
          "the course takes the event");
  Require(replica->plan.wants_record == 0, "a course asks once");
}

// The driver's callback. It supplies another replica's record on request, and simulates a learning
// rate that rises for `warm_up_steps_`.
Status CourseWorld::OnStage(weightmesh_stage stage, weightmesh_event* event) {
  if (stage == WEIGHTMESH_STAGE_RECORD && !driven_->is_alone) {
    record_ = replicas_.front().course.Record();
    event->record = &record_;
  } else if (stage == WEIGHTMESH_STAGE_FOLLOW) {
    Require(driven_->plan.wants_record == 0, "a course asks once");
    followed_step_ = driven_->plan.step;
    const auto rate = static_cast<double>(std::min(driven_->plan.step, warm_up_steps_));
    const double before = std::exchange(driven_->rate, rate);
    event->is_warming_up = before >= 0 && rate > before;
  }
  return {};
}

// Like Submit, for the AFTER events, which also carry the state of the run.
void CourseWorld::SubmitOutcome(Replica* replica, weightmesh_event event) {
  event.in_mesh = !replica->is_alone;
  event.replicas = replicas_.size();
  event.last_round = round_;
  std::ranges::copy(replica->marks.values(), event.marks);
  Submit(replica, event);
}

// Checks that all settled replicas have made the same decisions.
void CourseWorld::CompareSettled() {
  const Replica& first = replicas_.front();
  if (first.plan.local_steps != local_steps_) ++tally_->switches;
  local_steps_ = first.plan.local_steps;
  for (const Replica& replica : replicas_) {
    if (!replica.IsSettled()) continue;
    Require(replica.plan.local_steps == first.plan.local_steps,
            "all replicas switch their local steps at one step");
    // A slow replica that skips the steps up to the next round is ahead of the first one. It is
    // compared again at that round.
    Require(replica.plan.has_outer_step == first.plan.has_outer_step ||
                replica.plan.step != first.plan.step,
            "the start ends at one step");
  }
  if (settings_.fragments != 0 && !settings_.is_auto() && !settings_.warm_up_end.has_value()) {
    Require(first.plan.has_outer_step == 0 || first.plan.step >= 3 * warm_up_steps_,
            "the start outlasts the warm-up");
  }
}

void CourseWorld::Require(bool holds, const char* invariant) {
  if (holds || !violation_.empty()) return;
  violation_ = "round " + std::to_string(round_) + ", stop " + std::to_string(stop_) +
               ", broken: " + invariant + ". Step, local steps and rounds of each replica:";
  for (const Replica& replica : replicas_) {
    violation_ += " " + std::to_string(replica.plan.step) + "/" +
                  std::to_string(replica.plan.local_steps) + "/" + std::to_string(replica.rounds);
  }
}

}  // namespace weightmesh::client
