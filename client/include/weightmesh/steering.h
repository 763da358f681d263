/* steering.h: lets an *operator*, who runs `weightmesh checkpoint` or `weightmesh stop`, ask a
 * running trainer for a checkpoint, or stop its run. The trainer polls for such requests, writes
 * the file itself, and reports the result. Before a stop it takes part in a *consensus*, the exact
 * average of all replicas, so that all save the same model.
 *
 * After each step:
 *
 *   weightmesh_requests requests = WEIGHTMESH_INIT(weightmesh_requests);
 *   weightmesh_poll_requests(handle, &requests);
 *   if (requests.stop) weightmesh_course_consensus(handle, &weights, 0, 1e-6, 0, NULL);
 *   if (requests.checkpoint || requests.stop) {
 *     weightmesh_course_look(handle, &plan, &record);
 *     error = save(path, &weights, &record);
 *     weightmesh_report_checkpoint(handle, requests.checkpoint, plan.step, path, error);
 *     if (requests.stop && error == NULL) break;
 *   }
 *
 * The conventions are those of weightmesh.h. None of these calls waits for other replicas, and all
 * succeed on a replica that has lost its daemon.
 */
#ifndef WEIGHTMESH_STEERING_H_
#define WEIGHTMESH_STEERING_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

/* NOLINTBEGIN(modernize-use-using): this is C. */

/* The exit code of a stopped trainer and its launcher. A supervisor should not start them again. */
#define WEIGHTMESH_EXIT_STOPPED 80

typedef struct weightmesh_requests {
  size_t struct_size;
  /* Not 0: an operator waits for a checkpoint. It stays until weightmesh_report_checkpoint gets
   * this number. */
  uint64_t checkpoint;
  /* 1: take part in a consensus, save that model, and end. An operator's stop also sets
   * `checkpoint`, and is withdrawn if the report has an error. */
  uint64_t stop;
  /* 1, only beside `stop`: a script that resumes from its own checkpoints may train on, and answer
   * when it has written the next one. A later plain stop sets this to 0. */
  uint64_t at_next_save;
} weightmesh_requests;

/* Fills `requests`. The first call promises that the trainer follows them, so call it in every step
 * from then on. Until then an operator is told that this trainer cannot be steered. */
WEIGHTMESH_API weightmesh_status weightmesh_poll_requests(weightmesh_handle* handle,
                                                          weightmesh_requests* requests);

/* Tells operators that the model of `step` is in `path`, or else why it could not be written. Call
 * it after every checkpoint. `request` is weightmesh_requests.checkpoint from before the write, or
 * 0. `error` is NULL after a success. Texts are cut after 1024 and 512 bytes. */
WEIGHTMESH_API weightmesh_status weightmesh_report_checkpoint(weightmesh_handle* handle,
                                                              uint64_t request, uint64_t step,
                                                              const char* path, const char* error);

/* For a trainer whose script resumes only from checkpoints that it writes itself. It says that the
 * file of the next weightmesh_report_checkpoint holds only weights, and that a restart goes on from
 * the script's own checkpoint of `step`, or with 0 from the beginning. It holds for that one
 * report. */
WEIGHTMESH_API weightmesh_status weightmesh_report_resume_step(weightmesh_handle* handle,
                                                               uint64_t step);

/* The facts of weightmesh_tell, which only the trainer knows. They are shown to operators in
 * `weightmesh status`, and change nothing. */
/* `value` is the loss of a step. */
#define WEIGHTMESH_TELL_LOSS 1
/* The trainer has waited `value` seconds in a collective of its own. */
#define WEIGHTMESH_TELL_COLLECTIVE 2
/* The trainer is about to leave because of an error. */
#define WEIGHTMESH_TELL_FAILURE 3
WEIGHTMESH_API weightmesh_status weightmesh_tell(weightmesh_handle* handle, uint32_t fact,
                                                 double value);

/* For early stopping: sets weightmesh_requests.stop on all replicas that use the calls of course.h.
 * That happens here at once, and elsewhere with the next syncs or the next consensus. */
WEIGHTMESH_API weightmesh_status weightmesh_course_request_stop(weightmesh_handle* handle);

/* NOLINTEND(modernize-use-using) */

#ifdef __cplusplus
}
#endif

#endif /* WEIGHTMESH_STEERING_H_ */
