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
 * Streaming: with options.fragments, round r carries only fragment r mod fragments. Call
 * weightmesh_step after every few optimizer steps: it waits for the fragment in flight, applies it,
 * and publishes the next. So the link works while the trainer computes. weightmesh_set_streaming
 * adds an outer step. With fragments or a modulo wire the library keeps an outer buffer, 4 bytes a
 * parameter in host memory. Weights that become NaN or jump go back to it.
 *
 * course.h has calls that decide by themselves when a round is due, and which outer step holds.
 * steering.h lets an operator ask for a checkpoint or a stop.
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

#include "arguments.h"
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
  /* Not NULL: a trouble with its cause and its cure. Examples: little has arrived for 10 s or more,
   * weights were unusable, or the replicas train on the same batches. Show it to the user. It comes
   * once for each new cause, and is valid until the next call. */
  const char* warning;
  /* Not NULL: for each of the model's `mixed_count` segments, 1 if something was mixed into it.
   * Valid until the next call. */
  const uint8_t* mixed;
  uint64_t mixed_count;
  /* With counts_steps: 1 if the others' values have replaced some that were not finite or had
   * jumped. The optimizer's state is probably unusable, too. */
  uint64_t healed;
  /* With a modulo wire: the share of the arrived weights that were out of reach, and not mixed. */
  double out_of_reach;
  /* With fragments: for how long data of the mixed round was on its way. */
  double transfer_seconds;
  /* Not NULL: this replica or one of its sources is on a slow link, and takes part in fewer
   * exchanges. For each segment as in `mixed`, 1 if that holds for it. An outer step of the
   * trainer's own should leave those out. */
  const uint8_t* uneven;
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

  /* These need options.counts_steps. */
  uint64_t step; /* of the weights: the trainer's last, or that of the weights that replaced them */
  /* The highest step among the snapshots of the last mixed round, if any arrived; otherwise 0. */
  uint64_t heard_step;
  uint64_t marks[WEIGHTMESH_MARKS]; /* the largest so far; a join replaces them by the run's */
  uint64_t id;                      /* see weightmesh_transfer.guest */
  uint64_t invitation;
  uint64_t lineage; /* see options.lineage */
  uint64_t shared_step;

  uint64_t is_awaited; /* 1: weightmesh_serve has something to do; needs no counts_steps */

  /* 1: the weights are not those of the run. The replica is alone, or in the smaller part of a run
   * that was cut in two, or it has missed what others have trained. shared_step stands still. */
  uint64_t is_apart;
  uint64_t shared_replicas; /* see options.lineage */

  /* With a global model. The counts begin anew when the replica joins again. */
  uint64_t local_steps;      /* from one update of a weight to its next, in the recent mean */
  uint64_t bits;             /* of a weight in an update */
  uint64_t owned_parameters; /* for which this replica takes the outer step */
  uint64_t updates;          /* of single segments, that have entered the model */
  uint64_t late_updates;     /* those of them that have missed an exchange */
  uint64_t repairs;          /* segments that this replica had to copy */
  uint64_t bytes_sent;       /* of messages, without the headers of the transport */
  uint64_t bytes_received;
  uint64_t is_from_scratch; /* 1: the matrices have moved too far for fine-tuning */
  uint64_t dropped_updates; /* that the model is without: too late, undone by a reset, or lost */
  uint64_t regime;          /* of the run: a weightmesh_regime */
  /* The last steps, whose training the model would lack without this replica. */
  uint64_t unsynced_steps;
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
  /* With counts_steps, after a start: a number that is the same on all founders, and differs from
   * start to start. 0 after a join. There `round` is 0 if the replica has kept its weights. */
  uint64_t start_id;
  /* With counts_steps: rounds that the others still exchange before `round`. Usually 0. */
  uint64_t rounds_before;
} weightmesh_joined;

/* Joins a run that has started: for a trainer that starts late or comes back. Waits until the
 * daemon knows the run, copies the newest weights of the other replicas into `weights`, and returns
 * shortly before the first round of this replica. All of this takes at most start_timeout_ms.
 *
 * The weights are exact with every wire. Except in fp32 without fragments, the other trainers send
 * them in their next calls. If none makes a call for about 15 s, a join in bf16 or int8 without
 * fragments takes the rounded weights, and its first round has a warning.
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

/* One round in overlap or async, or with fragments: mixes the segments that the last step pulled,
 * publishes the mixed weights, starts the pulls of this round, and returns. If the link needs
 * longer than a step, the round goes on, and a later step mixes it (weightmesh_round.in_flight);
 * with fragments the call waits instead. After the last step of a training call weightmesh_mix,
 * which ends the round and mixes what has arrived. */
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

/* With options.fragments: sets the outer step and the peers of the next rounds. */
WEIGHTMESH_API weightmesh_status weightmesh_set_streaming(weightmesh_handle* handle,
                                                          const weightmesh_streaming* streaming);

/* Call it after the trainer has replaced `weights`, as from a checkpoint. The outer buffer becomes
 * `weights`, and the round in flight will not change them. Does nothing without an outer buffer.
 * With a global model this concerns only the tensors that have moved further than in an update. If
 * most replicas have replaced one, its outer momentum ends, and older updates of it are dropped. */
WEIGHTMESH_API weightmesh_status weightmesh_reset_outer(weightmesh_handle* handle,
                                                        const weightmesh_weights* weights);

/* Begins to send a part of `weights`, or state, to a replica that waits to join. Every publish
 * does that, too. A trainer that publishes rarely may call this between its rounds, when
 * weightmesh_totals.is_awaited is 1. It does not wait. */
WEIGHTMESH_API weightmesh_status weightmesh_serve(weightmesh_handle* handle,
                                                  const weightmesh_weights* weights);

