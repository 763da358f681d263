/* saving.h: decides when a trainer writes a checkpoint, and when it ends. The library writes no
 * file and catches no signal. After each step a trainer describes its situation in
 * weightmesh_save_facts, and weightmesh_plan_save returns what to do. Below, the *script* is the
 * user's own training code, and an *operator* is someone who runs `weightmesh checkpoint` or
 * `weightmesh stop`.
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
  WEIGHTMESH_BETWEEN_STEPS = 1, /* outside the loop's body, so Ctrl-C waits for the next step */
  WEIGHTMESH_EPOCH_END = 2,     /* an evaluation may follow, during which signals are not handled */
  WEIGHTMESH_RUN_END = 3,
  WEIGHTMESH_AFTER_RUN = 4 /* the work at the last epoch's end is done, too */
} weightmesh_boundary;

/* Flags are 0 or 1. If a replica has several ranks, a flag counts if any of them has it. */
typedef struct weightmesh_save_facts {
  size_t struct_size;
  uint64_t boundary; /* a weightmesh_boundary */

  uint64_t signal;         /* a pending signal that ends the trainer, such as SIGTERM; 0: none */
  uint64_t has_handler;    /* the script has its own handler for that, which has yet to run */
  uint64_t is_interrupted; /* by Ctrl-C */
  uint64_t is_time_up;     /* a scheduler has warned all replicas that the job's time ends soon */

  /* An operator's requests, as weightmesh_poll_requests gives them. */
  uint64_t checkpoint;   /* not 0: write a checkpoint */
  uint64_t stop;         /* save and end */
  uint64_t at_next_save; /* that stop may wait for the script's own next checkpoint */

  /* For a script that resumes only from the checkpoints that it writes itself. */
  uint64_t script_saves;     /* it is such a script, and the rank that writes them is present */
  uint64_t script_has_saved; /* it has written one in the last step */
  uint64_t may_restart;      /* lost machines are back, and rejoin only if the script restarts */

  uint64_t is_periodic;  /* the trainer keeps a checkpoint up to date */
  uint64_t has_interval; /* the user has chosen `interval_ms`; otherwise it is a default */
  uint64_t interval_ms;  /* between two periodic writes */
  uint64_t is_outdated;  /* that checkpoint lacks more than recent steps, so write one at once */
  uint64_t is_writing;   /* a write is under way in the background */
  uint64_t has_failed;   /* the last write has failed */
  uint64_t write_ms;     /* how long the last write took */
  uint64_t age_ms;       /* the time since it began */
} weightmesh_save_facts;

/* Which kind of checkpoint to write. */
typedef enum weightmesh_write {
  WEIGHTMESH_NO_WRITE = 0,
  WEIGHTMESH_PERIODIC_WRITE = 1, /* in the background, by one of the replicas that share a file */
  WEIGHTMESH_OWN_WRITE = 2,      /* in the background if possible, by this replica */
  WEIGHTMESH_LAST_WRITE = 3      /* the final one; cancel a running write before averaging for it */
} weightmesh_write;

/* What follows the write. */
typedef enum weightmesh_sequel {
  WEIGHTMESH_CONTINUE = 0,
  WEIGHTMESH_CALL_HANDLER = 1, /* call the script's signal handler, and allow one more step */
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
  uint64_t averages; /* 1: first take the exact average of all replicas */
  uint64_t write;    /* a weightmesh_write */
  uint64_t sequel;   /* a weightmesh_sequel */
} weightmesh_save_plan;

/* NOLINTEND(modernize-use-using) */

/* The result depends on nothing but `facts`. WEIGHTMESH_INVALID: an argument is NULL or has no
 * size, or the boundary is unknown. */
WEIGHTMESH_API weightmesh_status weightmesh_plan_save(const weightmesh_save_facts* facts,
                                                      weightmesh_save_plan* plan);

/* `is_quantized` becomes 1 while the replica trains from an 8-bit copy of the run's model, as it
 * may with local_steps="auto" after a join or behind a slow link. Its checkpoint must then not
 * replace an exact one. If all replicas with exact weights are gone, it becomes 0 after two more
 * minutes. */
WEIGHTMESH_API weightmesh_status weightmesh_is_quantized(weightmesh_handle* handle,
                                                         int* is_quantized);

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_SAVING_H_ */
