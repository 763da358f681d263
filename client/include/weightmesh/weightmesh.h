/* weightmesh.h: the C ABI with which a trainer takes part in a weightmesh run.
 *
 * A trainer attaches its replica to the daemon of its node. In each round it publishes its weights
 * and mixes the weights that it received from other replicas into its own:
 *
 *   lockstep   weightmesh_exchange   after each optimizer step: publish, wait, mix
 *   overlap    weightmesh_step       after each optimizer step: mix the last round, publish, return
 *   async      weightmesh_step       as overlap, but the received weights may be up to
 *                                    staleness_rounds_max rounds older: for nodes of different
 *                                    speed
 *
 * Weights are fp32, in any number of tensors. Each tensor is contiguous and row-major. Every call
 * takes the tensor pointers anew, and the library does not keep them after the call.
 *
 * Failures of the mesh do not stop the trainer. A segment that did not arrive keeps its own value.
 * Without a daemon the trainer trains on alone.
 *
 * Waits: a time limit that is left 0 follows progress. The wait goes on while data arrives, however
 * large the model and slow the link are. A time limit that the trainer gives is a hard limit.
 *
 * Tied weights: tensors that share all of their memory (often an embedding and an output layer) are
 * one parameter with several names. It is published and mixed once. All replicas must tie the same
 * tensors, in every call. Tensors that share only a part of their memory are WEIGHTMESH_INVALID.
 *
 * Threads: only one thread at a time may use a handle. A second thread gets WEIGHTMESH_INVALID at
 * once, except in weightmesh_detach, which any thread may call. Different handles are independent.
 *
 * Handles: a handle is never given out twice. The library therefore recognizes a handle that was
 * detached, and any other pointer, and returns WEIGHTMESH_INVALID. A forked child cannot use the
 * handles of its parent (WEIGHTMESH_INVALID). It may detach them, which the mesh does not notice,
 * and attach a replica of its own.
 *
 * Alone: when a call returns WEIGHTMESH_ALONE, the weights are unchanged. Train on and keep
 * calling: such a call costs next to nothing. What happens next depends on the cause:
 *   - The daemon died, or has drained for an upgrade. weightmesh_exchange, _step and _mix look for
 *     it once a second. When the daemon is back, the call joins the run again, which takes up to
 *     rejoin_timeout_ms. The weights of the other replicas then replace those that were trained
 *     alone, and weightmesh_round.rejoined is 1.
 *   - The daemon hangs and takes no commands. The next call may succeed.
 *   - Any other cause. The handle stays alone. To take part again, detach it and call
 *     weightmesh_join, for example once a minute: without a daemon weightmesh_join returns
 *     WEIGHTMESH_ALONE at once. If no replica of the run is left, weightmesh_join returns
 *     WEIGHTMESH_START_TIMEOUT. All replicas can then found the run again with weightmesh_attach;
 *     with allow_different_init each starts from its own weights. While any replica of the run
 *     lives, weightmesh_attach returns WEIGHTMESH_REFUSED. weightmesh_enter does what fits.
 *
 * Steps: with options.counts_steps the trainer tells its step (weightmesh_set_step), and the mesh
 * never loses trained weights. Use it with weightmesh_enter.
 *   - The most trained weights win: at the start, at a join, and when two runs of one name meet.
 *     The others get them as in a join (weightmesh_round.rejoined). To go back, use a new run_id.
 *   - A replica that is alone, for whatever cause, looks for its daemon. If the run is gone, it
 *     founds it again from its own weights. If two or more others have trained on, it takes theirs.
 *   - A replica whose weights become NaN or infinite, or jump over 100 times as far as the replicas
 *     usually are apart, takes those of the others, and nobody mixes its own.
 *
 * Struct sizes: structs begin with struct_size. The caller sets it to sizeof the struct;
 * WEIGHTMESH_INIT does this. New fields are only added at the end, so the trainer and the library
 * may come from different releases. If the trainer's struct is shorter, the missing arguments have
 * their defaults. If it is longer, the fields that the library does not know are 0 in a result and
 * must be 0 in an argument. weightmesh_tensor never grows; it has reserved fields instead.
 */
