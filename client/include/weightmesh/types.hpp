// types.hpp: the arguments and the results of the C++ interface weightmesh.hpp, which includes this
// file. They mirror the C structs, and arguments.h describes each option in full.
//
// Terms:
// - A *run* is the training of one model by several *replicas*, each of which talks to the *daemon*
//   on its machine. Those that start the run are its *founders*. A replica without a daemon is
//   *alone*, and trains on by itself.
// - In a sync *round*, a replica *publishes* a *snapshot* of its weights, *pulls* each *segment*
//   (slice) of the model from a peer, and *mixes* (averages) it into its own. The *wire* is the
//   number format in which weights travel.
// - A *course* is a sync schedule that the library keeps. With local steps between the syncs, an
//   *outer step* adds momentum to the average. With WEIGHTMESH_LOCAL_STEPS_AUTO ("auto"), the
//   replicas send quantized updates to one shared *global model*.
// - A *consensus* is an exact average of all replicas.
// - In *lockstep* mode, a round waits for the peers' weights of the same round. In the other modes
//   it runs in the background, and in *async* mode it also accepts older snapshots.
// - A *blob* is a little data that a replica stores for others that join the run later.
// - A daemon *drains* when it sends its trainers away, as before an upgrade.
//
// A trainer fills in Options and a list of Tensor, and makes a Replica from them (weightmesh.hpp).
// Each of its syncs then returns a RoundResult, and a consensus returns an Agreement.
#ifndef WEIGHTMESH_TYPES_HPP_
#define WEIGHTMESH_TYPES_HPP_

#include <array>
#include <cstdint>
#include <functional>
#include <optional>
#include <stdexcept>
#include <string>
#include <vector>

#include "weightmesh/course.h"
#include "weightmesh/steering.h"

namespace weightmesh {

// Is thrown for a wrong argument (INVALID), a replica that the run rejects (REFUSED), a start that
// takes too long (START_TIMEOUT), a lack of memory or threads (RESOURCES), and a wait that
// Options::progress has ended (INTERRUPTED). what() gives the problem and its remedy.
class Error : public std::runtime_error {
 public:
  Error(weightmesh_status status, const std::string& message)
      : std::runtime_error(std::string(weightmesh_status_name(status)) + ": " + message),
        status_(status) {}

  weightmesh_status status() const { return status_; }

 private:
  weightmesh_status status_;
};

// One tensor of the model: contiguous fp32, row-major. `data` is used only during a call. Tensors
// with the same `data` are tied: they are mixed once.
struct Tensor {
  std::string name;             // not empty, unique in the model
  std::vector<uint64_t> shape;  // empty: a scalar
  float* data = nullptr;
  weightmesh_kind kind = WEIGHTMESH_WEIGHT;  // WEIGHTMESH_STATISTIC: a running mean or variance
  // For "auto": the sum of learning rate times weight decay over all steps so far.
  double decay = 0;
  uint64_t whole_shape[2] = {};  // if this is a shard: the whole tensor's rows and columns
  bool is_table = false;         // it is embeddings or an output layer
};

// weightmesh_options. Empty or 0 selects the default, which is given in brackets.
// `weightmesh run` sets the variables $WEIGHTMESH_…, so a trainer that it starts needs no names.
struct Options {
  std::string socket_path;  // of the daemon [$WEIGHTMESH_SOCKET, or /run/weightmesh/attach.sock]
  std::string run_id;       // names the training job [$WEIGHTMESH_RUN_ID; one of them is required]
  // Unique in the run. [<$WEIGHTMESH_REPLICA_PREFIX or hostname>/<$LOCAL_RANK or 0>]
  std::string replica_name;

  // These must be the same on all replicas of the run:
  uint64_t seed = 0;                                     // of the random choice of peers
  weightmesh_schedule schedule = WEIGHTMESH_HASH_CYCLE;  // how peers are chosen
  weightmesh_mode mode = WEIGHTMESH_LOCKSTEP;            // whether the trainer waits for each round
  weightmesh_format wire = WEIGHTMESH_FP32;
  uint32_t replicas_min = 0;       // the start waits for this many [$WEIGHTMESH_REPLICAS_MIN, or 1]
  double alpha = 0.5;              // mixing weight, in (0, 1]
  uint64_t round_deadline_ms = 0;  // a hard limit; 0: a round goes on while data arrives
  uint64_t segments = 0;           // equal slices of the model: best WEIGHTMESH_SEGMENTS_AUTO [18]
  // For slices that are not equal: ascending parameter indices, 0 first.
  std::vector<uint64_t> segment_bounds;
  uint64_t start_round = 0;           // the first round is start_round + 1; set it to resume
  bool allow_different_init = false;  // the founders' initial weights may differ
  // Only in async mode: how many rounds old a peer's snapshot may be, 1 to 1024. [8]
  uint32_t staleness_rounds_max = 0;
  uint32_t replicas_max = 0;  // size of the job: keeps another job out of the run; 0: any
  uint32_t peers = 1;         // replicas from which each segment is pulled, 1 to 4

