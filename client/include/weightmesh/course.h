/* course.h: lets the library decide when a replica syncs, and at which step it is.
 *
 * The *course* of a run is its sync schedule. It says after which steps a sync *round* is due, how
 * many steps a slow replica skips, and whether the *outer step* applies, which is the momentum that
 * is added to the replicas' average. All replicas switch at the same step. The `stop` is the step
 * at which the trainer's loop ends, and all replicas reach it together, also those that came late.
 * A *consensus* is an exact average of all replicas. In a loop:
 *
 *   course.local_steps = WEIGHTMESH_LOCAL_STEPS_AUTO;
 *   weightmesh_course_enter(&course, &options, tensors, &weights, NULL, &handle);
 *   while (weightmesh_course_look(handle, &plan, NULL), plan.step < stop) {
 *     train_one_step(plan.step);
 *     weightmesh_course_step(handle, &weights, stop, NULL);
 *   }
 *   weightmesh_course_consensus(handle, &weights, stop, 1e-6, 0, NULL);
 *
 * The second half of this file has the course without a handle, for bindings and for replicas of
 * several processes. The conventions are those of weightmesh.h. More terms:
 * - With *fragments*, each round carries one part of the model while the training continues.
 * - *Marks* are a few numbers that travel with each round. Every replica keeps the largest.
 * - A *blob* is a little data that a replica stores for others that join the run later.
 * - A replica is *alone* while it has no daemon, and trains on by itself.
 * - An *exchange* is one sync of a weight, and *local steps* are the optimizer steps between two.
 * - With "auto" (WEIGHTMESH_LOCAL_STEPS_AUTO), the replicas send quantized updates to one shared
 *   *global model*. The *regime* says whether such a run is pretraining or fine-tuning.
 * - The *handle* is a replica's connection to its daemon, and the *entry* is what opens it.
 * - In the comments on options, brackets give the default.
 */
#ifndef WEIGHTMESH_COURSE_H_
#define WEIGHTMESH_COURSE_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

/* NOLINTBEGIN(modernize-use-using): this is C. */

/* For weightmesh_course_options.local_steps: the fewest that the links and the machines allow. */
#define WEIGHTMESH_LOCAL_STEPS_AUTO UINT64_MAX

/* Bits of weightmesh_course_options.given. */
#define WEIGHTMESH_GIVEN_START 1u
#define WEIGHTMESH_GIVEN_OUTER_RATE 2u
#define WEIGHTMESH_GIVEN_OUTER_MOMENTUM 4u

#define WEIGHTMESH_LOSS_MEANS_MAX 64

/* The state of a course, for checkpoints and for replicas that join. It holds no pointer, so store
 * it as it is. */
typedef struct weightmesh_record {
  size_t struct_size;
  uint64_t step;
  uint64_t marks[WEIGHTMESH_MARKS]; /* the course uses the first three, and the last for a stop */
  /* The options under which the marks were made. With others a resume leaves the marks out. */
  uint64_t local_steps;
  uint64_t fragments;
  /* The last step in which the learning rate rose. With "auto": weightmesh_totals.regime, or
   * its is_from_scratch if the regime is adaptive. */
  uint64_t warm_up_steps;
  /* The training loss: its first mean, and its means over stretches of `loss_stretch` losses. */
  double first_loss;
  uint64_t loss_stretch;
  uint64_t loss_mean_count;
  double loss_means[WEIGHTMESH_LOSS_MEANS_MAX];
} weightmesh_record;

/* All fields but `record` must be the same on all replicas of the run. */
typedef struct weightmesh_course_options {
  size_t struct_size;
  /* Steps from one exchange of a weight to its next; at least options.fragments. Needs lockstep.
   * With WEIGHTMESH_LOCAL_STEPS_AUTO the replicas keep one global model, and options.wire only
   * chooses the bits of their updates. It sets options.fragments and options.peers where they are
   * 0. [0: every step exchanges the whole model] */
  uint64_t local_steps;
  uint64_t given; /* which of the next three fields count: a sum of WEIGHTMESH_GIVEN_ bits */
  /* The step at which the warm-up phase ends, in which syncs are frequent and have no outer step.
   * Give four times the warm-up of the learning rate if that is more than the default, and 0 for a
   * trained model. [240; 0 with "auto"] */
  uint64_t local_steps_from;
  double outer_rate; /* see weightmesh_streaming [as suits the local steps] */
  double outer_momentum;
  /* From the checkpoint of options.start_step. May be NULL. */
  const weightmesh_record* record;
} weightmesh_course_options;

