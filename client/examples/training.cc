// The training loops.
#include "client/examples/training.h"

#include <algorithm>
#include <cstdio>
#include <deque>
#include <random>
#include <span>
#include <thread>
#include <utility>

#include "client/examples/checkpoint.h"
#include "client/examples/group.h"
#include "client/examples/lars.h"
#include "client/examples/unfair_gossip.h"

namespace letter {
namespace {

using Clock = std::chrono::steady_clock;

// Times the rounds and reports progress, for all loops.
class RoundLog {
 public:
  explicit RoundLog(const TrainingOptions& options)
      : options_(options),
        generator_(SeededGenerator(options.seed, "stalls" + options.name, options.replica)),
        start_(Clock::now()),
        round_start_(start_) {}

  // Pauses if --stall-ms is given. Returns the learning rate of the round.
  double Begin(size_t round) {
    round_start_ = Clock::now();
    if (options_.stall.count() > 0) {
      const uint64_t choices = static_cast<uint64_t>(options_.stall.count()) + 1;
      std::this_thread::sleep_for(std::chrono::milliseconds(generator_() % choices));
    }
    return LearningRate(options_.peak_learning_rate, round, options_.rounds);
  }

  bool IsReportDue(size_t round) const {
    return (round + 1) % options_.report_every == 0 || round + 1 == options_.rounds;
  }

  void Report(const Progress& progress) {
    result_.progress.push_back(progress);
    options_.on_progress(progress);
  }

  // Waits until the round has taken at least --pace-ms.
  void KeepPace() const {
    if (options_.pace.count() > 0) std::this_thread::sleep_until(round_start_ + options_.pace);
  }

  void End(size_t round, double loss) {
    result_.rounds = round + 1;
    result_.final_loss = loss;
    KeepPace();
  }

  TrainingResult& result() { return result_; }

  TrainingResult Finish(Mlp& model, const Rows& score) {
    result_.seconds = std::chrono::duration<double>(Clock::now() - start_).count();
    result_.accuracy = model.Accuracy(score);
    result_.weights.assign(model.parameters().begin(), model.parameters().end());
    return std::move(result_);
  }

  TrainingResult Stop(Mlp& model, const Rows& score, weightmesh::Replica* replica) {
    replica->Leave();
    result_.stopped = true;
    return Finish(model, score);
  }

