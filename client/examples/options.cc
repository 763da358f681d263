// Parses the command line by CLI11.
#include "client/examples/options.h"

#include <CLI/CLI.hpp>
#include <charconv>
#include <chrono>
#include <cstdint>
#include <iostream>
#include <limits>
#include <map>

#include "client/examples/learner.h"

namespace letter {
namespace {

constexpr int kExitUsage = 2;
constexpr int64_t kRoundsMax = 10'000'000;
constexpr int64_t kMillisecondsMax = 3'600'000;
constexpr int64_t kRoundDeadlineMsMin = 10;
constexpr int64_t kSegmentsMax = 65536;
constexpr int64_t kPeersMax = 4;
constexpr int64_t kFragmentsMax = 256;
constexpr uint32_t kUsualFragments = 10;
constexpr int64_t kStalenessRoundsMax = 1024;
// The best one for --method allreduce on the validation rows. All methods take it.
constexpr double kAdamWLearningRate = 0.04;

const std::map<std::string, Method> kMethods = {{"mesh", Method::kMesh},
                                                {"allreduce", Method::kAllReduce},
                                                {"unfair", Method::kUnfair},
                                                {"none", Method::kNone}};
const std::map<std::string, Optimizer> kOptimizers = {{"lars", Optimizer::kLars},
                                                      {"adamw", Optimizer::kAdamW}};
const std::map<std::string, weightmesh_mode> kModes = {{"lockstep", WEIGHTMESH_LOCKSTEP},
                                                       {"overlap", WEIGHTMESH_OVERLAP},
                                                       {"async", WEIGHTMESH_ASYNC}};
const std::map<std::string, weightmesh_schedule> kSchedules = {
    {"hash_cycle", WEIGHTMESH_HASH_CYCLE},
    {"derangement", WEIGHTMESH_DERANGEMENT},
    {"exponential", WEIGHTMESH_EXPONENTIAL}};
const std::map<std::string, weightmesh_format> kWires = {{"fp32", WEIGHTMESH_FP32},
                                                         {"bf16", WEIGHTMESH_BF16},
                                                         {"int8", WEIGHTMESH_INT8},
                                                         {"mod8", WEIGHTMESH_MOD8},
                                                         {"mod4", WEIGHTMESH_MOD4}};

// Options that still need to be converted.
struct Words {
  std::string method = "mesh";
  std::string optimizer = "lars";
  std::string mode = "lockstep";
  std::string schedule = "hash_cycle";
  std::string wire = "fp32";
  std::string local_steps;
  int64_t pace_ms = 0;
  int64_t stall_ms = 0;
  bool validate = false;
};

void AddTrainingOptions(CLI::App& app, Options* options, Words* words) {
  TrainingOptions& training = options->training;
  const CLI::Range milliseconds(int64_t{0}, kMillisecondsMax);
  app.add_option(
         "--method", words->method,
         "mesh: one replica, which weightmesh connects with the others; allreduce: all "
         "replicas in this process, with the exact mean of their gradients; unfair: all replicas "
         "in this process, with gossip in which each draws its own sources; none: no communication")
      ->check(CLI::IsMember(kMethods))
      ->capture_default_str();
  app.add_option(
         "--replica", training.replica,
         "Number of this replica and of its shard, from 0. Without it, --method none trains all "
         "replicas, and a replica of `weightmesh run` shuffles all rows in its own way")
      ->check(CLI::Range(int64_t{0}, static_cast<int64_t>(kGlobalBatch) - 1));
  app.add_option("--replicas", training.replicas,
                 "Replicas that share the global batch of 2048 [on the mesh "
                 "$WEIGHTMESH_REPLICAS_MIN, or 1]")
      ->check(CLI::Range(int64_t{1}, static_cast<int64_t>(kGlobalBatch)));
  app.add_option("--workers", training.workers,
                 "Workers of each replica: threads that average their gradients, and share one "
                 "optimizer (the hierarchical mode)")
      ->check(CLI::Range(int64_t{1}, static_cast<int64_t>(kGlobalBatch)))
      ->capture_default_str();
  app.add_option("--rounds", training.rounds, "Optimizer steps")
      ->check(CLI::Range(int64_t{1}, kRoundsMax))
      ->capture_default_str();
  app.add_option("--seed", training.seed, "Seed of weights, shards, batches and schedule")
      ->check(CLI::Range(int64_t{0}, std::numeric_limits<int64_t>::max()))
      ->capture_default_str();
  app.add_option("--optimizer", words->optimizer,
                 "lars: as in the paper; adamw: gains more from --local-steps auto")
      ->check(CLI::IsMember(kOptimizers))
      ->capture_default_str();
  app.add_option("--lr", training.peak_learning_rate,
                 "Peak learning rate [LARS: mesh and unfair 8, allreduce 4, none and --local-steps "
                 "3; AdamW: 0.04]")
      ->check(CLI::PositiveNumber);
  app.add_option("--pace-ms", words->pace_ms, "Least time of a round")
      ->check(milliseconds)
      ->capture_default_str();
  app.add_option("--stall-ms", words->stall_ms,
                 "Before each round pause for a random time, at most this long")
      ->check(milliseconds)
      ->capture_default_str();
  app.add_option("--report-every", training.report_every,
                 "Print loss, accuracy and learning rate every so many rounds")
      ->check(CLI::Range(int64_t{1}, kRoundsMax))
      ->capture_default_str();
}

void AddMeshOptions(CLI::App& app, Options* options, Words* words) {
  MeshOptions& mesh = options->mesh;
  app.option_defaults()->group("Mesh");
  app.add_option(
      "--socket", mesh.socket_path,
      "Attach socket of the daemon [$WEIGHTMESH_SOCKET, or /run/weightmesh/attach.sock]");
  app.add_option(
      "--run-id", mesh.run_id,
      "Name of the training job, the same for all replicas [$WEIGHTMESH_RUN_ID, or letter]");
  app.add_flag("--join", mesh.join,
               "Never start a run. With or without this, a trainer joins a run that has started: "
               "it copies "
               "the weights of the others, and trains from the run's current round to --rounds");
  app.add_flag(
      "--count-steps", mesh.counts_steps,
      "Tell the mesh the round, so that the run goes on after all its daemons were gone. "
      "Give it to all replicas. A replica of `weightmesh run` without --replica always does");
  app.add_option("--checkpoint", mesh.checkpoint,
                 "Where to save when an operator asks for a checkpoint or a stop. A start resumes "
                 "from this file, and the last round removes it")
      ->capture_default_str();
  app.add_flag("--keep-up", mesh.keep_up,
               "With --mode overlap or async: if this trainer was held up, skip the rounds that it "
               "missed, so that it ends with the others. Not for a trainer that is always slower");
  app.add_flag("--outlive-drain", mesh.outlives_drain,
               "When the daemon drains, as in an update, train on and join again once it is back. "
               "Without this the trainer ends there, with exit status 0");
  app.add_option("--consensus", mesh.consensus,
                 "After the last round exchange without training until (1/n) sum |x_i - mean|^2 is "
                 "at most this, so that all replicas have one model. Give it to all replicas")
      ->check(CLI::NonNegativeNumber);
  app.add_option("--start-timeout-ms", mesh.start_timeout_ms,
                 "Longest wait for the other replicas, or with --join for a run to join [10 "
                 "minutes without progress]")
      ->check(CLI::Range(int64_t{1}, kMillisecondsMax));
  app.add_option("--mode", words->mode,
                 "lockstep: each round waits for its pulls; overlap: train while segments arrive, "
                 "and mix them in the next round; async: as overlap, but take the newest weights "
                 "of a peer, at most --staleness-rounds-max rounds old")
      ->check(CLI::IsMember(kModes))
      ->capture_default_str();
  app.add_option("--schedule", words->schedule, "How each round pairs the replicas")
      ->check(CLI::IsMember(kSchedules))
      ->capture_default_str();
  app.add_option("--wire", words->wire, "Format of weights on the network")
      ->check(CLI::IsMember(kWires))
      ->capture_default_str();
  app.add_option("--segments", mesh.segments,
                 "Parts of the model; each is pulled from another replica [18]")
      ->check(CLI::Range(int64_t{1}, kSegmentsMax));
  app.add_option("--peers", mesh.peers, "Replicas from which each segment is pulled in a round")
      ->check(CLI::Range(int64_t{1}, kPeersMax))
      ->capture_default_str();
  app.add_option("--staleness-rounds-max", mesh.staleness_rounds_max,
                 "With --mode async: how many rounds old the weights of a peer may be [8]")
      ->check(CLI::Range(int64_t{1}, kStalenessRoundsMax));
  app.add_option("--round-deadline-ms", mesh.round_deadline_ms,
                 "Longest wait of a round [as long as data arrives]")
      ->check(CLI::Range(kRoundDeadlineMsMin, kMillisecondsMax));
}

void AddLocalStepsOptions(CLI::App& app, Options* options, Words* words) {
  MeshOptions& mesh = options->mesh;
  app.option_defaults()->group("Slow links");
  CLI::Option* const local_steps =
      app.add_option(
             "--local-steps", words->local_steps,
             "Exchange each weight only after so many optimizer steps; needs --fragments. "
             "auto: the fewest that the links allow, with one global model. It ignores --peers "
             "and --fragments, and sends 2 or 4 bits a weight unless --wire asks for more")
          ->check(CLI::IsMember({"auto"}) | CLI::Range(int64_t{1}, kRoundsMax));
  app.add_option("--fragments", mesh.fragments,
                 "One of so many parts of the model is always on its way")
      ->check(CLI::Range(int64_t{1}, kFragmentsMax))
      ->needs(local_steps);
  app.add_option("--local-steps-from", mesh.course.local_steps_from,
                 "The outer step begins after this step [240; auto: 0]")
      ->check(CLI::Range(int64_t{0}, kRoundsMax))
      ->needs(local_steps);
}

// As Conflict.
std::string ConflictOfLocalSteps(const Options& options) {
  const MeshOptions& mesh = options.mesh;
  if (options.method != Method::kMesh || mesh.mode != WEIGHTMESH_LOCKSTEP || mesh.join) {
    return "--local-steps needs --method mesh and --mode lockstep, and no --join";
  }
  const bool is_auto = mesh.course.local_steps == WEIGHTMESH_LOCAL_STEPS_AUTO;
  if (mesh.fragments == 0 && !is_auto) {
    return "--local-steps with a number needs --fragments: give 10";
  }
  return "";
}

void AddFileOptions(CLI::App& app, Options* options, Words* words) {
  app.option_defaults()->group("Files");
  app.add_option("--data", options->data_file, "UCI letter-recognition.data")
      ->capture_default_str();
  app.add_flag("--validate", words->validate,
               "To choose hyper-parameters: train on rows 1-14,000 and score on 14,001-16,000. "
               "Without it: train on 1-16,000 and score on 16,001-20,000");
  app.add_option("--result", options->result_file, "Write the result to this file, as JSON");
  app.add_option("--weights", options->weights_file,
                 "Write the final weights to this file, as raw fp32");
  app.add_option(
      "--evaluate", options->evaluate,
      "Do not train. Print as JSON the accuracy of each of these weights files, and that "
      "of their mean model");
}

// Checks the options against each other. Returns an error message, or an empty string.
std::string Conflict(const CLI::App& app, const Options& options) {
  const bool replica_given = app.count("--replica") > 0;
  const size_t replicas = options.training.replicas;
  if (options.method == Method::kAllReduce && replica_given) {
    return "--method allreduce trains all replicas in one process: leave --replica out";
  }
  if (options.method == Method::kUnfair && (replica_given || replicas < 2)) {
    return "--method unfair trains all replicas in one process: give --replicas 2 or more, and "
           "leave --replica out";
  }
  if (replicas * options.training.workers > kGlobalBatch) {
    return "--replicas times --workers is more than the " + std::to_string(kGlobalBatch) +
           " rows of a batch: use fewer";
  }
  if (app.count("--peers") > 0 && options.method != Method::kMesh) {
    return "--peers needs --method mesh: choose that method, or leave the option out";
  }
  if (options.method == Method::kMesh && replicas > 1 && !replica_given &&
      options.training.name.empty()) {
    return "--method mesh trains one replica of " + std::to_string(replicas) +
           ": choose it with --replica, from 0 to " + std::to_string(replicas - 1) +
           ", or start the trainers by `weightmesh run`";
  }
  if (options.training.replica >= replicas) {
    return "--replica " + std::to_string(options.training.replica) + " is not below --replicas " +
           std::to_string(replicas) + ": the first replica is 0";
  }
  if (options.mesh.join && options.method != Method::kMesh) {
    return "--join needs --method mesh: without the mesh there is no run to join";
  }
  if (options.mesh.consensus.has_value() && options.method != Method::kMesh) {
    return "--consensus needs --method mesh: without the mesh there are no other replicas";
  }
  if (options.mesh.keep_up &&
      (options.method != Method::kMesh || options.mesh.mode == WEIGHTMESH_LOCKSTEP)) {
    return "--keep-up needs --mode overlap or async: in lockstep the replicas wait for each other";
  }
  if (app.count("--staleness-rounds-max") > 0 && options.mesh.mode != WEIGHTMESH_ASYNC) {
    return "--staleness-rounds-max needs --mode async: choose that mode, or leave the option out";
  }
  if (options.all_replicas && !options.weights_file.empty()) {
    return "--weights holds one model: choose one replica with --replica";
  }
  return options.mesh.course.local_steps != 0 ? ConflictOfLocalSteps(options) : "";
}

void Interpret(const Words& words, const CLI::App& app, Options* options) {
  options->method = kMethods.at(words.method);
  options->training.optimizer = kOptimizers.at(words.optimizer);
  options->mesh.mode = kModes.at(words.mode);
  options->mesh.schedule = kSchedules.at(words.schedule);
  options->mesh.wire = kWires.at(words.wire);
  if (!words.local_steps.empty()) {
    options->mesh.course.local_steps = words.local_steps == "auto"
                                           ? WEIGHTMESH_LOCAL_STEPS_AUTO
                                           : std::stoull(words.local_steps, nullptr, 0);
  }
  if (words.local_steps == "auto") {
    // With fragments the library takes Options::wire as given, even at its default.
    options->mesh.fragments = app.count("--wire") > 0 ? kUsualFragments : 0;
  }
  options->mesh.seed = options->training.seed;
  options->score_on = words.validate ? ScoreOn::kValidation : ScoreOn::kTest;
  options->training.pace = std::chrono::milliseconds(words.pace_ms);
  options->training.stall = std::chrono::milliseconds(words.stall_ms);
  options->all_replicas = options->method == Method::kNone && app.count("--replica") == 0 &&
                          options->training.replicas > 1;
  if (app.count("--lr") == 0) {
    // With local steps a replica is alone for long. At the mesh's rate the replicas drift apart.
    const bool is_long_alone = options->mesh.course.local_steps != 0;
    options->training.peak_learning_rate =
        options->training.optimizer == Optimizer::kAdamW
            ? kAdamWLearningRate
            : DefaultLearningRate(is_long_alone ? Method::kNone : options->method);
  }
}

// Throws CLI::ValidationError.
size_t ReplicasOfJob(const std::string& text) {
  size_t replicas = 0;
  const char* const end = text.data() + text.size();
  if (std::from_chars(text.data(), end, replicas).ptr == end && replicas >= 1 &&
      replicas <= kGlobalBatch) {
    return replicas;
  }
  throw CLI::ValidationError("WEIGHTMESH_REPLICAS_MIN is '" + text +
                             "': give a whole number from 1 to " + std::to_string(kGlobalBatch) +
                             ", or --replicas");
}

// Takes from the launcher what the command line leaves out.
void TakeFromJob(const JobVariables& job, const CLI::App& app, Options* options) {
  if (app.count("--run-id") == 0 && !job.run_id.empty()) options->mesh.run_id = job.run_id;
  if (app.count("--replicas") == 0 && !job.replicas_min.empty()) {
    options->training.replicas = ReplicasOfJob(job.replicas_min);
  }
  if (app.count("--replica") == 0 && !job.replica_name.empty()) {
    options->training.name = job.replica_name;
    options->mesh.counts_steps = true;  // the launcher restarts a daemon, which may be the only one
  }
}

}  // namespace

std::string ModeName(weightmesh_mode mode) {
  for (const auto& [name, value] : kModes) {
    if (value == mode) return name;
  }
  return "unknown";
}

double DefaultLearningRate(Method method) {
  switch (method) {
    case Method::kMesh:
    case Method::kUnfair:
      return 8;
    case Method::kAllReduce:
      return 4;
    case Method::kNone:
      return 3;
  }
  return 0;
}

std::optional<Options> ParseCommandLine(int argc, const char* const* argv, int* exit_code,
                                        const JobVariables& job) {
  Options options;
  options.mesh.run_id = "letter";
  options.data_file = WEIGHTMESH_LETTER_DATA;
  Words words;
  CLI::App app(
      "Trains an MLP 16-128-64-64-26 on UCI Letter, as one replica of a mesh, or without a mesh "
      "for comparison.\n"
      "Exit codes: 0 trained, with the mesh or alone; 1 failed or refused; 2 wrong usage; 3 no run "
      "to join within --start-timeout-ms.",
      "letter_trainer");
  AddTrainingOptions(app, &options, &words);
  AddMeshOptions(app, &options, &words);
  AddLocalStepsOptions(app, &options, &words);
  AddFileOptions(app, &options, &words);
  try {
    app.parse(argc, argv);
    Interpret(words, app, &options);
    if (options.method == Method::kMesh) TakeFromJob(job, app, &options);
    const std::string conflict = Conflict(app, options);
    if (!conflict.empty()) throw CLI::ValidationError(conflict);
  } catch (const CLI::ParseError& error) {
    *exit_code = app.exit(error, std::cout, std::cerr) == 0 ? 0 : kExitUsage;
    return std::nullopt;
  }
  return options;
}

}  // namespace letter
