// letter_trainer: trains on UCI Letter as one replica of a mesh, or without a mesh for comparison.
// To see how a trainer uses weightmesh, start with TrainOnMesh in training.cc.
#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <exception>
#include <fstream>
#include <iostream>
#include <numeric>
#include <stdexcept>

#include "client/examples/json.h"
#include "client/examples/options.h"
#include "client/examples/training.h"
#include "client/examples/weights_file.h"

namespace letter {
namespace {

constexpr int kExitFailed = 1;
constexpr int kExitNothingToJoin = 3;
constexpr size_t kSegmentsDefault = 18;  // as in weightmesh_options

// By weightmesh_outcome.
constexpr std::array<const char*, WEIGHTMESH_OUTCOME_COUNT> kOutcomeNames = {
    "NONE", "ARRIVED", "LATE",    "GONE",    "SKIPPED",
    "BUSY", "DEAD",    "CORRUPT", "REFUSED", "CANCELLED"};

const char* MethodName(Method method) {
  switch (method) {
    case Method::kMesh:
      return "mesh";
    case Method::kAllReduce:
      return "allreduce";
    case Method::kUnfair:
      return "unfair";
    case Method::kNone:
      return "none";
  }
  return "unknown";
}

std::string ScoredOn(ScoreOn score_on) {
  return JsonString(score_on == ScoreOn::kTest ? "test" : "validation");
}

std::string NumberArray(const std::vector<double>& values) {
  std::vector<std::string> texts;
  for (const double value : values) texts.push_back(JsonNumber(value));
  return JsonArray(texts);
}

// The fields that every result has.
JsonObject ResultHead(const Options& options) {
  const TrainingOptions& training = options.training;
  JsonObject json;
  json.Add("method", JsonString(MethodName(options.method)))
      .Add("replicas", JsonNumber(static_cast<double>(training.replicas)))
      .Add("workers", std::to_string(training.workers))
      .Add("seed", std::to_string(training.seed))
      .Add("rounds", JsonNumber(static_cast<double>(training.rounds)))
      .Add("learning_rate", JsonNumber(training.peak_learning_rate))
      .Add("scored_on", ScoredOn(options.score_on));
  return json;
}

void AddMesh(const Options& options, const TrainingResult& result, JsonObject* json) {
  JsonObject pulls;
  for (size_t k = WEIGHTMESH_ARRIVED; k < kOutcomeNames.size(); ++k) {
    pulls.Add(kOutcomeNames[k], std::to_string(result.pulls[k]));
  }
  json->Add("mode", JsonString(ModeName(options.mesh.mode)))
      .Add("first_round", std::to_string(result.first_round))
      .Add("local_steps", std::to_string(result.local_steps))
      .Add("rejoins", std::to_string(result.rejoins))
      .Add("rounds_alone", std::to_string(result.rounds_alone))
      .Add("alone", JsonBool(result.alone))
      .Add("drained", JsonBool(result.drained))
      .Add("rounds_published", std::to_string(result.rounds_published))
      .Add("rounds_mixed", std::to_string(result.rounds_mixed))
      .Add("pulls", pulls.text())
      .Add("wait_seconds", JsonNumber(result.wait_seconds));
  if (!options.mesh.consensus.has_value()) return;
  json->Add("agreed", JsonBool(result.agreement.agreed))
      .Add("agreement_rounds", std::to_string(result.agreement.rounds))
      .Add("consensus_distance", JsonNumber(result.agreement.consensus_distance));
}

std::string ResultJson(const Options& options, const TrainingResult& result) {
  std::vector<std::string> losses;
  for (const Progress& progress : result.progress) {
    losses.push_back(JsonObject()
                         .Add("round", std::to_string(progress.round))
                         .Add("loss", JsonNumber(progress.loss))
                         .Add("accuracy", JsonNumber(progress.accuracy))
                         .text());
  }
  JsonObject json = ResultHead(options);
  if (!options.training.name.empty()) {
    json.Add("replica_name", JsonString(options.training.name));
  } else if (options.method != Method::kAllReduce && options.method != Method::kUnfair) {
    json.Add("replica", std::to_string(options.training.replica));
  }
  json.Add("accuracy", JsonNumber(result.accuracy))
      .Add("final_loss", JsonNumber(result.final_loss))
      .Add("losses", JsonArray(losses))
      .Add("seconds", JsonNumber(result.seconds));
  if (options.method == Method::kMesh) AddMesh(options, result, &json);
  json.Add("weights_file",
           options.weights_file.empty() ? "null" : JsonString(options.weights_file));
  return json.text();
}

void WriteResult(const std::string& path, const std::string& json) {
  if (path.empty()) return;
  std::ofstream file(path);
  file << json << '\n';
  file.close();
  if (!file) {
    throw std::runtime_error("cannot write result file '" + path + "': " + std::strerror(errno) +
                             "; give another path with --result");
  }
}

// Trains all replicas without communication, one after the other.
void TrainEachAlone(const Options& options, const Split& split) {
  std::vector<std::vector<float>> models;
  double seconds = 0;
  for (size_t k = 0; k < options.training.replicas; ++k) {
    TrainingOptions training = options.training;
    training.replica = k;
    const TrainingResult result = TrainAlone(split, training);
    std::printf("replica %zu: accuracy %.2f %%\n", k, 100 * result.accuracy);
    models.push_back(result.weights);
    seconds += result.seconds;
  }
  const Evaluation evaluation = Evaluate(models, split.score);
  const double mean = std::accumulate(evaluation.models.begin(), evaluation.models.end(), 0.0) /
                      static_cast<double>(models.size());
  std::printf("mean of the replicas %.2f %%, the mean model %.2f %%\n", 100 * mean,
              100 * evaluation.mean_model);
  JsonObject json = ResultHead(options);
  json.Add("accuracy", JsonNumber(mean))
      .Add("accuracies", NumberArray(evaluation.models))
      .Add("mean_model_accuracy", JsonNumber(evaluation.mean_model))
      .Add("seconds", JsonNumber(seconds));
  WriteResult(options.result_file, json.text());
}

TrainingResult Train(const Options& options, const Split& split) {
  switch (options.method) {
    case Method::kMesh:
      return options.mesh.course.local_steps != 0
                 ? TrainWithLocalSteps(split, options.training, options.mesh)
                 : TrainOnMesh(split, options.training, options.mesh);
    case Method::kAllReduce:
      return TrainAllReduce(split, options.training);
    case Method::kUnfair:
      return TrainUnfairly(split, options.training,
                           options.mesh.segments == 0 ? kSegmentsDefault : options.mesh.segments);
    case Method::kNone:
      break;
  }
  return TrainAlone(split, options.training);
}

// The replicas of one launch share a terminal, so their lines begin with their names.
std::string LineHead(const TrainingOptions& training) {
  return training.name.empty() ? "" : training.name + ": ";
}

// Replicas may be given the same paths. A lock on a file lets them write one after
// the other, so the files are whole and from one replica. The writes report a wrong path.
class WritersTurn {
 public:
  explicit WritersTurn(const std::string& path)
      : descriptor_(open(path.c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0666)) {
    if (descriptor_ >= 0) flock(descriptor_, LOCK_EX);
  }
  ~WritersTurn() {
    if (descriptor_ >= 0) close(descriptor_);
  }
  WritersTurn(const WritersTurn&) = delete;
  WritersTurn& operator=(const WritersTurn&) = delete;