#ifndef WEIGHTMESH_WEIGHTMESH_H_
#define WEIGHTMESH_WEIGHTMESH_H_

#include <stddef.h>
#include <stdint.h>

#include "constants.h"

#ifdef __cplusplus
extern "C" {
#endif

#define WEIGHTMESH_API __attribute__((visibility("default")))

/* Length of the arrays that count outcomes. Leaves room for outcomes of later releases. */
#define WEIGHTMESH_OUTCOMES_MAX 16

/* The largest blob that weightmesh_set_blob takes. */
#define WEIGHTMESH_BLOB_BYTES_MAX 65536

/* The number of marks in weightmesh_set_step. */
#define WEIGHTMESH_MARKS 6

/* Describes one tensor of the model. The same on all replicas of the run. */
typedef struct weightmesh_tensor {
  const char* name;      /* not empty, unique in the model */
  const uint64_t* shape; /* row-major extents; may be NULL if rank is 0 */
  size_t rank;           /* 0: a scalar */
  uint32_t format;       /* of the values: 0 or WEIGHTMESH_FP32 */
  uint32_t kind;         /* weightmesh_kind [WEIGHTMESH_WEIGHT] */
  uint64_t reserved[4];  /* 0 */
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
} weightmesh_weights;

/* Options of an attach. 0 or NULL selects the default, which is given in brackets. */
typedef struct weightmesh_options {
  size_t struct_size;
  const char* socket_path;  /* of the daemon [$WEIGHTMESH_SOCKET, or /run/weightmesh/attach.sock] */
  const char* run_id;       /* names the training job; required */
  const char* replica_name; /* unique in the run [<hostname>/<LOCAL_RANK or 0>] */

  /* These must be the same on all replicas of the run: */
  uint64_t seed;         /* of the schedule */
  uint32_t schedule;     /* weightmesh_schedule [WEIGHTMESH_HASH_CYCLE] */
  uint32_t mode;         /* weightmesh_mode [WEIGHTMESH_LOCKSTEP] */
  uint32_t wire;         /* weightmesh_format [WEIGHTMESH_FP32] */
  uint32_t replicas_min; /* replicas to wait for before the first round [1] */
  double alpha;          /* mixing weight, in (0, 1] [0.5] */
  /* Longest wait of a round. [A round ends when no data has moved for about 5 s, or when only
   * sources are left that need over three times as long as the others. Such a replica fits a run
   * with 5000.] */
  uint64_t round_deadline_ms;
  /* Number of equal slices of the flattened model, which holds tied weights once. Give
   * WEIGHTMESH_SEGMENTS_AUTO. [18, or the number of parameters if that is smaller] */
  uint64_t segments;
  const uint64_t* segment_bounds; /* for slices that are not equal: segments + 1 ascending parameter
                                     indices, from 0 to the number of parameters [NULL] */
  uint64_t start_round; /* the first round is start_round + 1; set it to resume a run [0] */
  /* 1: the initial weights of the replicas may differ. 2: they may differ, and the trainers make
   * them equal after the start, before they train: see weightmesh_joined.founder.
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

  /* The same on all replicas of the run. 1: see "Steps" above. All later fields need it. With
   * allow_different_init = 1, founders keep their weights unless others have a higher step; 2 is
   * not allowed. [0] */
  uint32_t counts_steps;
  /* The same on all replicas. 1: the run is a *transfer*. It only copies other data than a model,
   * by WEIGHTMESH_COPY_FIRST, so it starts without a pause and is forgotten soon. [0] */
  uint32_t is_transfer;
  uint64_t start_step; /* of the initial weights; may differ between replicas [0] */
  /* The same on all replicas of a transfer: weightmesh_totals.id of a replica in another run. Until
   * the transfer starts, that replica finds `seed` in weightmesh_totals.invitation. [0: nobody] */
  uint64_t guest;
  /* The same on all replicas: what else the trainers must agree on, as text of at most 255 bytes. A
   * refusal shows both texts. [""] */
  const char* settings;
  /* For weightmesh_join by a trainer that does not rejoin on its handle: the fields of the same
   * names in that handle's weightmesh_totals. Then the call does what a rejoin does. [0] */
  uint64_t lineage;
  uint64_t shared_step;
  /* Called before a join or a rejoin pulls the weights, while no other replica waits for this one:
   * the time to fetch large state by a transfer. `blob` is as in weightmesh_joined. If it returns
   * another value than 0, the join begins again. It must not use the handle. May be NULL. */
  int (*prepare_join)(const void* blob, size_t blob_bytes, void* progress_context);
} weightmesh_options;

/* The result of weightmesh_exchange, _step, _publish or _mix. */
typedef struct weightmesh_round {
  size_t struct_size;
  uint64_t round;     /* the round that was mixed; 0: none */
  uint32_t segments;  /* number of pulls in that round; 0 if the run has no other replica */
  uint32_t published; /* 1: this call published a snapshot; 0: it skipped that, or only mixed */
  uint32_t pulls[WEIGHTMESH_OUTCOMES_MAX]; /* number by outcome; the sum is `segments` */
  double difference_squared;               /* estimated sum of (peer - own)² over what was mixed */
  double wait_seconds;                     /* spent waiting for a slot and for pulls */
  uint32_t rejoined; /* 1: the replica joined the run again, and the newest weights of the others
                        have replaced its own; with WEIGHTMESH_ALONE: the daemon then died again
                        before the first round */
  uint32_t reserved; /* 0 */
  const void* blob;  /* with rejoined: the blob of another replica, as in weightmesh_joined, valid
                        until the next call; NULL: there is none */
  size_t blob_bytes;
  /* 1: weightmesh_step has neither mixed nor published, because the pulls of the last round are
   * still on their way. */
  uint64_t in_flight;
  /* Not NULL: little has arrived for 10 s or more, or weights were unusable, and this is the cause
   * with its cure. Show it to the user. It comes once for each new cause, and is valid until the
   * next call. */
  const char* warning;
  /* Not NULL: for each of the model's `mixed_count` segments, 1 if something was mixed into it.
   * Valid until the next call. */
  const uint8_t* mixed;
  uint64_t mixed_count;
  /* With counts_steps: 1 if the others' values have replaced some that were not finite or had
   * jumped. The optimizer's state is probably unusable, too. */
  uint64_t healed;
} weightmesh_round;

/* Totals since the attach. */
typedef struct weightmesh_totals {
  size_t struct_size;
  uint64_t rounds_published;
  uint64_t rounds_mixed;
  uint64_t publishes_skipped;
  uint64_t pulls[WEIGHTMESH_OUTCOMES_MAX];
  uint64_t replicas;   /* number in the run, this one included; 0 when alone */
  uint64_t last_round; /* newest round that this replica published */

  /* The rest needs options.counts_steps. */
  uint64_t step; /* of the weights: the trainer's last, or that of the weights that replaced them */
  /* The highest step among the snapshots of the last mixed round, if any arrived; otherwise 0. */
  uint64_t heard_step;
  uint64_t marks[WEIGHTMESH_MARKS]; /* the largest so far; a join replaces them by the run's */
  uint64_t id;                      /* see options.guest */
  uint64_t invitation;
  uint64_t lineage; /* see options.lineage */
  uint64_t shared_step;
} weightmesh_totals;

/* Initializes a struct of this header: sets struct_size, and all other fields to zero. */
#ifdef __cplusplus
} /* extern "C" */
template <typename Type>
inline Type weightmesh_init() {
  Type value = Type();
  value.struct_size = sizeof value;
  return value;
}
#define WEIGHTMESH_INIT(type) weightmesh_init<type>()
extern "C" {
#else
#define WEIGHTMESH_INIT(type) \
  { .struct_size = sizeof(type) }
#endif

/* An attached replica. The pointer is a number, not an address: do not dereference it. */
typedef struct weightmesh_handle weightmesh_handle;

/* Attaches a replica. Blocks until the run starts, at most start_timeout_ms. `tensors` describes
 * the weights->count tensors of the model; `weights` holds their initial values.
 *
 * The call sets `*handle` before it begins to wait, so that another thread can end the wait with
 * weightmesh_detach. Detach the handle in the end, whatever the status is. `*handle` is NULL if
 * there is no memory, or if the process already has 1024 handles (WEIGHTMESH_RESOURCES);
 * weightmesh_message(NULL) gives the reason.
 *
 * WEIGHTMESH_OK: the run has started. WEIGHTMESH_ALONE: no daemon answers at socket_path, and every
 * later call returns WEIGHTMESH_ALONE, too. Any other status: the replica was refused.
 * weightmesh_message(*handle) then gives the reason, and only weightmesh_message and
 * weightmesh_detach accept the handle. */
WEIGHTMESH_API weightmesh_status weightmesh_attach(const weightmesh_options* options,
                                                   const weightmesh_tensor* tensors,
                                                   const weightmesh_weights* weights,
                                                   weightmesh_handle** handle);

/* The result of weightmesh_join and weightmesh_enter. */
typedef struct weightmesh_joined {
  size_t struct_size;
  uint64_t round;    /* first round of this replica, which its next publish begins */
  uint64_t replicas; /* number in the run, this one included */
  const void* blob;  /* bytes that another trainer passed to weightmesh_set_blob, valid as long as
                        the  handle; NULL: there are none */
  size_t blob_bytes; /* at most WEIGHTMESH_BLOB_BYTES_MAX */
  /* After a start with allow_different_init = 2: the number of this replica among those that
   * started the run, from 1 on. To give all of them the weights of number 1, the others fill their
   * own with NaN, and all call weightmesh_consensus, which replaces NaN by the values of others.
   * Otherwise 0. */
  uint64_t founder;
  /* With counts_steps, after a start: a number that is the same on all founders, and differs from
   * start to start. 0 after a join. There `round` is 0 if the replica has kept its weights. */
  uint64_t start_id;
  /* With counts_steps: rounds that the others still exchange before `round`. Usually 0. */
  uint64_t rounds_before;
} weightmesh_joined;

/* Joins a run that has started: for a trainer that starts late or comes back. Waits until the
 * daemon knows the run, copies the newest weights of the other replicas into `weights`, and returns
 * shortly before the first round of this replica. All of this takes at most start_timeout_ms. The
 * weights come as they travel: with bf16 or int8 on the wire they are rounded.
 *
 * replica_name must not belong to a live replica. If a replica of this name has died, this one
 * succeeds it. The options that are the same on all replicas must be those of the run. `joined` may
 * be NULL. Everything else is as in weightmesh_attach.
 *
 * WEIGHTMESH_START_TIMEOUT: there was no run to join, or some weights did not arrive in time. If
 * the status is not WEIGHTMESH_OK, `weights` are unchanged. Only after WEIGHTMESH_ALONE and
 * WEIGHTMESH_INTERRUPTED may all of them have been replaced by those of the others. */
WEIGHTMESH_API weightmesh_status weightmesh_join(const weightmesh_options* options,
                                                 const weightmesh_tensor* tensors,
                                                 const weightmesh_weights* weights,
                                                 weightmesh_joined* joined,
                                                 weightmesh_handle** handle);

/* Attaches to a run that has not started, as weightmesh_attach, and joins one that has, as
 * weightmesh_join. A trainer can make this one call whenever it starts, also after a crash. After
 * an attach `joined->round` is 0. */
WEIGHTMESH_API weightmesh_status weightmesh_enter(const weightmesh_options* options,
                                                  const weightmesh_tensor* tensors,
                                                  const weightmesh_weights* weights,
                                                  weightmesh_joined* joined,
                                                  weightmesh_handle** handle);

/* One round in lockstep: publishes `weights`, waits until every pull of the round has an outcome,
 * at most a given round_deadline_ms, and mixes in place. `result` may be NULL. */
WEIGHTMESH_API weightmesh_status weightmesh_exchange(weightmesh_handle* handle,
                                                     const weightmesh_weights* weights,
                                                     weightmesh_round* result);

/* One round in overlap or async: mixes the segments that the last step pulled, publishes the mixed
 * weights, starts the pulls of this round, and returns. If the link needs longer than a step, the
 * round goes on, and a later step mixes it (weightmesh_round.in_flight). After the last step of a
 * training call weightmesh_mix, which ends the round and mixes what has arrived. */
WEIGHTMESH_API weightmesh_status weightmesh_step(weightmesh_handle* handle,
                                                 const weightmesh_weights* weights,
                                                 weightmesh_round* result);

/* The two halves of a round. weightmesh_publish publishes `weights` and starts the pulls.
 * weightmesh_mix waits for the pulls and mixes them. They alternate: any other order is
 * WEIGHTMESH_INVALID. */
WEIGHTMESH_API weightmesh_status weightmesh_publish(weightmesh_handle* handle,
                                                    const weightmesh_weights* weights,
                                                    weightmesh_round* result);
WEIGHTMESH_API weightmesh_status weightmesh_mix(weightmesh_handle* handle,
                                                const weightmesh_weights* weights,
                                                weightmesh_round* result);

/* With options.counts_steps, before each round and each consensus: the optimizer steps that have
 * led to the weights, at most 2^61. `marks` is NULL, or WEIGHTMESH_MARKS numbers that travel with
 * the weights. Every replica learns the largest that any has given, see weightmesh_totals.marks. */
WEIGHTMESH_API weightmesh_status weightmesh_set_step(weightmesh_handle* handle, uint64_t step,
                                                     const uint64_t* marks);

/* Stores bytes for replicas that join later, which find them in weightmesh_joined.blob. Use it for
 * what a trainer needs besides the weights: step, learning rate, position in the data. Each trainer
 * may store its own; a joining replica gets one that is about as new as its weights. The call
 * writes to a socket, so one call in each round is cheap enough. At most WEIGHTMESH_BLOB_BYTES_MAX
 * bytes; 0 bytes remove the blob. */
WEIGHTMESH_API weightmesh_status weightmesh_set_blob(weightmesh_handle* handle, const void* blob,
                                                     size_t bytes);

/* Fetches the blob that another replica of the run has stored now. The blob of a join is from
 * before the wait for the first round, so use this call to learn what happened meanwhile. `*blob`
 * is valid until the next weightmesh_fetch_blob or the detach. It is NULL and `*bytes` is 0 if no
 * replica gave one, or if the call fails. The daemon asks up to three others, and waits a second
 * for each that is silent. So do not call it in every round. */
WEIGHTMESH_API weightmesh_status weightmesh_fetch_blob(weightmesh_handle* handle, const void** blob,
                                                       size_t* bytes);

/* The result of weightmesh_consensus. */
typedef struct weightmesh_agreement {
  size_t struct_size;
  uint64_t rounds;           /* number of rounds that the call exchanged */
  uint64_t last_round;       /* the last of them, the same on all replicas; 0: none */
  uint64_t replicas;         /* number in the run, this one included */
  double consensus_distance; /* (1/n)·sum |x_i - mean|², estimated during these rounds; the distance
                                is now at most this */
  uint32_t rejoined; /* 1: values of the other replicas have replaced some of `weights`, which held
                        NaN or infinity, or were old as in weightmesh_round.rejoined */
  uint32_t reserved; /* 0 */
  uint64_t healed;   /* as in weightmesh_round; then `rejoined` is 1, too */
  uint64_t joined;   /* 1: the replica has joined the run again, as in weightmesh_round.rejoined */
} weightmesh_agreement;

/* Exchanges rounds without training until all replicas agree, in any mode. They agree when the
 * consensus distance, (1/n)·sum |x_i - mean|² over all parameters, is at most `epsilon` (finite,
 * not negative; differences below 1e-19 count as 0). The weights of any replica are then the model,
 * ready to be saved. Training may go on afterwards.
 *
 * All replicas must call this function, each when it gets there. The others exchange rounds until
 * the last one has called. All stop after the same round. Replicas may join and leave meanwhile.
 *
 * If all n replicas call it after the same round, and at most round_deadline_ms apart, they reach
 * the exact mean in ceil(log2 n) rounds, and one more round checks it. Otherwise, and always in
 * async, each round about halves the distance. So it is, too, while a replica is missing from a
 * run whose schedule is not WEIGHTMESH_HASH_CYCLE.
 *
 * After WEIGHTMESH_OK every segment was compared, and all weights are finite. The call replaces NaN
 * and infinity by the values of other replicas. If no replica has finite values, all get
 * WEIGHTMESH_NO_CONSENSUS.
 *
 * In overlap and async the call first mixes the pulls of the last step. Rounding limits how close
 * the replicas can get: with bf16 on the wire, to one step of bf16. With int8 they agree when no
 * weight differs by more than about 1/126 of its range; the consensus distance does not count what
 * is less.
 *
 * WEIGHTMESH_NO_CONSENSUS: not all replicas agreed within `timeout_ms`; `weights` hold the result
 * of the rounds so far. With 0 the call goes on while the replicas come closer. It gives up 60 s
 * after the last data, or after 16 whole rounds that brought them no closer and 60 s.
 * WEIGHTMESH_ALONE and _DRAINED are as in weightmesh_exchange. `result` may be NULL. */
WEIGHTMESH_API weightmesh_status weightmesh_consensus(weightmesh_handle* handle,
                                                      const weightmesh_weights* weights,
                                                      double epsilon, uint64_t timeout_ms,
                                                      weightmesh_agreement* result);

/* Shows `value` as `name` in the statistics of the daemon. At most 16 names, each of at most 31
 * bytes of printable ASCII. */
WEIGHTMESH_API weightmesh_status weightmesh_report(weightmesh_handle* handle, const char* name,
                                                   double value);

/* Fills `totals`. */
WEIGHTMESH_API weightmesh_status weightmesh_stats(weightmesh_handle* handle,
                                                  weightmesh_totals* totals);

/* Leaves the run in order: waits until no other replica needs the snapshots of this one, at most
 * round_deadline_ms. Later calls on the handle return WEIGHTMESH_ALONE. */
WEIGHTMESH_API weightmesh_status weightmesh_leave(weightmesh_handle* handle);

/* Ends the handle and frees its memory. If weightmesh_leave was not called before, the mesh treats
 * the replica as dead. NULL is ignored. A handle that is already detached, or any other pointer, is
 * WEIGHTMESH_INVALID.
 *
 * Any thread may call this function. If another thread is in a call on the handle, that call stops
 * waiting and returns WEIGHTMESH_INVALID, and weightmesh_detach returns after it. From then on the
 * library does not touch weights or options. Within options.progress, weightmesh_detach returns at
 * once, and the waiting call returns WEIGHTMESH_INVALID after `progress` has returned. */
WEIGHTMESH_API weightmesh_status weightmesh_detach(weightmesh_handle* handle);

/* A message for people about the last call on the handle that did not return WEIGHTMESH_OK: the
 * problem and its remedy. If a handle was refused to this thread, the reason for that. `handle` may
 * be NULL or detached. The result is never NULL; it is valid until this thread calls
 * weightmesh_message again. */
WEIGHTMESH_API const char* weightmesh_message(const weightmesh_handle* handle);

/* "OK", "ALONE", …, or "UNKNOWN" if `status` is none of the enum. Static storage. */
WEIGHTMESH_API const char* weightmesh_status_name(weightmesh_status status);

/* The release of the library, as "MAJOR.MINOR.PATCH". Static storage. */
WEIGHTMESH_API const char* weightmesh_version(void);

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_WEIGHTMESH_H_ */