 private:
  const TrainingOptions& options_;
  std::mt19937_64 generator_;
  Clock::time_point start_;
  Clock::time_point round_start_;
  TrainingResult result_;
};

GroupOptions GroupOf(const TrainingOptions& options, size_t replica) {
  return {replica,      options.replicas, options.workers,
          options.seed, options.name,     options.optimizer};
}

// Describes the model for the mesh. The pointers are valid as long as the model.
std::vector<weightmesh::Tensor> TensorsOf(Mlp& model) {
  std::vector<weightmesh::Tensor> tensors;
  float* parameters = model.parameters().data();
  for (const Layer& layer : model.layers()) {
    const std::string name = "layer" + std::to_string(tensors.size() / 2);
    tensors.push_back(
        {name + ".weight", {layer.inputs, layer.outputs}, parameters + layer.weight_begin});
    tensors.push_back({name + ".bias", {layer.outputs}, parameters + layer.bias_begin});
  }
  return tensors;
}

// Adds the figures of an exchange to the result.
void Count(const weightmesh::RoundResult& exchanged, TrainingResult* result) {
  result->rounds_published += exchanged.published ? 1 : 0;
  result->rounds_mixed += exchanged.round > 0 ? 1 : 0;
  result->wait_seconds += exchanged.wait_seconds;
  for (size_t k = 0; k < result->pulls.size(); ++k) result->pulls[k] += exchanged.pulls[k];
}

// Reports when this replica loses its daemon, when it has joined again, and when little arrives.
void NoticeAlone(const weightmesh::Replica& replica, const weightmesh::RoundResult& exchanged,
                 const TrainingOptions& options, TrainingResult* result) {
  const bool was_alone = result->alone || result->drained;
  if (exchanged.rejoined && !exchanged.alone) {
    ++result->rejoins;
    options.on_notice("the daemon is back, and this replica has joined the run again");
  } else if (was_alone && !replica.alone()) {
    options.on_notice("the daemon is back");
  }
  if (replica.alone() && !was_alone) options.on_notice(replica.message());
  if (!exchanged.warning.empty()) options.on_notice(exchanged.warning);
  result->drained = replica.drained();
  result->alone = replica.alone() && !result->drained;
}

// The library takes a name that is left empty from the launcher.
void NameReplica(const TrainingOptions& options, MeshOptions* mesh) {
  if (options.name.empty()) mesh->replica_name = "replica-" + std::to_string(options.replica);
  mesh->replicas_min = static_cast<uint32_t>(options.replicas);
  mesh->progress = [&options, told = std::string()](const char* message) mutable {
    if (told != message) options.on_notice(told = message);
    return false;
  };
}

void Report(const Progress& progress, weightmesh::Replica* replica, RoundLog* log) {
  replica->Report("loss", progress.loss);
  replica->Report("accuracy", progress.accuracy);
  replica->Report("learning_rate", progress.learning_rate);
  log->Report(progress);
}

// Takes the weights and the step of the checkpoint, if there is one.
void Resume(const TrainingOptions& options, Mlp* model, MeshOptions* mesh) {
  CheckpointHead head = {options.seed, options.rounds};
  if (mesh->join || !ReadCheckpoint(mesh->checkpoint, &head, model->parameters())) return;
  (mesh->counts_steps || mesh->course.local_steps != 0 ? mesh->start_step : mesh->start_round) =
      head.step;
  if (head.record.struct_size != 0) mesh->course.record = head.record;
  options.on_notice("resumes from round " + std::to_string(head.step) + " in " + mesh->checkpoint);
}

// Saves if an operator asks for it. Returns whether the trainer is to stop.
bool FollowOperator(const TrainingOptions& options, const MeshOptions& mesh,
                    const std::vector<weightmesh::Tensor>& tensors, Mlp& model,
                    weightmesh::Replica* replica) {
  const weightmesh::Requests requests = replica->PollRequests();
  if (requests.checkpoint == 0) return false;
  const bool has_course = mesh.course.local_steps != 0;
  if (requests.stop)
    has_course ? replica->ConsensusAt(tensors, 0, 0) : replica->Consensus(tensors, 0);
  CheckpointHead head = {options.seed, options.rounds};
  head.step = has_course          ? replica->Plan().step
              : mesh.counts_steps ? replica->RunStep()
                                  : replica->Stats().last_round;
  if (has_course) head.record = replica->Record();
  const std::string error = WriteCheckpoint(mesh.checkpoint, head, model.parameters());
  replica->ReportCheckpoint(requests.checkpoint, head.step, mesh.checkpoint, error);
  return requests.stop && error.empty();
}

// The number of the next round. A replica that joins, or joins again, takes the number of the run.
class RoundCount {
 public:
  // With `follows` the replica takes the number of the run after every round. In lockstep the two
  // differ only if the replica was left behind. With `counts_steps` the run's number is its step.
  RoundCount(size_t next, bool follows, bool counts_steps)
      : next_(next), follows_(follows), counts_steps_(counts_steps) {}

  // From 0.
  size_t next() const { return next_; }

  // Call it after round next(), with the result of its exchange.
  void Advance(const weightmesh::RoundResult& exchanged, weightmesh::Replica* replica) {
    ++next_;
    if (counts_steps_) {
      if (exchanged.rejoined || follows_) next_ = replica->RunStep();
      return;
    }
    rejoined_ = rejoined_ || exchanged.rejoined;
    if (!exchanged.published || (!rejoined_ && !follows_)) return;
    const size_t of_the_run = replica->Stats().last_round;
    // While it was alone, the replica may have trained more rounds than the others.
    next_ = rejoined_ ? of_the_run : std::max(next_, of_the_run);
    rejoined_ = false;
  }

