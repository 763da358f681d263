// Simulates `weightmesh run` on each machine (launched_machines.h): it starts a daemon and a
// trainer, and reacts to the job's state as client/python/weightmesh/launcher does.
//
// The daemons run their real decision logic in virtual time. A Line describes one launcher's
// command and its script's behaviour. Machine 0 *opens* the job, and the others join it.
#include "tests/sim/world/launched_machines.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "absl/strings/str_cat.h"

namespace weightmesh::sim {
namespace {

constexpr absl::Duration kLauncherPollTime = absl::Milliseconds(40);

SimOptions OptionsForLaunches(uint64_t seed) {
  SimOptions options;
  options.seed = seed;
  options.nodes = 2 * LaunchedMachines::kLaunchesMax;
  options.seeds = 0;
  options.segments = 2;
  options.keepalive = absl::Seconds(2);
  options.run.counts_steps = true;
  options.run.round_deadline = absl::Seconds(1);
  return options;
}

}  // namespace

SimLaunch::SimLaunch(SimNode* node, Line line, FoundingRecord founding)
    : node_(node),
      line_(std::move(line)),
      founding_(std::move(founding)),
      launch_{.machine = line_.identity != 0 ? line_.identity : line_.machine + 1,
              .opens = line_.machine == 0,
              .replicas = line_.replicas,
              .is_fixed = line_.is_fixed,
              .may_return = !line_.is_fixed,
              .trainers = 1} {
  node_->MoveTo(World::AddressOf(line_.machine));
  if (!launch_.opens) node_->SetSeeds({World::AddressOf(line_.joins_at)});
  node_->SetLaunch(launch_);
  node_->Start();
}

// One pass of the launcher's loop. It ends if the job is stopped, over, or can never start
// (*hopeless*). Otherwise it starts the trainer once the machine is in the job, and follows the
// trainer to its end.
void SimLaunch::Poll(absl::Duration now) {
  now_ = now;
  if (end_ != End::kNone) return;
  const JobState& job = node_->job();
  // An operator's stop waits for a script that still trains, or that works on after its last step.
  if (job.is_stopped && (!has_trained() || (!trains() && !ends_at_.has_value()))) {
    launch_.trainers_finished = 1;
    return Leave(End::kStopped);
  }
  if (job.is_evicted) return Leave(End::kOver);
  // This machine is too late: it has never trained, or its daemon has refused its trainer.
  if (job.is_over && (!job.record.has_trained || job.has_refused)) return Leave(End::kOver);
  hopeless_ = job.hopeless;
  if (!hopeless_.empty()) return Leave(End::kHopeless);
  // has_met: another daemon of the job answers. The script then sets up until enters_at_.
  if (!enters_at_.has_value() && (launch_.opens || job.has_met)) enters_at_ = now + line_.before;
  if (!enters_at_.has_value() || now < *enters_at_) return;
  if (line_.fails || (trainer_ != nullptr && trainer_->has_mismatched)) {
    launch_.failure = absl::StrCat("the trainer of machine ", line_.machine, " has failed");
    return Leave(End::kFailed);
  }
  if (trainer_ == nullptr) {
    trainers_.push_back(
        std::make_unique<SteeredTrainer>(node_, absl::StrCat("launch ", node_->index()), founding_,
                                         line_.model, LaunchedMachines::kStepTime, line_.run_id));
    trainer_ = trainers_.back().get();
    trainer_->is_steerable = line_.is_steerable;
    trainer_->disk_error = line_.disk_error;
  }
  trainer_->Poll(now);
  // After its last step, the script works on until ends_at_.
  if (!ends_at_.has_value() && has_trained() && trainer_->model().step >= line_.steps) {
    trainer_->Kill();
    ends_at_ = now + line_.after;
  }
  if (ends_at_.has_value() && now >= *ends_at_) Finish();
}

void SimLaunch::Finish() {
  launch_.trainers_finished = 1;
  Leave(End::kFinished);
}

// Ends in an orderly way: the daemon learns the outcome, and gets 10 s to tell its peers.
void SimLaunch::Leave(End end) {
  end_ = end;
  if (trainer_ != nullptr) trainer_->Kill();
  launch_.trainers = 0;
  launch_.has_finished = end == End::kFinished || end == End::kOver || end == End::kStopped;
  node_->SetLaunch(launch_);
  node_->Drain(absl::Seconds(10), /*ends=*/true);
}

void SimLaunch::Kill() {
  if (end_ == End::kNone) end_ = End::kKilled;
  node_->Kill();
  if (trainer_ != nullptr) trainer_->Kill();
}

// The new trainer enters after `before`. A checkpoint of step 0 means none: it then starts from the
// same model as the previous trainer did.
void SimLaunch::RestartTrainer(StepModel checkpoint, absl::Duration before) {
  if (trainer_ != nullptr) std::exchange(trainer_, nullptr)->Kill();
  if (checkpoint.step > 0) line_.model = checkpoint;
  enters_at_ = now_ + before;
  ends_at_.reset();
}

LaunchedMachines::LaunchedMachines(uint64_t seed) : sim_(OptionsForLaunches(seed)) {}

// The simulator's first kLaunchesMax nodes never run, and only lend their addresses to the
// machines. Each launch takes a fresh node after those.
SimLaunch& LaunchedMachines::Start(Line line) {
  const auto number = static_cast<uint32_t>(launches_.size());
  // Origin 0 asks for initial weights that are unique to this launch.
  if (line.model.origin == 0) line.model.origin = std::ldexp(1, static_cast<int>(number));
  FoundingRecord founding{.config = sim_.options().run,
                          .schema_digest = Digest{1, line.schema},
                          .weights_digest = kWeightsCopied,
                          .start_round = kNoRound,
                          .parameters = 2,
                          .segments = 2};
  founding.config.replicas_min = line.replicas;
  return *launches_.emplace_back(std::make_unique<SimLaunch>(&sim_.node(kLaunchesMax + number),
                                                             std::move(line), std::move(founding)));
}

bool LaunchedMachines::Run(absl::Duration limit, const std::function<bool()>& done) {
  for (const absl::Duration end = sim_.elapsed() + limit; sim_.elapsed() < end;) {
    if (done()) return true;
    sim_.RunFor(kLauncherPollTime);
    for (const auto& launch : launches_) launch->Poll(sim_.elapsed());
  }
  return false;
}

bool LaunchedMachines::Mix(const std::vector<SimLaunch*>& launches, absl::Duration limit) {
  return Run(limit, [&, since = sim_.elapsed()] {
    return std::ranges::all_of(launches, [&](const SimLaunch* each) {
      const StepTrainer* trainer = each->trainer();
      return each->trains() && trainer->shared_at() > since &&
             trainer->replicas() == launches.size();
    });
  });
}

}  // namespace weightmesh::sim
