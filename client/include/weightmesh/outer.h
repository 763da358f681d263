/* The rule of the outer step, for a trainer that takes local steps without options.fragments and so
 * computes that step itself. With fragments the library does all of this.
 *
 * The trainer keeps two buffers: the weights x after the last outer step, and a velocity v that
 * begins as 0. After an exchange has left the average w in the weights, it asks for the step of
 * each tensor, and computes
 *
 *   v = momentum·v + (w - x);   x = w + lead·v
 *
 * Then it limits x to the range from low to high. Where w has become exactly 0 the
 * weight was pruned: x and v are 0 there. These functions need no daemon. */
#ifndef WEIGHTMESH_OUTER_H_
#define WEIGHTMESH_OUTER_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

/* NOLINTBEGIN(modernize-use-using) */

/* Remembers the earlier moves of all tensors. One thread at a time may use it. */
typedef struct weightmesh_outer weightmesh_outer;

/* What an exchange has shown of one tensor. */
typedef struct weightmesh_outer_sight {
  size_t struct_size;
  uint64_t tensor;  /* its number: each new one is the next, from 0 */
  const char* name; /* for warnings */
  uint64_t parameters;
  /* x and w at the places that weightmesh_outer_places gives. */
  const float* before;
  const float* after;
  double lowest; /* of all w */
  double highest;
  double largest_move; /* of all |w - x| */
  uint64_t untrained;  /* as in weightmesh_weights */
} weightmesh_outer_sight;

typedef struct weightmesh_outer_step {
  size_t struct_size;
  /* 1: no optimizer made this change. Leave w as it is, and set v to 0. */
  uint64_t only_averages;
  double momentum;
  double lead;
  double low; /* infinite if there is no limit */
  double high;
  /* Not NULL: a text for the user, valid until the next call. */
  const char* warning;
} weightmesh_outer_step;

/* NOLINTEND(modernize-use-using) */

#define WEIGHTMESH_OUTER_PLACES_MAX 512

/* NULL if there is no memory. */
WEIGHTMESH_API weightmesh_outer* weightmesh_outer_new(void);
WEIGHTMESH_API void weightmesh_outer_free(weightmesh_outer* outer);

/* Writes which values of a tensor are its samples, and returns their number. `places` needs room
 * for WEIGHTMESH_OUTER_PLACES_MAX. */
WEIGHTMESH_API size_t weightmesh_outer_places(uint64_t parameters, uint64_t* places);

/* `streaming` gives the local steps, and either `chosen` or the values. After WEIGHTMESH_INVALID,
 * step->warning says what is wrong. */
WEIGHTMESH_API weightmesh_status weightmesh_outer_choose(weightmesh_outer* outer,
                                                         const weightmesh_streaming* streaming,
                                                         const weightmesh_outer_sight* sight,
                                                         weightmesh_outer_step* step);

#ifdef __cplusplus
} /* extern "C" */
#endif

#endif /* WEIGHTMESH_OUTER_H_ */