/* With options.counts_steps, before each round and each consensus: the optimizer steps that have
 * led to the weights, at most 2^61. `marks` is NULL, or WEIGHTMESH_MARKS numbers that travel with
 * the weights. Every replica learns the largest that any has given, see weightmesh_totals.marks. */
WEIGHTMESH_API weightmesh_status weightmesh_set_step(weightmesh_handle* handle, uint64_t step,
                                                     const uint64_t* marks);

/* The step at which the trainer's present loop ends, and at which it may call weightmesh_consensus;
 * 0: unknown. It tells others whether to wait for this replica. A course calls this by itself. */
WEIGHTMESH_API weightmesh_status weightmesh_set_stop(weightmesh_handle* handle, uint64_t stop);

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
  uint64_t replicas;         /* number that have agreed, or else in the run; this one included */
  double consensus_distance; /* (1/n)·sum |x_i - mean|², estimated during these rounds; the distance
                                is now at most this */
  uint32_t rejoined; /* 1: values of the other replicas have replaced some of `weights`, which held
                        NaN or infinity, or were old as in weightmesh_round.rejoined */
  uint32_t reserved; /* 0 */
  uint64_t healed;   /* as in weightmesh_round; then `rejoined` is 1, too */
  uint64_t joined;   /* 1: the replica has joined the run again, as in weightmesh_round.rejoined */
  /* With WEIGHTMESH_NO_CONSENSUS: 1 if `replicas` have agreed, but are apart from the run. */
  uint64_t is_partial;

  const char* warning; /* not NULL: show it to the user. Valid until the next call on the handle */
  uint64_t is_half;    /* 1: only half of the run has this model, and the rest may have another */
  /* The rest needs options.counts_steps. A course follows it by itself. */
  uint64_t step;         /* go on from this step, which may be earlier than the trainer's */
  uint64_t is_unchanged; /* 1: this is the result of the last call; the others have not called */
  /* 1: the trainer is at its stop, and the others have called at an earlier step. Call again: if
   * they train on, that waits for them at the stop. */
  uint64_t is_early;
  /* With WEIGHTMESH_NO_CONSENSUS: 1 if replicas with more training have left, and took it along. */
  uint64_t lacks_training;
} weightmesh_agreement;

/* Exchanges rounds without training until all replicas agree, in any mode. They agree when the
 * consensus distance, (1/n)·sum |x_i - mean|² over all parameters, is at most `epsilon` (finite,
 * not negative; differences below 1e-19 count as 0). The weights of any replica are then the model,
 * ready to be saved. Training may go on afterwards.
 *
 * Call it on all replicas, each when it gets there. The callers wait a minute or `timeout_ms` for
 * the others, and then those who are there average. Half of the run waits only 10 s for a replica
 * that has just joined, or has passed its step and is not about to reach its stop. Replicas that
 * still train do not read one that waits. The result has the highest step that half of the callers
 * have reached. A caller that is 16 steps and two exchanges of the model behind adds nothing to it.
 *
 * WEIGHTMESH_OK means that at least half of the run has this model. With `timeout_ms`, a run that
 * does not count steps needs all replicas.
 *
 * The n replicas get their exact mean, equal bit for bit, by a tree of about 2 ceil(log2 n) rounds.
 * Each sends about two models. round_deadline_ms does not limit these rounds. If a replica dies
 * meanwhile, the rest begin again. If one has unusable weights, they
 * gossip instead, and each round about halves the distance.
 *
 * After WEIGHTMESH_OK every segment was compared, and all weights are finite. The call replaces NaN
 * and infinity by the values of other replicas. If no replica has finite values, all get
 * WEIGHTMESH_NO_CONSENSUS.
 *
 * The call first mixes a round that is in flight. The result is exact with every wire: except in
 * fp32 without fragments, the rounds only wait until all have called. The replicas then average in
 * fp32, a part of the model at a time. `rounds` does not count that.
 *
 * WEIGHTMESH_NO_CONSENSUS: too few replicas agreed in time, or the others have had this consensus;
 * `weights` hold the result of the rounds so far. With 0 the call goes on while the replicas come
 * closer. It gives up 60 s after the last data, or after 16 whole rounds that brought them no
 * closer and 60 s. WEIGHTMESH_ALONE and _DRAINED are as in weightmesh_exchange. `result` may be
 * NULL. */
WEIGHTMESH_API weightmesh_status weightmesh_consensus(weightmesh_handle* handle,
                                                      const weightmesh_weights* weights,
                                                      double epsilon, uint64_t timeout_ms,
                                                      weightmesh_agreement* result);

/* Shows `value` as `name` in the statistics of the daemon, and enters it into the run's mean. At
 * most 16 names, each of at most 63 bytes of printable UTF-8. For any other name the result is
 * WEIGHTMESH_INVALID, and the training can go on. */
WEIGHTMESH_API weightmesh_status weightmesh_report(weightmesh_handle* handle, const char* name,
                                                   double value);

/* Gives the mean of what the run's live replicas have last reported as `name`, and how many they
 * are. It does not wait: the values are as the daemon has heard them, which takes seconds or, in a
 * large mesh, minutes. One NaN among them makes the mean NaN. If no value is known, as after a
 * failure, `*replicas` is 0 and `*mean` is NaN. */
WEIGHTMESH_API weightmesh_status weightmesh_reported(weightmesh_handle* handle, const char* name,
                                                     double* mean, uint32_t* replicas);

/* Gives a 32-bit seed for the order of the data, as Mesh.seed in Python. It follows from the
 * run_id, the replica_name and the step at the entry. So it differs between replicas and after a
 * resume. It succeeds on a replica that is alone, too. */
WEIGHTMESH_API weightmesh_status weightmesh_data_seed(weightmesh_handle* handle, uint64_t* seed);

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