  // These may differ between replicas:
  uint32_t slots = 3;              // number of snapshots in memory, 2 to 8
  uint32_t mix_threads = 1;        // threads that publish and mix, 1 to 64
  uint64_t start_timeout_ms = 0;   // a hard limit; 0: 10 minutes without progress
  uint32_t rejoin_timeout_ms = 0;  // the same to join the run again; 0: 30 s without progress
  // WEIGHTMESH_CUDA: every Tensor::data is an address on one GPU, and the trainer changes the
  // values on `stream` (cudaStream_t; null: the default stream). Replica::SetStream changes it
  // later.
  weightmesh_memory memory = WEIGHTMESH_HOST;
  weightmesh_memory snapshot_memory = WEIGHTMESH_HOST;  // WEIGHTMESH_CUDA: on the same GPU
  void* stream = nullptr;
  // While a call of the replica waits, it calls `progress` about once a second; `message` says what
  // the call waits for. If `progress` returns true, the wait ends at once, and the call throws
  // Error with WEIGHTMESH_INTERRUPTED. Must not throw.
  std::function<bool(const char* message)> progress;
  // The same on all replicas: the initial weights of the founder with the lowest name replace the
  // others'.
  bool copy_first_weights = false;
  // The same on all replicas: the trainer tells its steps by Replica::SetStep, and the mesh never
  // loses trained weights. See weightmesh.h, "Steps". Make the replica by Replica::Enter.
  bool counts_steps = false;
  uint64_t start_step = 0;  // of the initial weights
  // The same on all replicas: a round carries one of this many fragments. Call Replica::Step after
  // every few optimizer steps. See weightmesh.h, "Streaming".
  uint32_t fragments = 0;
  // How many steps of start_step were not taken with this run. They do not count when the run
  // decides whose weights are the most trained.
  uint64_t outside_steps = 0;
  // With "auto": a limit for each direction, in Mbit/s. [the whole link]
  double bandwidth_mbit = 0;
  // If no daemon answers at the start, the constructor, Enter and Join throw Error. Otherwise the
  // replica trains alone.
  bool requires_daemon = false;
  // WEIGHTMESH_CUDA: the GPU keeps a copy of the global model, which takes 4 bytes per parameter
  // and saves traffic on the bus.
  weightmesh_memory global_memory = WEIGHTMESH_HOST;
  weightmesh_regime regime = {};  // with "auto": pretraining or fine-tuning [detected]
};

// weightmesh_course_options, for Replica::Enter. All but `record` must be the same on all replicas.
struct CourseOptions {
  // Steps from one sync of a weight to its next; needs Options::fragments. 0: every step syncs the
  // whole model. WEIGHTMESH_LOCAL_STEPS_AUTO: the fewest that the links and the machines allow,
  // with one global model. Leave Options::fragments 0 for that. Otherwise the default of
  // Options::wire counts as a choice, and the updates are sent in fp32.
  uint64_t local_steps = 0;
  // The end of the warm-up phase, in which syncs are frequent and have no outer step.
  // [240; 0 with "auto"]
  std::optional<uint64_t> local_steps_from;
  // The learning rate and the momentum of the outer step. [chosen to suit the local steps]
  std::optional<double> outer_rate;
  std::optional<double> outer_momentum;
  // The course's saved state, from the checkpoint of start_step.
  std::optional<weightmesh_record> record;
};

// The result of Exchange, Step, Publish or Mix.
struct RoundResult {
  bool alone = false;      // nothing was published; Replica::message() gives the reason
  uint64_t round = 0;      // the round that was mixed; 0: none
  uint32_t segments = 0;   // number of pulls in that round
  bool published = false;  // this call published a snapshot
  std::array<uint32_t, WEIGHTMESH_OUTCOMES_MAX> pulls = {};  // number by weightmesh_outcome
  double difference_squared = 0;  // sum of (peer - own)² over the mixed parameters
  double wait_seconds = 0;        // spent waiting for a slot and for pulls
  bool rejoined = false;          // the others' weights have replaced the replica's own
  std::string blob;               // then: what another replica gave to SetBlob
  bool in_flight = false;         // Step did nothing, because the last round still goes on
  std::string warning = {};       // not empty: little arrives; the cause and the cure, for the user
  bool healed = false;      // the others' values have replaced unusable ones: reset the optimizer
  double out_of_reach = 0;  // with the wires mod4 and mod8: the share too far away to decode
  double transfer_seconds = 0;  // with fragments: for how long data was on its way
};

// What is asked of the trainer, by another replica or by an operator who runs `weightmesh
// checkpoint` or `weightmesh stop`.
struct Requests {
  uint64_t checkpoint = 0;  // not 0: save now, and give this number to Replica::ReportCheckpoint
  bool stop = false;        // take part in a consensus, save that model, and end
};

// The result of Consensus.
struct Agreement {
  bool alone = false;             // no daemon, or drained: there was no agreement
  bool agreed = false;            // false: the replicas did not agree within timeout_ms
  uint64_t rounds = 0;            // number of rounds that the call exchanged
  uint64_t last_round = 0;        // the last of them, the same on all replicas
  uint64_t replicas = 0;          // number in the run, this one included
  double consensus_distance = 0;  // an estimate; the distance is at most this
  bool rejoined = false;     // the others' values have replaced some that were not finite, or old
  uint64_t step = 0;         // of the weights, in a run that counts steps
  std::string warning = {};  // not empty: show it to the user
};

}  // namespace weightmesh

#endif  // WEIGHTMESH_TYPES_HPP_