 private:
  size_t next_;
  const bool follows_;
  const bool counts_steps_;
  bool rejoined_ = false;  // joined again, and has not published since
};

}  // namespace

TrainingResult TrainOnMesh(const Split& split, const TrainingOptions& options, MeshOptions mesh) {
  Group group(&split.train, GroupOf(options, options.replica));
  const std::vector<weightmesh::Tensor> tensors = TensorsOf(group.model());

  // Enter waits until all replicas of a new run are there, or copies the weights of a run that has
  // started. Join does only the latter.
  Resume(options, &group.model(), &mesh);
  NameReplica(options, &mesh);
  weightmesh::Replica replica = mesh.join ? weightmesh::Replica::Join(mesh, tensors)
                                          : weightmesh::Replica::Enter(mesh, tensors);

  RoundLog log(options);
  weightmesh::RoundResult exchanged;
  NoticeAlone(replica, exchanged, options, &log.result());
  const bool lockstep = mesh.mode == WEIGHTMESH_LOCKSTEP;
  // Continue with the learning rate and the data of the run's current round.
  log.result().first_round = mesh.counts_steps            ? replica.RunStep() + 1
                             : replica.first_round() != 0 ? replica.first_round()
                                                          : mesh.start_round + 1;
  RoundCount rounds(log.result().first_round - 1, lockstep || mesh.keep_up, mesh.counts_steps);
  group.SkipBatches(rounds.next());
  while (rounds.next() < options.rounds) {
    const size_t round = rounds.next();
    const double learning_rate = log.Begin(round);

    // Train: one batch of each worker, and one step of the optimizer.
    const double loss = group.Train(learning_rate);

    // Exchange: publish these weights, and mix in those of other replicas.
    if (mesh.counts_steps) replica.SetStep(round + 1);
    exchanged = lockstep ? replica.Exchange(tensors) : replica.Step(tensors);
    Count(exchanged, &log.result());
    rounds.Advance(exchanged, &replica);

    if (log.IsReportDue(round)) {
      Report({round + 1, loss, group.model().Accuracy(split.score), learning_rate}, &replica, &log);
    }
    NoticeAlone(replica, exchanged, options, &log.result());
    log.result().rounds_alone += replica.alone() ? 1 : 0;
    log.End(round, loss);
    // The machine is needed for something else; the result so far counts.
    if (replica.drained() && !mesh.outlives_drain) break;
    if (FollowOperator(options, mesh, tensors, group.model(), &replica))
      return log.Stop(group.model(), split.score, &replica);
  }
  if (rounds.next() >= options.rounds) std::remove(mesh.checkpoint.c_str());
  // In overlap and async the pulls of the last step are not mixed yet. Consensus or Mix does that.
  if (mesh.consensus.has_value() && !replica.alone()) {
    log.result().agreement = replica.Consensus(tensors, *mesh.consensus);
    if (!log.result().agreement.agreed) options.on_notice(replica.message());
    if (!log.result().agreement.warning.empty()) options.on_notice(log.result().agreement.warning);
  } else if (!lockstep && exchanged.published) {
    exchanged = replica.Mix(tensors);
    Count(exchanged, &log.result());
    NoticeAlone(replica, exchanged, options, &log.result());
  }
  TrainingResult result = log.Finish(group.model(), split.score);
  replica.Leave();
  return result;
}

TrainingResult TrainWithLocalSteps(const Split& split, const TrainingOptions& options,
                                   MeshOptions mesh) {
  Group group(&split.train, GroupOf(options, options.replica));
  std::vector<weightmesh::Tensor> tensors = TensorsOf(group.model());
  Resume(options, &group.model(), &mesh);
  NameReplica(options, &mesh);
  weightmesh::Replica replica = weightmesh::Replica::Enter(mesh, mesh.course, tensors);

  RoundLog log(options);
  NoticeAlone(replica, {}, options, &log.result());
  size_t step = replica.Plan().step;
  log.result().first_round = step + 1;
  group.SkipBatches(step);
  while (step < options.rounds && (mesh.outlives_drain || !replica.drained())) {
    const double learning_rate = log.Begin(step);
    const double loss = group.Train(learning_rate);
    // Before the exchange: if a wait there shortened the pause, this replica would seem faster.
    log.KeepPace();

    // The outer step must not take the weight decay for progress.
    if (options.optimizer == Optimizer::kAdamW) {
      for (auto& tensor : tensors) tensor.decay += learning_rate * AdamW::kWeightDecay;
    }

    // The exchange goes on in the background. On a slow replica a call may stand for several steps.
    const weightmesh::RoundResult exchanged = replica.Advance(tensors, options.rounds);
    step = replica.Plan().step;

    Count(exchanged, &log.result());
    if (log.IsReportDue(step - 1)) {
      Report({step, loss, group.model().Accuracy(split.score), learning_rate}, &replica, &log);
    }
    NoticeAlone(replica, exchanged, options, &log.result());
    log.result().rounds_alone += replica.alone() ? 1 : 0;
    log.End(step - 1, loss);
    if (FollowOperator(options, mesh, tensors, group.model(), &replica))
      return log.Stop(group.model(), split.score, &replica);
  }
  if (step >= options.rounds) std::remove(mesh.checkpoint.c_str());
  if (mesh.consensus.has_value() && !replica.alone()) {
    log.result().agreement = replica.ConsensusAt(tensors, options.rounds, *mesh.consensus);
    if (!log.result().agreement.agreed) options.on_notice(replica.message());
    if (!log.result().agreement.warning.empty()) options.on_notice(log.result().agreement.warning);
  }
  log.result().local_steps = replica.Plan().local_steps;
  TrainingResult result = log.Finish(group.model(), split.score);
  replica.Leave();
  return result;
}

TrainingResult TrainAlone(const Split& split, const TrainingOptions& options) {
  Group group(&split.train, GroupOf(options, options.replica));
  RoundLog log(options);
  for (size_t round = 0; round < options.rounds; ++round) {
    const double learning_rate = log.Begin(round);
    const double loss = group.Train(learning_rate);
    if (log.IsReportDue(round)) {
      log.Report({round + 1, loss, group.model().Accuracy(split.score), learning_rate});
    }
    log.End(round, loss);
  }
  return log.Finish(group.model(), split.score);
}

TrainingResult TrainAllReduce(const Split& split, const TrainingOptions& options) {
  TrainingOptions one_group = options;
  one_group.replica = 0;
  one_group.replicas = 1;
  one_group.workers = options.replicas * options.workers;
  return TrainAlone(split, one_group);
}

TrainingResult TrainUnfairly(const Split& split, const TrainingOptions& options, size_t segments) {
  std::deque<Group> groups;
  std::vector<std::span<float>> models;
  for (size_t k = 0; k < options.replicas; ++k) {
    models.push_back(groups.emplace_back(&split.train, GroupOf(options, k)).model().parameters());
  }
  std::mt19937_64 generator = SeededGenerator(options.seed, "sources");
  const auto replicas = static_cast<double>(options.replicas);
  RoundLog log(options);
  for (size_t round = 0; round < options.rounds; ++round) {
    const double learning_rate = log.Begin(round);
    double loss = 0;
    for (Group& group : groups) loss += group.Train(learning_rate) / replicas;
    MixUnfairly(models, segments, generator);
    if (log.IsReportDue(round)) {
      log.Report({round + 1, loss, groups.front().model().Accuracy(split.score), learning_rate});
    }
    log.End(round, loss);
  }
  TrainingResult result = log.Finish(groups.front().model(), split.score);
  result.accuracy = 0;
  for (Group& group : groups) result.accuracy += group.model().Accuracy(split.score) / replicas;
  return result;
}

}  // namespace letter
