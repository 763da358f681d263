/* arguments.h: the structs that a trainer passes to the functions of weightmesh.h, which includes
 * this file. Initialize those with a struct_size by WEIGHTMESH_INIT.
 *
 * Terms:
 * - A *run* is the training of one model by several *replicas*. Each replica is a trainer process
 *   that *attaches* to the *daemon* on its machine. Those that start the run are its *founders*,
 *   and later ones *join*. A replica without a daemon is *alone*, and trains on by itself.
 * - In a sync *round*, a replica *publishes* a *snapshot* of its weights, *pulls* each *segment*
 *   (slice) of the model from a peer, and *mixes* (averages) it into its own. The *wire* is the
 *   number format in which weights travel.
 * - *Local steps* are optimizer steps between two syncs. An *outer step* then adds momentum to the
 *   average, and its state is the *outer buffer*.
 * - With "auto" (WEIGHTMESH_LOCAL_STEPS_AUTO in course.h), the library chooses the local steps, and
 *   the replicas send quantized updates to one shared *global model*. A *course* is such a schedule
 *   that the library keeps.
 * - A *consensus* is an exact average of all replicas. A *transfer* is an exact copy of other
 *   state, and a *blob* is a little data that a trainer leaves for replicas that join.
 * - The *flattened model* is all tensors concatenated. With *fragments*, each round carries one
 *   part of it while the training continues. A *statistic* is a tensor such as a running mean.
 * - In *lockstep* mode, a round waits for the peers' snapshots of the same round. The *inbox* is
 *   the memory that receives them.
 *
 * A trainer passes a weightmesh_options and its list of weightmesh_tensor once, when it attaches.
 * It passes a weightmesh_weights then, and with every sync. A weightmesh_streaming is for runs with
 * fragments, and may change between rounds. Most trainers leave nearly all fields 0. */
#ifndef WEIGHTMESH_ARGUMENTS_H_
#define WEIGHTMESH_ARGUMENTS_H_

#include <stddef.h>
#include <stdint.h>

/* NOLINTBEGIN(modernize-use-using): this is C. */

struct weightmesh_transfer;

/* Describes one tensor of the model. The same on all replicas of the run. */
typedef struct weightmesh_tensor {
  const char* name;      /* not empty, unique in the model */
  const uint64_t* shape; /* row-major extents; may be NULL if rank is 0 */
  size_t rank;           /* 0: a scalar */
  uint32_t format;       /* of the values: 0 or WEIGHTMESH_FP32 */
  uint32_t kind;         /* weightmesh_kind [WEIGHTMESH_WEIGHT] */
  /* Normally 0. "auto" orthogonalizes the outer steps of matrices, and reads these for that:
   * - [0] and [1]: if the tensor is a shard, the first extent of the whole tensor, and the product
   *   of its other extents.
   * - [2]: 1 marks a *table*, which is embeddings or an output layer, of any shape. A table is not
   *   treated as a matrix. This mark may differ between replicas. */
  uint64_t reserved[4];
} weightmesh_tensor;

/* The values of all tensors, in the order of weightmesh_attach. Calls that only publish do not
 * change them. */
typedef struct weightmesh_weights {
  size_t struct_size;
  void* const* data; /* data[i]: the first value of tensor i */
  size_t count;      /* number of tensors */
  /* WEIGHTMESH_CUDA: the CUDA stream (cudaStream_t or CUstream) on which the trainer changes the
   * values; NULL is the default stream. The call waits until the work that is already in the stream
   * has ended. WEIGHTMESH_HOST: NULL. */
  void* stream;
  uint64_t flags; /* 0 */
  /* NULL, or in host memory a byte for each tensor. 1: no optimizer trains it at present, so it has
   * no outer step. Examples are a frozen layer, and a moving average of other weights. */
  const uint8_t* untrained;

  /* NULL, or in host memory a number for each tensor: the share by which weight decay has shrunk it
   * in a step, summed over the trainer's steps so far. For AdamW add rate·weight_decay in each
   * step. Without it the outer step of "auto" multiplies the decay, too. */
  const double* decay;
  /* The present learning rate; 0: unknown. If it rises a hundredfold, as at a warm restart, "auto"
   * then does not take the larger moves for a bad batch. */
  double learning_rate;
  /* For weightmesh_reset_outer: NULL, or in host memory a byte for each tensor. 1: the trainer has
   * replaced it. NULL stands for all. */
  const uint8_t* replaced;
  /* How many samples the last step has trained on, in any unit that all replicas share. "auto"
   * weights each replica's training by that. 0: as many as the others. */
  double samples;
} weightmesh_weights;