/* Whether to call weightmesh_consensus. */
typedef enum weightmesh_advice {
  WEIGHTMESH_AGREE = 1,         /* yes: call it now */
  WEIGHTMESH_ALREADY_EQUAL = 2, /* no need: the replicas have had equal weights since the stop */
  WEIGHTMESH_MISSED = 3,        /* no: the run is already past that stop */
  /* The loop names no stop, and the run has had the consensus that it means. A call is allowed, but
   * it waits for the run's next one. */
  WEIGHTMESH_LOOP_LAGS = 4
} weightmesh_advice;

/* The course's current decisions. */
typedef struct weightmesh_plan {
  size_t struct_size;
  uint64_t step;             /* how many steps the run has done */
  uint64_t skipped;          /* how many of them the last call or event has left out */
  uint64_t local_steps;      /* from one exchange of a weight to its next, at present */
  uint64_t has_outer_step;   /* 1: the warm-up phase is over */
  uint64_t consensus_is_due; /* 1: others wait in a consensus that this replica has not been in */

  /* The rest is for the callers of weightmesh_course_tell. */
  uint64_t marks[WEIGHTMESH_MARKS]; /* for weightmesh_set_step */
  uint64_t is_round_due;            /* 1: exchange now, before any further step */
  uint64_t steps_taken;             /* by the trainer since the last round */
  uint64_t wants_loss;              /* 1: WEIGHTMESH_EVENT_LOSS still matters */
  /* 1: the event has done nothing. Fetch a blob, submit the record in it by
   * WEIGHTMESH_EVENT_RECORD, and submit the event again with has_asked = 1. */
  uint64_t wants_record;
  uint64_t advice;  /* after WEIGHTMESH_EVENT_BEFORE_CONSENSUS: a weightmesh_advice */
  char notice[512]; /* not empty: show it to the user */
} weightmesh_plan;

/* weightmesh_enter for a replica that follows a course. It sets options.counts_steps, and puts the
 * course's options before options.settings.
 *
 * Use the next three functions in place of weightmesh_exchange, _step, _consensus, _set_step and
 * _set_streaming. The record travels with the blob, which may be 1 KiB less for that. */
WEIGHTMESH_API weightmesh_status weightmesh_course_enter(const weightmesh_course_options* course,
                                                         const weightmesh_options* options,
                                                         const weightmesh_tensor* tensors,
                                                         const weightmesh_weights* weights,
                                                         weightmesh_joined* joined,
                                                         weightmesh_handle** handle);

/* Call it after each optimizer step. It counts the step, and exchanges what is due. `result` may be
 * NULL.
 *
 * `stop` is the step at which the trainer's loop ends. Up to there a replica that is slow or has
 * paused skips steps, so compute the learning rate from weightmesh_plan.step. With 0 the trainer
 * counts by itself, and only a join moves the step. After such a jump the step stays where the
 * others have stopped, for as many calls. "auto" also takes `stop` for the run's length. */
WEIGHTMESH_API weightmesh_status weightmesh_course_step(weightmesh_handle* handle,
                                                        const weightmesh_weights* weights,
                                                        uint64_t stop, weightmesh_round* result);

/* weightmesh_consensus after the loop up to `stop`, or with 0 at any step. It returns
 * WEIGHTMESH_NO_CONSENSUS at once if the others have had that consensus without this replica. It
 * may move the step, in both directions. */
