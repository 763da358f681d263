// SteeredMesh: a simulator fixture for an operator's actions on a run, such as save, stop and drain
// (to *steer* it). The simulator runs the daemons' real decision logic on one thread, in virtual
// time. The test starts SteeredTrainers on the daemons, and plays the operator through Call and
// Ask.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "tests/sim/trainers/step_trainer.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {

// A trainer that answers an operator's requests, as client/src/replica/operator_link.cc does. Each
// request has a rising number, its *ticket*. The trainer pretends to save at its own step, and ends
// if asked to stop. After a drain it tries to join again.
class SteeredTrainer final : public StepTrainer {
 public:
  using StepTrainer::StepTrainer;

  void Poll(absl::Duration now) override {
    // arena_ is the memory shared with the daemon, which names there the round at which to leave.
    if (phase_ == Phase::kComputing && arena_->leaves_at != kNoRound &&
        arena_->next_round >= arena_->leaves_at) {
      PostToDaemon(LeaveRequested{attach_});
      PostToDaemon(TrainerGone{attach_});
      Detach(absl::Seconds(1));
    }
    StepTrainer::Poll(now);
    if (!is_steerable || phase_ != Phase::kComputing || now < paused_until_) return;
    if (std::exchange(reported_in_, attach_) != attach_) {
      report_.answered = 0;
      PostToDaemon(TrainerReported{attach_, report_});
    }
    const steering::Request request = arena_->page.request;
    if (request.ticket <= report_.answered) return;
    if (request.at_next_save && now < next_save_at) return;
    ++saves;
    report_.resume_step = resume_step;
    report_.answered = request.ticket;
    report_.step = model_.step;
    report_.path = name_ + ".pt";
    report_.error = disk_error;
    PostToDaemon(TrainerReported{attach_, report_});
    if (request.stops && disk_error.empty()) Kill();
  }

  void OnRefused(attach::ReplyCode code, const std::string& message) override {
    has_mismatched |= code == attach::ReplyCode::kMismatch;
    StepTrainer::OnRefused(code, message);
  }

  bool is_steerable = true;     // false: it ignores all requests
  bool has_mismatched = false;  // the daemon has refused it with kMismatch
  std::string disk_error;       // if set, each save fails with it, and a stop is ignored
  uint32_t saves = 0;
  absl::Duration next_save_at;  // when its script would next save by itself
  // Set if its saves have only weights: the step of the script's own checkpoint, or 0 without one.
  std::optional<uint64_t> resume_step;

 private:
  AttachId reported_in_{};  // the last connection on which it has sent its initial report
  steering::Report report_{.is_steerable = true};
};

class SteeredMesh final : private Observer {
 public:
  static constexpr absl::Duration kStepTime = absl::Milliseconds(100);

  // Starts `nodes` daemons, and prepares `spare` more that do not run yet. Starts no trainer.
  SteeredMesh(uint64_t seed, uint32_t nodes, uint32_t spare = 0)
      : sim_(OptionsFor(seed, nodes + spare)) {
    sim_.Watch(this);
    for (uint32_t k = 0; k < nodes; ++k) sim_.node(k).Start();
  }

  // Starts the trainer "replica <node>", in a run that waits for `founders` replicas to begin.
  SteeredTrainer& Start(uint32_t node, uint32_t founders, uint64_t step = 0,
                        const std::string& run_id = "run") {
    FoundingRecord founding{.config = sim_.options().run,
                            .schema_digest = Digest{1, 2},
                            .weights_digest = kWeightsCopied,
                            .start_round = kNoRound,
                            .parameters = 2,
                            .segments = 2};
    founding.config.replicas_min = founders;
    return *trainers_.emplace_back(
        std::make_unique<SteeredTrainer>(&sim_.node(node), absl::StrCat("replica ", node), founding,
                                         StepModel{.step = step, .origin = 1}, kStepTime, run_id));
  }

  // Runs until `done`, or returns false after `limit`.
  bool Run(
      absl::Duration limit, const std::function<bool()>& done = [] { return false; }) {
    for (const absl::Duration end = sim_.elapsed() + limit; sim_.elapsed() < end;) {
      if (done()) return true;
      sim_.RunFor(absl::Milliseconds(20));
      for (const auto& trainer : trainers_) trainer->Poll(sim_.elapsed());
    }
    return false;
  }

  // Sends an action to the daemon `node`. `name` is that of a run or a machine. After `wait`, the
  // daemon answers with what has happened so far. Returns the number of the call, for Await.
  uint64_t Call(uint32_t node, SteerAction action, std::string name = "",
                absl::Duration wait = absl::Seconds(10), bool at_next_save = false) {
    sim_.node(node).Post(absl::ZeroDuration(),
                         SteerRequested{++calls_, {action, std::move(name), wait, at_next_save}});
    return calls_;
  }
  absl::StatusOr<SteerResult> Await(uint64_t call) {
    if (Run(absl::Minutes(2), [&] { return answers_.contains(call); })) return answers_.at(call);
    return absl::DeadlineExceededError("the daemon has not answered");
  }
  absl::StatusOr<SteerResult> Ask(uint32_t node, SteerAction action, std::string name = "") {
    return Await(Call(node, action, std::move(name)));
  }

  // How the daemon `viewer` shows `node` to operators.
  NodeSnapshot Shown(uint32_t viewer, uint32_t node) {
    for (NodeSnapshot& each : sim_.node(viewer).core().Topology(absl::UnixEpoch(), "").nodes) {
      if (each.info.node_id == sim_.node(node).id()) return std::move(each);
    }
    return {};
  }
  size_t CountInLog(uint32_t node, const std::string& words) {
    return std::ranges::count_if(sim_.node(node).log(), [&words](const std::string& line) {
      return line.find(words) != std::string::npos;
    });
  }

  Simulator& sim() { return sim_; }
  const std::vector<std::unique_ptr<SteeredTrainer>>& trainers() const { return trainers_; }

 private:
  static SimOptions OptionsFor(uint64_t seed, uint32_t nodes) {
    SimOptions options;
    options.seed = seed;
    options.nodes = nodes;
    options.segments = 2;
    options.keepalive = absl::Seconds(2);
    options.run.counts_steps = true;
    options.run.round_deadline = absl::Seconds(1);
    return options;
  }

  void OnStep(absl::Time /*now*/, uint32_t /*node*/, const Event& /*event*/,
              absl::Span<const Action> actions) override {
    for (const Action& action : actions) {
      if (const auto* answer = std::get_if<AnswerSteer>(&action)) {
        answers_.emplace(answer->call, answer->result);
      }
    }
  }

  std::vector<std::unique_ptr<SteeredTrainer>> trainers_;
  std::map<uint64_t, absl::StatusOr<SteerResult>> answers_;
  uint64_t calls_ = 0;
  Simulator sim_;
};

}  // namespace weightmesh::sim
