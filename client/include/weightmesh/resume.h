/* resume.h: decides from which checkpoint a training resumes, when its machines may hold different
 * files. The library reads no file. Trainers describe what they have found, and these functions
 * decide.
 *
 * A *job* is one training from its first step on. Each start of it is a *run*, which may have
 * another name, so each checkpoint holds the number of its job. The replicas that start a run
 * together are its *founders*, and a *joiner* comes later. A replica *enters* the run with
 * weightmesh_enter.
 *
 * At the entry, the daemons give all founders the weights of the highest step, whatever job those
 * are of. So afterwards the founders tell each other what they hold, as weightmesh_next_poll
 * directs, and each calls weightmesh_choose_start.
 *
 * The last two functions help to write checkpoints under local_steps="auto", where all replicas
 * keep a copy of one shared *global model*. */
#ifndef WEIGHTMESH_RESUME_H_
#define WEIGHTMESH_RESUME_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

/* NOLINTBEGIN(modernize-use-using): this is C. */

/* What a replica has found to resume from. */
typedef enum weightmesh_holding {
  WEIGHTMESH_HOLDS_NOTHING = 0,
  WEIGHTMESH_HOLDS_CHECKPOINT = 1, /* the file that the job keeps by itself */
  WEIGHTMESH_HOLDS_NAMED_FILE = 2, /* a file that the script has asked for */
  WEIGHTMESH_HOLDS_WEIGHTS = 3,    /* that the script has loaded, and of which no job is known */
  WEIGHTMESH_HOLDS_UNUSABLE = 4 /* a checkpoint that is damaged, unreadable or of another model */
} weightmesh_holding;

/* What one replica has brought. 0 means no, none or unknown. */
typedef struct weightmesh_holder {
  size_t struct_size;
  uint64_t holds;       /* a weightmesh_holding */
  uint64_t step;        /* of those weights */
  uint64_t shared_step; /* their last step in sync with the others; later ones were taken alone */
  uint64_t job;         /* the number of their job */
  uint64_t job_is_guessed; /* from the name of a run, because the file is of release 0.5 or older */
  uint64_t is_of_run;      /* a run with the present name has written the file */
  uint64_t saved_at_ms;    /* by the clock of its machine */
  uint64_t started_over; /* if a request to start over has begun their job: that request's number */
  uint64_t starts_over;  /* the number of the user's present request to start over */
  uint64_t is_first;     /* the user has started the job on this machine */
  uint64_t entered_step; /* the options.start_step with which it has entered */
  uint64_t is_quantized; /* the file holds only an 8-bit copy of the run's model */
} weightmesh_holder;

typedef enum weightmesh_start_verdict {
  WEIGHTMESH_RESUME = 1,     /* the job of `best` goes on */
  WEIGHTMESH_BEGIN = 2,      /* no founder has a trained model */
  WEIGHTMESH_START_OVER = 3, /* a new job begins with the weights of `best` */
  /* After these nothing may start: */
  WEIGHTMESH_WHICH_JOB = 4,    /* the files are of several jobs */
  WEIGHTMESH_NONE_USABLE = 5,  /* the job seems to have files, such as that of `best` */
  WEIGHTMESH_WHICH_REQUEST = 6 /* founders have different requests to start over */
} weightmesh_start_verdict;

typedef struct weightmesh_start {
  size_t struct_size;
  uint64_t verdict; /* a weightmesh_start_verdict */
  uint64_t best;    /* the index of the founder whose weights count */
  /* The daemons have chosen other weights or another step. All founders leave, and enter again. */
  uint64_t enters_again;
} weightmesh_start;

/* NOLINTEND(modernize-use-using) */

#define WEIGHTMESH_NO_POLL UINT64_MAX

/* In a *poll* each of the `count` founders offers its holder with a priority, and all hear the one
 * with the highest. A transfer (transfer.h) can do that. `heard` has the results so far, and
 * `is_heard` says that `own` is among them. This gives the priority for the next poll. After
 * WEIGHTMESH_NO_POLL, call weightmesh_choose_start with `heard`, followed by `own` if that is
 * missing. WEIGHTMESH_INVALID: an argument is NULL or out of range. */
WEIGHTMESH_API weightmesh_status weightmesh_next_poll(const weightmesh_holder* const* heard,
                                                      size_t heard_count,
                                                      const weightmesh_holder* own, int is_heard,
                                                      size_t count, uint64_t run_step,
                                                      uint64_t* priority);

/* Decides for `count` founders, whose entry has ended at `run_step`. `yields` has room for `count`
 * flags. 1 says that this founder's weights do not count: it goes on as one with step 0, and must
 * not overwrite its file. The result depends on nothing else. WEIGHTMESH_INVALID: an argument is
 * NULL, 0 or out of range. */
WEIGHTMESH_API weightmesh_status weightmesh_choose_start(const weightmesh_holder* const* founders,
                                                         size_t count, uint64_t run_step,
                                                         weightmesh_start* start, uint8_t* yields);

/* A replica that joins a running run keeps its own weights if they have more steps. This gives how
 * many steps of its file it may claim for that. Pass the rest as options.outside_steps. Of `run` it
 * reads `job`, `started_over`, and `holds`, which is what the run began with. WEIGHTMESH_INVALID:
 * as above. */
WEIGHTMESH_API weightmesh_status weightmesh_count_steps(const weightmesh_holder* joiner,
                                                        const weightmesh_holder* run,
                                                        uint64_t* steps);

/* As weightmesh_enter, but if the run trains already, the replica claims none of its steps. So
 * options.prepare_join is always called with the data that the other trainers have stored for
 * joiners, from which this one can learn the run's job. */
WEIGHTMESH_API weightmesh_status weightmesh_enter_yielding(const weightmesh_options* options,
                                                           const weightmesh_tensor* tensors,
                                                           const weightmesh_weights* weights,
                                                           weightmesh_joined* joined,
                                                           weightmesh_handle** handle);

/* For a checkpoint that waits for nobody, sends nothing and leaves the weights alone. Copies
 * `count` values of the global model, from `first` on, to the host memory `to`. The values are
 * those of all tensors in their order, tied ones once. Exchanges go on meanwhile, so segments may
 * differ in age. `is_worth_saving` may be NULL. It becomes 0 if the trainer's own weights are the
 * better checkpoint, as when it trains alone. A `count` of 0 asks only that, in any run.
 * WEIGHTMESH_INVALID: the run has no global model, or that ends before the last value. */
WEIGHTMESH_API weightmesh_status weightmesh_read_global(weightmesh_handle* handle, uint64_t first,
                                                        uint64_t count, float* to,
                                                        int* is_worth_saving);

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_RESUME_H_ */
