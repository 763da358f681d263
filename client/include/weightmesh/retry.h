/* retry.h: the policy for trying again after a replica has failed to start, join or rejoin its
 * training run. The library follows it by itself. A trainer calls weightmesh_next_try only for the
 * attempts that it must make itself, such as a join of several shards that must succeed together.
 *
 * The replicas that start a run are its *founders*, and a *joiner* comes later. Each talks to the
 * *daemon* on its machine, and is *alone* without one. A *blob* is a little data that trainers
 * store for joiners. */
#ifndef WEIGHTMESH_RETRY_H_
#define WEIGHTMESH_RETRY_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

/* NOLINTBEGIN(modernize-use-using): this is C. */

/* Why a try has failed. */
typedef enum weightmesh_setback {
  WEIGHTMESH_NO_DAEMON = 1, /* no daemon answers, and the run cannot begin without this replica */
  WEIGHTMESH_RUN_NOT_READY = 2, /* the daemon or the run will come, or the run changed meanwhile */
  WEIGHTMESH_STALE_NEWS = 3,    /* the daemons may not know yet that a replica or a run is gone */
  WEIGHTMESH_STILL_ALONE = 4,   /* a replica that trains alone could not return */
  WEIGHTMESH_FOUNDER_LOST = 5,  /* a founder has left while the founders copied their state */
  WEIGHTMESH_SHARDS_APART = 6,  /* the shards of a replica have joined at different steps */
  WEIGHTMESH_NO_BLOB = 7,       /* no trainer of the run has stored a blob, and none may ever */
  WEIGHTMESH_NO_DONOR = 8,      /* no replica has sent the weights or state that a joiner needs */
  WEIGHTMESH_NO_EXACT_WEIGHTS = 9 /* the same, but the joiner could go on with quantized weights */
} weightmesh_setback;

typedef struct weightmesh_retry {
  size_t struct_size;
  uint64_t again;       /* 1: try again; 0: give up */
  uint64_t pause_ms;    /* before that try */
  uint64_t patience_ms; /* how long that try waits for others; 0: as long as the first */
} weightmesh_retry;

/* NOLINTEND(modernize-use-using) */

/* Decides about the next try after `failures` in a row, which may be 0. `elapsed_ms` have passed
 * since the first try began, and the last one took `last_try_ms`. The result depends on nothing
 * else. WEIGHTMESH_INVALID: `reason` is no weightmesh_setback, or `retry` is NULL or has no size.
 */
WEIGHTMESH_API weightmesh_status weightmesh_next_try(uint32_t reason, uint64_t failures,
                                                     uint64_t elapsed_ms, uint64_t last_try_ms,
                                                     weightmesh_retry* retry);

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_RETRY_H_ */