WEIGHTMESH_API weightmesh_status weightmesh_course_consensus(weightmesh_handle* handle,
                                                             const weightmesh_weights* weights,
                                                             uint64_t stop, double epsilon,
                                                             uint64_t timeout_ms,
                                                             weightmesh_agreement* result);

/* Fills `plan` and `record`; each may be NULL. It succeeds on a replica that is alone, too. */
WEIGHTMESH_API weightmesh_status weightmesh_course_look(weightmesh_handle* handle,
                                                        weightmesh_plan* plan,
                                                        weightmesh_record* record);

/* --- The course without a handle ---
 *
 * It has no clock and does no I/O. The caller makes the calls of weightmesh.h, and submits what
 * they did. Processes that submit equal events get equal plans; only those of LOSS, MARKS and
 * BEFORE_ROUND may differ. After a failure weightmesh_message(NULL) gives the reason.
 *
 * Call weightmesh_course_init, enter the run, and submit AFTER_ENTRY. Then submit STEP after each
 * training step. While plan.is_round_due, submit BEFORE_ROUND, run the round, and submit
 * AFTER_ROUND and MEASURED. weightmesh_course_drive makes that whole sequence from the first event,
 * and calls back where the caller has work. */

/* Needs no cleanup, and may be copied within the process. */
typedef struct weightmesh_course {
  uint64_t opaque[512];
} weightmesh_course;

/* Each kind names the fields of weightmesh_event that it reads. */
typedef enum weightmesh_event_kind {
  /* The weights are those of `step`. `record`: from the same checkpoint, or NULL. */
  WEIGHTMESH_EVENT_RESUME = 1,
  WEIGHTMESH_EVENT_LOSS = 2,   /* loss */
  WEIGHTMESH_EVENT_MARKS = 3,  /* marks: raises those of the course */
  WEIGHTMESH_EVENT_RECORD = 4, /* record: see weightmesh_plan.wants_record */
  WEIGHTMESH_EVENT_STEP = 5,   /* the trainer has taken a step: has_stop, stop */
  /* The plans of these two have the marks for the call. */
  WEIGHTMESH_EVENT_BEFORE_ROUND = 6,     /* train_seconds */
  WEIGHTMESH_EVENT_BEFORE_CONSENSUS = 7, /* has_stop, stop */
  /* These three read the fields from has_stop to marks. With `rejoined`, `record` is that of
   * another replica, or NULL. A round without a heard_step also reads `replicas`. */
  WEIGHTMESH_EVENT_AFTER_ENTRY = 8,
  WEIGHTMESH_EVENT_AFTER_ROUND = 9,
  WEIGHTMESH_EVENT_AFTER_CONSENSUS = 10,
  /* With local steps it follows each of the three, when the trainer's schedules have followed the
   * step. It reads the fields from `replicas` on. */
  WEIGHTMESH_EVENT_MEASURED = 11
} weightmesh_event_kind;

/* Something that has happened to the trainer. */
typedef struct weightmesh_event {
  size_t struct_size;
  uint64_t kind;      /* a weightmesh_event_kind */
  uint64_t has_asked; /* 1: the event is repeated after weightmesh_plan.wants_record */
  const weightmesh_record* record;
  double loss;

  uint64_t has_stop;
  uint64_t stop;
  uint64_t in_mesh;       /* 0: the replica is alone */
  uint64_t rejoined;      /* 1: the weights of the others have replaced its own */
  uint64_t has_founded;   /* 1: the replica has started the run together with others */
  uint64_t rounds_before; /* how many rounds the others have before a joiner's first */
  uint64_t round;         /* the last round that was averaged in; 0: none */
  uint64_t step;          /* of the replica's weights, as in weightmesh_totals */
  uint64_t heard_step;    /* the highest among the peers' weights of that round; 0: none came */
  uint64_t marks[WEIGHTMESH_MARKS];

  uint64_t replicas; /* the run's size and its last round, both from weightmesh_totals */
  uint64_t last_round;
  uint64_t is_warming_up;  /* 1: the last change of the learning rate was a rise */
  uint64_t has_arrived;    /* 1: the round has mixed something */
  double transfer_seconds; /* for how long the round's data was on its way */
  double train_seconds;    /* from the end of the last call to the beginning of this round */

  uint64_t has_loss;  /* 1: weightmesh_course_drive also submits `loss` */
  uint64_t run_steps; /* for STEP: the length of the run, if `stop` is only a stop on the way */
  /* For AFTER_CONSENSUS: weightmesh_agreement.step, and whether the call has succeeded. */
  uint64_t agreed_step;
  uint64_t has_agreed;
  uint64_t local_steps; /* these three for MEASURED, as in weightmesh_totals */
  uint64_t is_from_scratch;
  uint64_t regime;
} weightmesh_event;