/* Options of an attach. 0 or NULL selects the default, which is given in brackets.
 * `weightmesh run` sets the variables $WEIGHTMESH_…, so a trainer that it starts needs no names. */
typedef struct weightmesh_options {
  size_t struct_size;
  const char* socket_path; /* of the daemon [$WEIGHTMESH_SOCKET, or /run/weightmesh/attach.sock] */
  const char* run_id; /* names the training job [$WEIGHTMESH_RUN_ID; one of them is required] */
  /* Unique in the run. [<$WEIGHTMESH_REPLICA_PREFIX or hostname>/<$LOCAL_RANK or 0>] */
  const char* replica_name;

  /* These must be the same on all replicas of the run: */
  uint64_t seed;         /* of the random choice of peers */
  uint32_t schedule;     /* how peers are chosen: a weightmesh_schedule [WEIGHTMESH_HASH_CYCLE] */
  uint32_t mode;         /* weightmesh_mode [WEIGHTMESH_LOCKSTEP] */
  uint32_t wire;         /* weightmesh_format [WEIGHTMESH_FP32] */
  uint32_t replicas_min; /* the first round waits for this many [$WEIGHTMESH_REPLICAS_MIN, or 1] */
  double alpha;          /* the weight of a peer in the mix, in (0, 1] [0.5] */
  /* The longest wait of a round. [No fixed limit: a round ends when no data has moved for about
   * five seconds, or when only peers are left that need over three times as long as the others. A
   * replica with this default may be in one run with replicas that give 5000.] */
  uint64_t round_deadline_ms;
  /* Number of equal slices of the flattened model, which holds tied weights once. Give
   * WEIGHTMESH_SEGMENTS_AUTO. [18, or the number of parameters if that is smaller] */
  uint64_t segments;
  const uint64_t* segment_bounds; /* for slices that are not equal: segments + 1 ascending parameter
                                     indices, from 0 to the number of parameters [NULL] */
  uint64_t start_round; /* the first round is start_round + 1; set it to resume a run [0] */
  /* 1: the initial weights of the replicas may differ.
   * WEIGHTMESH_COPY_FIRST: the attach replaces them by those of the founder with the lowest
   * replica_name, bit for bit, whatever `wire` is. Equal weights are not transferred. [0] */
  uint32_t allow_different_init;

  /* These may differ between replicas: */
  uint32_t slots;            /* number of snapshots in memory, 2 to 8 [3] */
  uint32_t mix_threads;      /* threads that publish and mix, 1 to 64 [1] */
  uint64_t start_timeout_ms; /* longest attach or join [see start_patience_ms] */
  /* While a call on the handle waits, it calls `progress` about once a second. `message` says what
   * the call waits for, with bytes, rate and time left; it is valid until `progress` returns. If
   * `progress` returns 0, the wait goes on. Otherwise the wait ends at once, and the call returns
   * WEIGHTMESH_INTERRUPTED. `progress` must stay valid as long as the handle. May be NULL. */
  int (*progress)(const char* message, void* progress_context);
  void* progress_context;

  /* Only in mode WEIGHTMESH_ASYNC; the same on all replicas of the run. A replica takes snapshots
   * of peers that are at most this many rounds older than its own round, 1 to 1024. If a peer is k
   * times slower than the fastest replica, its newest snapshot is up to about k rounds old. [8] */
  uint32_t staleness_rounds_max;

  /* May differ between replicas: the longest time that weightmesh_exchange, _step or _mix takes to
   * join the run again. They do this when the daemon had died or drained and is back, and when this
   * replica stood still while the others trained on; a long evaluation is enough. The weights of
   * the other replicas then replace its own, as in weightmesh_join, and weightmesh_round.rejoined
   * is 1. WEIGHTMESH_NEVER_REJOIN: the replica stays alone in all these cases. [no limit while
   * segments arrive; 30 s without one] */
  uint32_t rejoin_timeout_ms;

  /* The same on all replicas of the run: the largest number of founders, replicas_min to 4096, or 0
   * for any number. If two jobs use the same run_id by mistake, the mesh takes them for one run,
   * and they train one model together. To prevent this, set replicas_max to the size of the job. If
   * more replicas attach, the run does not start, and every attach returns WEIGHTMESH_REFUSED.
   * Replicas that join later do not count. [0] */
  uint32_t replicas_max;

  /* May differ between replicas: where the values of all tensors are, a weightmesh_memory.
   * WEIGHTMESH_CUDA: every weightmesh_weights.data[i] is an address on one NVIDIA GPU. The GPU
   * publishes and mixes there. The weights become the same, bit for bit, as on a CPU.
   * [WEIGHTMESH_HOST] */
  uint32_t memory;
  /* May differ between replicas: where the snapshots of this replica are, a weightmesh_memory.
   * WEIGHTMESH_CUDA: on the GPU of the weights, where they take the memory of slots + 2·peers
   * models. It saves the way through host memory where the network can reach a GPU's memory
   * (GPUDirect RDMA). Needs `memory` = WEIGHTMESH_CUDA and the daemon's consent. [the host] */
  uint32_t snapshot_memory;

  /* The same on all replicas of the run: from how many replicas each segment is pulled in a round,
   * 1 to 4. A run with too few replicas uses fewer. With k peers each is mixed with the weight
   * alpha / (1 + (k - 1)·alpha), so the default alpha gives the mean of all k + 1 values.
   * Statistics are mixed with one peer after the other. A round moves k times the bytes, and the
   * inbox takes 2k snapshots instead of 2. [1] */
  uint32_t peers;
  /* May differ between replicas. If start_timeout_ms is 0: how long an attach or join waits for the
   * founders or the run, and then for the next data. [600000] */
  uint64_t start_patience_ms;

  /* The same on all replicas of the run. 1: trainers report their step, so that the most trained
   * weights win at a start or a join ("Steps" in weightmesh.h). The fields up to prepare_join need
   * it. With allow_different_init = 1, founders keep their weights unless others have a higher
   * step. [0] */
  uint32_t counts_steps;
  /* The same on all replicas. 1: this is a short auxiliary run beside a training run. It starts
   * without a pause and is forgotten soon. To copy data, prefer transfer.h. [0] */
  uint32_t is_transfer;
  uint64_t start_step; /* of the initial weights; may differ between replicas [0] */
  /* The same on all replicas: what else the trainers must agree on, as text of at most 255 bytes. A
   * refusal shows both texts. [""] */
  const char* settings;
  /* For a trainer that joins its run again with a new handle. Copy these from the old handle's
   * weightmesh_totals. They say from which start its weights descend, and at which step they were
   * last in sync with the run. weightmesh_join then does what an automatic rejoin does. [0] */
  uint64_t lineage;
  uint64_t shared_step;
  /* Called before a join or a rejoin pulls the weights, while no other replica waits for this one:
   * the time to fetch large state by a transfer. `blob` is as in weightmesh_joined. If it returns
   * another value than 0, the join begins again. It must not use the handle. May be NULL. */
  int (*prepare_join)(const void* blob, size_t blob_bytes, void* progress_context);

  /* The same on all replicas; needs lockstep, but not counts_steps. Cuts the flattened model into
   * this many equal fragments, 1 to 256: see "Streaming" in weightmesh.h. `segments` and
   * `segment_bounds` then cut one fragment, of ceil(parameters / fragments) parameters, and
   * `segments` = 0 means WEIGHTMESH_SEGMENTS_AUTO. [0: a round carries the whole model] */
  uint64_t fragments;
  /* May be NULL. A round calls it before it reads or writes `count` parameters of the flattened
   * model. So a trainer that keeps fp32 copies of its tensors need only renew those. The addresses
   * must not change. It must not use the handle. */
  void (*touch)(uint64_t first_parameter, uint64_t count, int writes, void* progress_context);

  /* These need counts_steps. How many steps of start_step were not taken with this run: all of them
   * for a checkpoint of another run. They do not count against a run that trains. Among founders, a
   * checkpoint of the run itself goes before one of another run. [0] */
  uint64_t outside_steps;
  uint64_t shared_replicas; /* goes with `lineage`: the run's size at `shared_step` */
  /* With these two a join also copies the trainer's state, such as the optimizer's, as this many
   * byte strings. `open_state` fills `transfer` with the callbacks that read them (`sends` = 1) or
   * write them, and returns 0: see transfer.h. [it does not] */
  uint64_t state_parts;
  int (*open_state)(int sends, struct weightmesh_transfer* transfer, void* progress_context);

  /* With "auto": a limit in Mbit/s for each direction. Give the same to all replicas. Syncs become
   * rare enough to keep it, but joins, consensuses and short runs may exceed it. [the whole
   * link] */
  double bandwidth_mbit;
  /* 1: an entry that finds no daemon is WEIGHTMESH_REFUSED instead of WEIGHTMESH_ALONE. Set it if
   * training alone from the start would be a mistake. A daemon that dies later is no error. [0] */
  uint64_t requires_daemon;
  /* With "auto"; may differ between replicas: where a GPU reads the global model, a
   * weightmesh_memory. WEIGHTMESH_CUDA: from a copy on the GPU. That takes 4 bytes a parameter, and
   * spares the bus as many in each exchange. Needs `memory` = WEIGHTMESH_CUDA. [the host] */
  uint64_t global_memory;
  /* With "auto": a weightmesh_regime. One founder's pretraining or fine-tuning holds for the whole
   * run, also against a checkpoint. A joiner takes the run's. The variable WEIGHTMESH_REGIME
   * overrides this: "pretraining", "fine-tuning" or "adaptive". [as the checkpoint says; in a new
   * job pretraining if the weights are freshly initialized, and otherwise adaptive] */
  uint64_t regime;
  /* With "auto"; give the same to all replicas. 1: syncs become as rare as the slowest link needs,
   * so that none of its updates is dropped. Set it if each replica has data of its own. [0] */
  uint64_t needs_all_updates;
  /* The same on all replicas: a weightmesh_engine. A course sets it for "auto", and otherwise it
   * follows from `fragments` and `wire`. [0] */
  uint64_t engine;
} weightmesh_options;

