// CourseSettings: the validated options of a replica's sync schedule (its *course*): how many
// optimizer steps it takes between two syncs, and how the outer optimizer turns the replicas'
// average into new weights. All replicas of a run must have the same settings.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "client/include/weightmesh/course.h"
#include "client/src/base/status.h"

namespace weightmesh::client {

struct CourseSettings {
  // The steps between two syncs of a weight, or WEIGHTMESH_LOCAL_STEPS_AUTO. With 0, every step
  // syncs.
  uint64_t local_steps = 0;
  // The user's local_steps_from. Before this step, syncs are frequent and have no outer optimizer.
  std::optional<uint64_t> warm_up_end;
  std::optional<double> outer_rate;
  std::optional<double> outer_momentum;
  // Into how many parts the model is split, one of which travels in each sync round while the
  // training continues. With 0, each round carries the whole model.
  uint64_t fragments = 0;
  uint64_t peers = 1;              // with how many others a replica averages in one round
  bool is_lockstep = true;         // the mode in which replicas average weights of the same round
  bool founders_are_equal = true;  // the replicas that start the run begin with equal weights

  bool is_auto() const { return local_steps == WEIGHTMESH_LOCAL_STEPS_AUTO; }
  // Whether a round blocks until the peers' weights are there (weightmesh_exchange). Otherwise it
  // runs in the background (weightmesh_step).
  bool waits_for_round() const { return is_lockstep && fragments == 0; }
};

// Validates `given` together with `options`, fills `settings`, and sets the fields of `options`
// that follow from them. `text` receives a description of the settings, followed by the present
// options->settings. The caller must put it into that field, so that the daemons can compare it
// between replicas. Returns INVALID with the first wrong option and its fix.
Status MakeCourseSettings(const weightmesh_course_options& given, weightmesh_options* options,
                          CourseSettings* settings, std::string* text);

}  // namespace weightmesh::client