/* Begins a course at options->start_step, and completes `options` for the entry, as
 * weightmesh_course_enter does. options->settings then points into `course`. Without fragments the
 * outer step is the caller's work. */
WEIGHTMESH_API weightmesh_status weightmesh_course_init(weightmesh_course* course,
                                                        const weightmesh_course_options* given,
                                                        weightmesh_options* options);

/* Submits one event, and fills `plan`, which may be NULL. */
WEIGHTMESH_API weightmesh_status weightmesh_course_tell(weightmesh_course* course,
                                                        const weightmesh_event* event,
                                                        weightmesh_plan* plan);

/* The stages of weightmesh_course_drive. A round has the first four. The events AFTER_ENTRY and
 * AFTER_CONSENSUS have FOLLOW and FINISH. The last two may come with any event. */
typedef enum weightmesh_stage {
  /* Make drive.weights ready, and set event.train_seconds. */
  WEIGHTMESH_STAGE_PREPARE = 1,
  /* The round is over, if drive.handle is set. Fill the event as AFTER_ROUND needs it. This is
   * where the processes of a replica agree on one result. */
  WEIGHTMESH_STAGE_EXCHANGE = 2,
  /* Let the schedules follow plan.step, and fill the event as MEASURED needs it. */
  WEIGHTMESH_STAGE_FOLLOW = 3,
  WEIGHTMESH_STAGE_FINISH = 4, /* the plan is complete */
  WEIGHTMESH_STAGE_RECORD = 5, /* set event.record to that of another replica, if there is one */
  WEIGHTMESH_STAGE_NOTICE = 6  /* show plan.notice */
} weightmesh_stage;

typedef struct weightmesh_drive {
  size_t struct_size;
  /* The call begins with `event`. At each stage it fills both, and reads `event` afterwards. */
  weightmesh_event* event;
  weightmesh_plan* plan;
  /* For the rounds. NULL: another process of the replica exchanges. */
  weightmesh_handle* handle;
  const weightmesh_weights* weights;
  /* The results of the last round. `totals` is also filled at the end of the call. */
  uint64_t status;
  weightmesh_round* round;
  weightmesh_totals* totals;
  /* It may use and replace the handle. If it returns another value than 0, the call ends with
   * WEIGHTMESH_INTERRUPTED. */
  int (*on_stage)(int stage, void* context);
  void* context;
} weightmesh_drive;

/* Submits an event and all that must follow it. After STEP and AFTER_ENTRY it exchanges the rounds
 * that are due, so a step is one call. Events other than the three AFTER_ also act as MARKS, and
 * with has_loss as LOSS. weightmesh_course_step is built on the same code. */
WEIGHTMESH_API weightmesh_status weightmesh_course_drive(weightmesh_course* course,
                                                         weightmesh_drive* drive);

/* Fills `record`, for the blob and for checkpoints. */
WEIGHTMESH_API weightmesh_status weightmesh_course_record(const weightmesh_course* course,
                                                          weightmesh_record* record);

/* Fills `streaming`. With options.fragments give it to weightmesh_set_streaming before each round
 * and each consensus, and with "auto" also once after entering the run. */
WEIGHTMESH_API weightmesh_status weightmesh_course_streaming(const weightmesh_course* course,
                                                             weightmesh_streaming* streaming);

/* NOLINTEND(modernize-use-using) */

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_COURSE_H_ */
