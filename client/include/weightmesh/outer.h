/* outer.h: chooses the outer optimizer's step for a trainer that computes that step itself. That is
 * a trainer which takes several local steps between two syncs of the whole model, as in DiLoCo.
 * With options.fragments the library does all of this. These functions need no daemon.
 *
 * The trainer keeps two buffers: the weights x after the last outer step, and a velocity v that
 * begins as 0. After a sync has left the replicas' average w in the weights, it calls
 * weightmesh_outer_choose for each tensor, and computes
 *
 *   v = momentum·v + (w - x);   x = w + lead·v
 *
 * Then it limits x to the range from `low` to `high`. Where w has become exactly 0, the weight was
 * pruned, so x and v become 0 there. The library chooses these values from a few samples of each
 * tensor. It weakens the step where it overshoots, and skips it for changes that the script has
 * made by hand. */
#ifndef WEIGHTMESH_OUTER_H_
#define WEIGHTMESH_OUTER_H_

#include "weightmesh/weightmesh.h"

#ifdef __cplusplus
extern "C" {
#endif

/* NOLINTBEGIN(modernize-use-using) */

/* Remembers the earlier moves of all tensors. One thread at a time may use it. */
typedef struct weightmesh_outer weightmesh_outer;

/* A summary of one tensor after a sync. */
typedef struct weightmesh_outer_sight {
  size_t struct_size;
  uint64_t tensor;     /* its number, from 0; a new tensor must have the next one */
  const char* name;    /* for warnings */
  uint64_t parameters; /* how many values it has */
  /* x and w at the places that weightmesh_outer_places gives. */
  const float* before;
  const float* after;
  double lowest; /* of all w */
  double highest;
  double largest_move; /* of all |w - x| */
  uint64_t untrained;  /* 1: no optimizer trains it at present */
} weightmesh_outer_sight;

/* The values for the formula above. */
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

/* The most samples of one tensor. */
#define WEIGHTMESH_OUTER_PLACES_MAX 512

/* NULL if there is no memory. */
WEIGHTMESH_API weightmesh_outer* weightmesh_outer_new(void);
WEIGHTMESH_API void weightmesh_outer_free(weightmesh_outer* outer);

/* Writes which values of a tensor are its samples, and returns their number. `places` needs room
 * for WEIGHTMESH_OUTER_PLACES_MAX. */
WEIGHTMESH_API size_t weightmesh_outer_places(uint64_t parameters, uint64_t* places);

/* Fills `step` for the tensor in `sight`. `streaming` gives the number of local steps, and either
 * the outer rate and momentum, or in `chosen` which of them the library should choose. After
 * WEIGHTMESH_INVALID, step->warning says what is wrong. */
WEIGHTMESH_API weightmesh_status weightmesh_outer_choose(weightmesh_outer* outer,
                                                         const weightmesh_streaming* streaming,
                                                         const weightmesh_outer_sight* sight,
                                                         weightmesh_outer_step* step);

#ifdef __cplusplus
} /* extern "C" */
#endif

#endif /* WEIGHTMESH_OUTER_H_ */
