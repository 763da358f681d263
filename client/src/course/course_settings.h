// CourseSettings: the validated options that decide when replicas sync, such as local_steps and the
// outer optimizer's values. All replicas of a run must have the same.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "client/include/weightmesh/course.h"
#include "client/src/base/status.h"

namespace weightmesh::client {

struct CourseSettings {
  uint64_t local_steps = 0;             // 0: every step exchanges; or WEIGHTMESH_LOCAL_STEPS_AUTO
  std::optional<uint64_t> warm_up_end;  // local_steps_from
  std::optional<double> outer_rate;
  std::optional<double> outer_momentum;
  uint64_t fragments = 0;
  uint64_t peers = 1;
  bool is_lockstep = true;
  bool founders_are_equal = true;  // their weights, after the bootstrap

  bool is_auto() const { return local_steps == WEIGHTMESH_LOCAL_STEPS_AUTO; }
  // Whether a round is a weightmesh_exchange, and not a weightmesh_step.
  bool waits_for_round() const { return is_lockstep && fragments == 0; }
};

// Checks `given` against `options`, and gives `options` what the course needs of them, but for
// options->settings. `text` is for that field; it ends with the text that the field has now. The
// message of INVALID names the first wrong option and its fix.
Status MakeCourseSettings(const weightmesh_course_options& given, weightmesh_options* options,
                          CourseSettings* settings, std::string* text);

}  // namespace weightmesh::client
