// Options: the command line of weightmesh_demo.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

namespace weightmesh::demo {

// Most replicas of one demo. They share a batch of 2,048.
constexpr int kNodesMax = 64;

// Least time of a round in overlap and async. A step of this small model is shorter than a pull, so
// without it the trainer would outrun the transfers.
constexpr uint64_t kOverlapPaceMs = 20;

// With --chaos: least time of a round, so that strikes hit rounds, and a shorter round deadline, so
// that the others wait less for a replica that was killed.
constexpr uint64_t kChaosPaceMs = 200;
constexpr uint64_t kChaosRoundDeadlineMs = 2000;
constexpr int kChaosNodesMin = 3;
// The last part of the training has no strikes, and all that are away come back.
constexpr uint64_t kChaosQuietMs = 10'000;

// --kill K@ROUND: kills daemon `node` when its replica reaches `round`.
struct Kill {
  int node = 0;
  uint64_t round = 0;
};

// --slow K:FACTOR: rounds of trainer `trainer` take at least `factor` times pace_ms.
struct Slow {
  int trainer = 0;
  double factor = 1;
};
constexpr double kSlowFactorMax = 100;

struct Options {
  int nodes = 4;
  uint64_t rounds = 280;
  uint64_t segments = 18;
  uint64_t workers = 1;  // of each trainer
  uint64_t peers = 1;
  std::string schedule = "hash_cycle";
  std::string wire = "fp32";
  std::string mode = "lockstep";
  uint64_t seed = 1;
  // Least time of a round, in milliseconds. Default: kChaosPaceMs with chaos; otherwise 0 in
  // lockstep and kOverlapPaceMs in the other modes.
  uint64_t pace_ms = 0;
  std::optional<Slow> slow;
  std::optional<Kill> kill;
  std::optional<uint64_t> chaos;  // seed of the strikes
  bool keep_running = false;
  bool json = false;
  bool baselines = true;

  std::string weightmeshd;
  std::string letter_trainer;
  std::string weightmeshctl;
  std::string data;      // empty: the trainer's own default
  std::string work_dir;  // empty: a new temporary folder
};

struct ParsedOptions {
  Options options;
  std::optional<int> exit_code;  // set: print `text` and end
  std::string text;
};

// Rounds and pace of one trainer. A slow one trains fewer rounds in overlap and async, so that all
// end at about the same time. In lockstep the others wait for it.
uint64_t RoundsOf(const Options& options, int trainer);
uint64_t PaceMsOf(const Options& options, int trainer);

// How many of the last rounds have no strikes with --chaos. REQUIRES: pace_ms > 0.
uint64_t QuietRounds(const Options& options);

// `programs` is the default folder of weightmeshd, letter_trainer and weightmeshctl.
ParsedOptions ParseOptions(int argc, const char* const* argv, const std::string& programs);

}  // namespace weightmesh::demo
