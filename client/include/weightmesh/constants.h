/* constants.h: the status codes and the values of options in weightmesh.h, which includes this
 * file.
 *
 * A trainer process is one *replica* of a training *run*, and *attaches* to the *daemon* on its
 * machine. The replicas that start the run are its *founders*. In a sync *round*, a replica
 * *publishes* a snapshot of its weights, its daemon *pulls* each *segment* (slice) of the model
 * from a peer, and the replica *mixes* (averages) those into its weights. The *wire* is the number
 * format in which they travel. */
#ifndef WEIGHTMESH_CONSTANTS_H_
#define WEIGHTMESH_CONSTANTS_H_

#include <stdint.h>

/* NOLINTBEGIN(modernize-use-using): this is C. */

/* The result of a call. */
typedef enum weightmesh_status {
  WEIGHTMESH_OK = 0,
  /* There is no daemon. Nothing was exchanged, the weights are unchanged, training can go on. */
  WEIGHTMESH_ALONE = 1,
  /* The arguments or the order of calls are wrong. The call did nothing. */
  WEIGHTMESH_INVALID = 2,
  /* The daemon refused the attach. weightmesh_message gives the reason and the remedy. */
  WEIGHTMESH_REFUSED = 3,
  /* The run did not start within start_timeout_ms, because founders were missing. */
  WEIGHTMESH_START_TIMEOUT = 4,
  /* The operating system refused memory or descriptors. */
  WEIGHTMESH_RESOURCES = 5,
  /* The daemon is draining, because it or its machine stops. This replica has mixed its last round
   * and left the run. Save the model now. Later calls return WEIGHTMESH_ALONE until the daemon is
   * back. */
  WEIGHTMESH_DRAINED = 6,
  /* weightmesh_consensus: the replicas did not all agree in time. */
  WEIGHTMESH_NO_CONSENSUS = 7,
  /* options.progress ended the wait. An attach or join has failed. In a round, the segments that
   * had not arrived count as LATE, and later calls work as usual. */
  WEIGHTMESH_INTERRUPTED = 8,
  /* WEIGHTMESH_CUDA: the GPU or its driver has failed, often because of an earlier kernel of the
   * trainer. `weights` may hold a part of a result. The replica has left the run; later calls
   * return WEIGHTMESH_ALONE. */
  WEIGHTMESH_GPU_FAILED = 9
} weightmesh_status;

/* How a round relates to the training. */
typedef enum weightmesh_mode {
  WEIGHTMESH_LOCKSTEP = 1, /* the trainer waits for each round */
  WEIGHTMESH_OVERLAP = 2,  /* the pulls run while the trainer computes */
  WEIGHTMESH_ASYNC = 3     /* the same, and a slower peer's older snapshot will do */
} weightmesh_mode;

/* How a run syncs its model. */
typedef enum weightmesh_engine {
  WEIGHTMESH_GOSSIP = 1,      /* each round carries the whole model, in fp32, bf16 or int8 */
  WEIGHTMESH_FRAGMENTS = 2,   /* each round carries a fragment, or only the weights' low bits */
  WEIGHTMESH_GLOBAL_MODEL = 3 /* updates go to one shared model: local_steps="auto" */
} weightmesh_engine;

/* From which peer each segment is pulled in a round. All replicas compute that by themselves. */
typedef enum weightmesh_schedule {
  WEIGHTMESH_HASH_CYCLE = 1,  /* the replicas form a pseudo-random cycle */
  WEIGHTMESH_DERANGEMENT = 2, /* a pseudo-random permutation in which nobody pulls from itself */
  WEIGHTMESH_EXPONENTIAL = 3  /* the peer at a distance that is a power of two */
} weightmesh_schedule;

/* Number format, in the trainer's memory or on the wire. */
typedef enum weightmesh_format {
  WEIGHTMESH_FP32 = 1,
  WEIGHTMESH_BF16 = 2,
  /* Only on the wire: one byte for each weight, for slow links. Up to 4096 neighbours in a tensor
   * share a range. Rounding changes a weight by at most 1/252 of that range; 0 stays 0. */
  WEIGHTMESH_INT8 = 3,
  /* Only on the wire: the low 8 or 4 bits of each weight, which the reader completes from its own.
   * Their precision follows the distance between the replicas, so they suit fine-tuning, too. */
  WEIGHTMESH_MOD8 = 4,
  WEIGHTMESH_MOD4 = 5
} weightmesh_format;

/* How a tensor is mixed with the tensor of a peer; alpha is options.alpha. */
typedef enum weightmesh_kind {
  /* x += alpha·(peer - own), where `own` is the value that this replica published. Updates since
   * then are kept. */
  WEIGHTMESH_WEIGHT = 1,
  /* x += alpha·(peer - x). The result lies between the two values, so a running variance stays
   * positive. For running statistics, such as those of batch normalization. */
  WEIGHTMESH_STATISTIC = 2
} weightmesh_kind;

/* How a pull ended. An index into weightmesh_round.pulls. */
typedef enum weightmesh_outcome {
  WEIGHTMESH_NONE = 0,         /* no pull was needed */
  WEIGHTMESH_ARRIVED = 1,      /* complete, verified and mixed */
  WEIGHTMESH_LATE = 2,         /* not complete when the round ended */
  WEIGHTMESH_GONE = 3,         /* the peer had already overwritten that snapshot */
  WEIGHTMESH_SKIPPED = 4,      /* the peer published nothing in that round */
  WEIGHTMESH_BUSY = 5,         /* the peer's daemon or this one had reached a limit */
  WEIGHTMESH_DEAD = 6,         /* the peer is dead or does not answer */
  WEIGHTMESH_CORRUPT = 7,      /* a checksum was wrong, and that block was not mixed */
  WEIGHTMESH_PEER_REFUSED = 8, /* the peer's values were unusable, such as NaN */
  WEIGHTMESH_CANCELLED = 9,    /* this replica left, or its daemon stopped */
  WEIGHTMESH_OUTCOME_COUNT = 10
} weightmesh_outcome;

/* Where values are stored. */
typedef enum weightmesh_memory { WEIGHTMESH_HOST = 1, WEIGHTMESH_CUDA = 2 } weightmesh_memory;

/* For weightmesh_options.rejoin_timeout_ms: a replica that loses its daemon stays alone. */
#define WEIGHTMESH_NEVER_REJOIN 0xffffffffu

/* For weightmesh_options.segments: as many as suit the size of the model or fragment, up to 1024.
 */
#define WEIGHTMESH_SEGMENTS_AUTO UINT64_MAX

/* For weightmesh_options.allow_different_init: all founders get the weights of one of them. */
#define WEIGHTMESH_COPY_FIRST 3u

/* NOLINTEND(modernize-use-using) */

#endif /* WEIGHTMESH_CONSTANTS_H_ */
