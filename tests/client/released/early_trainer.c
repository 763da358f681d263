/* A trainer as it was built at commit d75abe6, before release 0.1. Its calls have other arguments
 * than those of today. It is compiled against the header of that commit, so that a test can check
 * that today's library refuses such a trainer with a message, and does not crash. */
#include <stddef.h>
#include <stdint.h>

#include "tests/client/released/weightmesh_d75abe6.h"

/* Attaches if `how` is 0, joins if it is 1, and joins without a result if it is 2. The handle
 * begins as `handle`, as if it was not initialized. Returns the message of the refusal, or NULL if
 * a call was not refused or has written to an argument. */
const char* enter_as_early(int how, weightmesh_handle* handle) {
  float values[4] = {1, 1, 1, 1};
  float* const weights[1] = {values};
  const uint64_t shape[1] = {4};
  const weightmesh_tensor tensors[1] = {{"layer.weight", shape, 1}};
  weightmesh_options options = WEIGHTMESH_INIT(weightmesh_options);
  weightmesh_joined joined = WEIGHTMESH_INIT(weightmesh_joined);
  weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
  options.run_id = "run";

  const weightmesh_status status =
      how == 0 ? weightmesh_attach(&options, tensors, (const float* const*)weights, 1, &handle)
               : weightmesh_join(&options, tensors, weights, 1, how == 1 ? &joined : NULL, &handle);
  const char* const message = weightmesh_message(handle);
  if (status != WEIGHTMESH_INVALID || joined.struct_size != sizeof joined) return NULL;
  /* A trainer that ignores the status does not crash either. */
  if (weightmesh_exchange(handle, weights, 1, &round) != WEIGHTMESH_INVALID) return NULL;
  if (weightmesh_consensus(handle, weights, 1, 0.0, 0, NULL) != WEIGHTMESH_INVALID) return NULL;
  weightmesh_detach(handle);
  return message;
}