/* Whether a run with "auto" trains from scratch or fine-tunes. That decides which outer steps are
 * orthogonalized, as in Muon, which speeds up the first but harms the second. */
typedef enum weightmesh_regime {
  /* Those of matrices that move too far for fine-tuning. Give it to all founders if they train new
   * layers on a pretrained base, which the library does not see. */
  WEIGHTMESH_ADAPTIVE = 1,
  WEIGHTMESH_PRETRAINING = 2, /* those of all matrices and tables */
  WEIGHTMESH_FINE_TUNING = 3  /* none */
} weightmesh_regime;

/* With at most this many local steps, the library never warns that a run has had too few syncs. */
#define WEIGHTMESH_FREQUENT_STEPS_MAX 5

/* The bits of weightmesh_streaming.chosen. The first two leave that value to the library. */
typedef enum weightmesh_choice {
  WEIGHTMESH_CHOOSE_RATE = 1,
  WEIGHTMESH_CHOOSE_MOMENTUM = 2,
  /* Only a course with "auto" sets these, for the next weightmesh_step. */
  WEIGHTMESH_KEEP_ROUND = 4, /* it ends no round, and begins none */
  WEIGHTMESH_COUNT_STEP = 8  /* it follows a step of the trainer */
} weightmesh_choice;

/* How the next rounds of a run with options.fragments end. The same on all replicas in a round.
 *
 * With y a fragment as it was published, w its average with the peers' fragments, and s the outer
 * buffer, which begins as the weights x:
 *
 *   e = w - s;   s += outer_rate·e;   x = w + (outer_momentum + outer_rate - 1)·e
 *
 * That drops the fragment's steps since the publish, which costs less than to keep them. They are
 * kept, by x += … - y, with fewer than 6 fragments or local steps, and without an outer step. */
typedef struct weightmesh_streaming {
  size_t struct_size;
  /* For 30 local steps 0.55 and 0.85 are good. With the defaults there is no outer step. */
  double outer_rate;     /* in (0, 2] [1] */
  double outer_momentum; /* in [0, 1) [0] */
  uint64_t peers;        /* of the next publishes: at most options.peers [that] */
  uint64_t local_steps;  /* from one exchange of a weight to its next; 0: unknown */
  /* The values that the library chooses, whatever their fields hold: a sum of weightmesh_choice.
   * It needs local_steps. */
  uint64_t chosen;

  /* A course with "auto" gives these: the length of the run or 0, and the duration of one step. */
  uint64_t run_steps;
  double step_seconds;
  /* From the checkpoint that the run has resumed: 1 if its weights moved too fast for fine-tuning,
   * and its weightmesh_regime or 0. */
  uint64_t is_from_scratch;
  uint64_t regime;
} weightmesh_streaming;

/* NOLINTEND(modernize-use-using) */

#endif /* WEIGHTMESH_ARGUMENTS_H_ */
