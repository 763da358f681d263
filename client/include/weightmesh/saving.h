/* saving.h: when a trainer saves, and when it ends. The library writes no file and catches no
 * signal. A trainer describes its situation, and weightmesh_plan_save decides.
 *
 * The plan keeps these rules:
 *   - Every exit saves first, unless the script has just written a checkpoint itself.
 *   - After a signal nothing waits for other replicas, because SIGKILL may follow.
 *   - While the training goes on, no write waits for an earlier one.
 *   - Periodic writes take at most a fifth of the time, unless the user has chosen their interval.
 */
#ifndef WEIGHTMESH_SAVING_H_
#define WEIGHTMESH_SAVING_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

/* NOLINTBEGIN(modernize-use-using): this is C. */

/* Where the trainer stands. The weights are between two complete updates at each of these. */
typedef enum weightmesh_boundary {
  WEIGHTMESH_AFTER_STEP = 0,
  WEIGHTMESH_BETWEEN_STEPS = 1, /* outside the loop's body, which alone may catch Ctrl-C */
  WEIGHTMESH_EPOCH_END = 2,     /* an evaluation may follow, for which signals wait */
  WEIGHTMESH_RUN_END = 3,
  WEIGHTMESH_AFTER_RUN = 4 /* the work at the last epoch's end is done, too */
} weightmesh_boundary;

/* Flags are 0 or 1. Of several ranks, a flag counts if any of them has it. */
typedef struct weightmesh_save_facts {
  size_t struct_size;
  uint64_t boundary; /* a weightmesh_boundary */

  uint64_t signal;         /* the number of one that ends the trainer, such as SIGTERM; 0: none */
  uint64_t has_handler;    /* the script has its own handler for that, which has yet to run */
  uint64_t is_interrupted; /* by Ctrl-C */
  uint64_t is_time_up;     /* all replicas have got a scheduler's early warning */

  uint64_t checkpoint; /* these three are as in weightmesh_requests */
  uint64_t stop;
  uint64_t at_next_save;

  /* For a script that resumes only from the checkpoints that it writes itself. */
  uint64_t script_saves;     /* it is such a script, and the rank that writes them is present */
  uint64_t script_has_saved; /* in the last step */
  uint64_t may_restart;      /* all lost machines are back, and wait for a restart */

  uint64_t is_periodic;  /* the trainer keeps a checkpoint up to date */
  uint64_t has_interval; /* the user has chosen `interval_ms`; otherwise it is a default */
  uint64_t interval_ms;
  uint64_t is_outdated; /* a resume from that checkpoint would miss more than steps */
  uint64_t is_writing;  /* in the background */
  uint64_t has_failed;  /* the last write */
  uint64_t write_ms;    /* how long it took */
  uint64_t age_ms;      /* since it began */
} weightmesh_save_facts;

typedef enum weightmesh_write {
  WEIGHTMESH_NO_WRITE = 0,
  WEIGHTMESH_PERIODIC_WRITE = 1, /* in the background, by one of the replicas that share a file */
  WEIGHTMESH_OWN_WRITE = 2,      /* in the background if possible, by this replica */
  WEIGHTMESH_LAST_WRITE = 3      /* it cancels a running write, before any average */
} weightmesh_write;

/* What follows the write. */
typedef enum weightmesh_sequel {
  WEIGHTMESH_CONTINUE = 0,
  WEIGHTMESH_CALL_HANDLER = 1, /* and take one more step, in which the script can see a flag */
  WEIGHTMESH_INTERRUPT = 2,    /* pass Ctrl-C on to the script */
  WEIGHTMESH_EXIT = 3,         /* with 128 + `signal` */
  WEIGHTMESH_RETURN = 4,       /* end the loop, and let the script go on */
  /* Nothing forces these two, so the training goes on if the write has failed: */
  WEIGHTMESH_STOP = 5,   /* exit with WEIGHTMESH_EXIT_STOPPED */
  WEIGHTMESH_RESTART = 6 /* start the script again on all machines */
} weightmesh_sequel;

/* To be done in this order. */
typedef struct weightmesh_save_plan {
  size_t struct_size;
  uint64_t averages; /* take part in a consensus */
  uint64_t write;    /* a weightmesh_write */
  uint64_t sequel;   /* a weightmesh_sequel */
} weightmesh_save_plan;

/* NOLINTEND(modernize-use-using) */

/* The result depends on nothing but `facts`. WEIGHTMESH_INVALID: an argument is NULL or has no
 * size, or the boundary is unknown. */
WEIGHTMESH_API weightmesh_status weightmesh_plan_save(const weightmesh_save_facts* facts,
                                                      weightmesh_save_plan* plan);

/* `is_quantized` becomes 1 while the replica trains from an 8-bit copy of the global model, as
 * after a join or behind a slow link. Its checkpoint must then not replace an exact one. If all
 * replicas with exact weights are gone, it becomes 0 after two more minutes. */
WEIGHTMESH_API weightmesh_status weightmesh_is_quantized(weightmesh_handle* handle,
                                                         int* is_quantized);

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_SAVING_H_ */