 private:
  const int descriptor_;
};

// Returns the exit code.
int TrainOne(const Options& options, const Split& split) {
  const TrainingResult result = Train(options, split);
  std::printf("%saccuracy %.2f %% after %zu rounds in %.1f s%s\n",
              LineHead(options.training).c_str(), 100 * result.accuracy, result.rounds,
              result.seconds,
              result.stopped   ? ", stopped"
              : result.drained ? ", drained"
              : result.alone   ? ", alone"
                               : "");
  if (result.stopped) return WEIGHTMESH_EXIT_STOPPED;
  const WritersTurn turn(options.weights_file.empty() ? options.result_file : options.weights_file);
  if (!options.weights_file.empty()) WriteWeights(options.weights_file, result.weights);
  WriteResult(options.result_file, ResultJson(options, result));
  return 0;
}

void PrintEvaluation(const Options& options, const Split& split) {
  std::vector<std::vector<float>> models;
  for (const std::string& path : options.evaluate) models.push_back(ReadWeights(path));
  const Evaluation evaluation = Evaluate(models, split.score);
  std::vector<std::string> scores;
  for (size_t k = 0; k < models.size(); ++k) {
    scores.push_back(JsonObject()
                         .Add("weights_file", JsonString(options.evaluate[k]))
                         .Add("accuracy", JsonNumber(evaluation.models[k]))
                         .text());
  }
  std::cout << JsonObject()
                   .Add("scored_on", ScoredOn(options.score_on))
                   .Add("models", JsonArray(scores))
                   .Add("mean_model_accuracy", JsonNumber(evaluation.mean_model))
                   .text()
            << '\n';
}

int Run(Options options) {
  const size_t rounds = options.training.rounds;
  options.mesh.requires_daemon = options.training.replicas > 1;
  options.training.on_progress = [rounds,
                                  head = LineHead(options.training)](const Progress& progress) {
    std::printf("%sround %zu/%zu  loss %.4f  accuracy %.2f %%  learning rate %.3f\n", head.c_str(),
                progress.round, rounds, progress.loss, 100 * progress.accuracy,
                progress.learning_rate);
    std::fflush(stdout);
  };
  const std::string replica = options.training.name.empty()
                                  ? std::to_string(options.training.replica)
                                  : options.training.name;
  options.training.on_notice = [replica](const std::string& notice) {
    std::fprintf(stderr, "letter_trainer: replica %s: %s\n", replica.c_str(), notice.c_str());
  };
  const Split split = LoadLetter(options.data_file, options.score_on);
  if (!options.evaluate.empty()) {
    PrintEvaluation(options, split);
  } else if (options.all_replicas) {
    options.training.on_progress = [](const Progress&) {};
    TrainEachAlone(options, split);
  } else {
    return TrainOne(options, split);
  }
  return 0;
}

std::string Variable(const char* name, const char* fallback = "") {
  const char* const value = std::getenv(name);
  return value != nullptr && *value != '\0' ? value : fallback;
}

JobVariables ReadJobVariables() {
  const std::string prefix = Variable("WEIGHTMESH_REPLICA_PREFIX");
  return {Variable("WEIGHTMESH_RUN_ID"), Variable("WEIGHTMESH_REPLICAS_MIN"),
          prefix.empty() ? "" : prefix + "/" + Variable("LOCAL_RANK", "0")};
}

}  // namespace
}  // namespace letter

int main(int argc, char** argv) {
  int exit_code = 0;
  const std::optional<letter::Options> options =
      letter::ParseCommandLine(argc, argv, &exit_code, letter::ReadJobVariables());
  if (!options) return exit_code;
  try {
    return letter::Run(*options);
  } catch (const weightmesh::Error& error) {
    std::fprintf(stderr, "letter_trainer: %s\n", error.what());
    return options->mesh.join && error.status() == WEIGHTMESH_START_TIMEOUT
               ? letter::kExitNothingToJoin
               : letter::kExitFailed;
  } catch (const std::exception& error) {
    std::fprintf(stderr, "letter_trainer: %s\n", error.what());
    return letter::kExitFailed;
  }
}
