// Validates the user's options for the sync schedule (the *course*) when a replica enters its run.
// They are the number of local steps between two syncs, the outer optimizer's rate and momentum,
// and the number of *fragments*, which are the parts of the model that sync one after another.
//
// It also renders those options as a text. The daemons compare that text between replicas, and
// refuse a replica whose settings differ.
//
// MakeCourseSettings is the entry point. In CourseSettings, a `local_steps` of 0 means that every
// step syncs. is_auto() means local_steps="auto", where the library chooses them. `warm_up_end` is
// the user's local_steps_from, before which syncs are frequent and have no outer optimizer. In
// *lockstep* mode, replicas wait for each other and average weights of the same round.
#include "client/src/course/course_settings.h"

#include <array>
#include <charconv>
#include <string_view>

#include "client/src/course/max_registers.h"
#include "proto/step_record.h"

namespace weightmesh::client {
namespace {

// Defaults under local_steps="auto". Weights then travel by another path, so these only shape the
// empty sync rounds that keep the replicas at the same step.
constexpr uint64_t kAutoFragments = 10;
constexpr uint32_t kAutoPeers = 2;
// Small enough that products with step numbers cannot overflow.
constexpr uint64_t kGivenLocalStepsMax = 1 << 24;
constexpr uint64_t kCourseFragmentsMax = 256;

// Formats a number as Python does: like repr, or with `is_short` like %g. The texts of all trainers
// of a run must be equal, whatever their language and release.
std::string SettingText(std::optional<double> value, bool is_short) {
  if (!value.has_value()) return "None";
  std::array<char, 64> buffer = {};
  char* const first = buffer.data();
  char* const last = first + buffer.size();
  if (is_short) {
    return {first, std::to_chars(first, last, *value, std::chars_format::general, 6).ptr};
  }
  const bool is_tiny = *value != 0 && *value < 1e-4;
  const auto format = is_tiny ? std::chars_format::scientific : std::chars_format::fixed;
  const std::string text(first, std::to_chars(first, last, *value, format).ptr);
  return text.find_first_of(".e") == std::string::npos ? text + ".0" : text;
}

// The text that the daemons compare.
std::string DescribeCourse(const CourseSettings& settings) {
  const std::string steps = settings.is_auto() ? "auto" : std::to_string(settings.local_steps);
  const bool is_short = settings.fragments == 0;
  return "local_steps=" + steps + ", local_steps_from=" +
         (settings.warm_up_end.has_value() ? std::to_string(*settings.warm_up_end) : "None") +
         ", outer_momentum=" + SettingText(settings.outer_momentum, is_short) +
         ", outer_rate=" + SettingText(settings.outer_rate, is_short);
}

// Refuses the options that would have no effect without local steps.
Status CheckWithoutLocalSteps(const CourseSettings& settings) {
  const char* name = nullptr;
  if (settings.warm_up_end.has_value()) {
    name = "local_steps_from";
  } else if (settings.outer_momentum.has_value()) {
    name = "outer_momentum";
  } else if (settings.outer_rate.has_value()) {
    name = "outer_rate";
  } else if (settings.fragments != 0) {
    name = "fragments";
  }
  if (name == nullptr) return {};
  return Invalid(std::string(name) + " is for training with local steps: set local_steps, too");
}

// Validates the options of a run with local steps, and reports the first wrong one.
Status CheckLocalSteps(const CourseSettings& settings) {
  const std::string steps = std::to_string(settings.local_steps);
  const std::string fragments = std::to_string(settings.fragments);
  if (!settings.is_auto() && settings.local_steps > kGivenLocalStepsMax) {
    return Invalid("local_steps is " + steps + "; it must be at most 2^24");
  }
  if (!settings.is_lockstep) {
    return Invalid(
        "local_steps needs mode='lockstep': in the other modes an exchange returns before the "
        "weights of the others are there, so there is no average for the outer optimizer");
  }
  if (const double momentum = settings.outer_momentum.value_or(0);
      !(momentum >= 0 && momentum < 1)) {
    return Invalid("outer_momentum is " + SettingText(momentum, /*is_short=*/true) +
                   "; it must be at least 0 and less than 1");
  }
  if (const double rate = settings.outer_rate.value_or(1); !(rate > 0 && rate <= 2)) {
    return Invalid("outer_rate is " + SettingText(rate, /*is_short=*/true) +
                   "; it must be more than 0 and at most 2");
  }
  if (settings.fragments > kCourseFragmentsMax) {
    return Invalid("fragments is " + fragments + ": give 1 to 256");
  }
  if (settings.local_steps < settings.fragments) {
    return Invalid("fragments is " + fragments + " and local_steps is " + steps +
                   ": each fragment needs a step for its way, so give at most as many fragments "
                   "as local steps");
  }
  return {};
}

}  // namespace

// Validates `given` and `options`, and fills `settings`. It also completes `options`, and puts the
// text that the daemons compare into `text`, followed by the trainer's own options->settings.
Status MakeCourseSettings(const weightmesh_course_options& given, weightmesh_options* options,
                          CourseSettings* settings, std::string* text) {
  constexpr uint64_t kAllGiven =
      WEIGHTMESH_GIVEN_START | WEIGHTMESH_GIVEN_OUTER_RATE | WEIGHTMESH_GIVEN_OUTER_MOMENTUM;
  const bool has_start = (given.given & WEIGHTMESH_GIVEN_START) != 0;
  const bool has_rate = (given.given & WEIGHTMESH_GIVEN_OUTER_RATE) != 0;
  const bool has_momentum = (given.given & WEIGHTMESH_GIVEN_OUTER_MOMENTUM) != 0;
  // 0 is a valid value for these options, so a bit says whether each one is given.
  const bool has_value_without_bit = (!has_start && given.local_steps_from != 0) ||
                                     (!has_rate && given.outer_rate != 0) ||
                                     (!has_momentum && given.outer_momentum != 0);
  if (given.given > kAllGiven || has_value_without_bit) {
    return Invalid("course.given is " + std::to_string(given.given) +
                   ": set the bit WEIGHTMESH_GIVEN_… of each value that you give, and no other");
  }
  // Steps must stay below kStepEnd, which is 2^47, so half of that is left for the run itself.
  if (options->start_step >= MaxRegisters::kStepEnd / 2) {
    return Invalid("start_step is " + std::to_string(options->start_step) + ": less than 2^46");
  }
  *settings = {};
  settings->local_steps = given.local_steps;
  if (has_start) settings->warm_up_end = given.local_steps_from;
  if (has_rate) settings->outer_rate = given.outer_rate;
  if (has_momentum) settings->outer_momentum = given.outer_momentum;
  if (settings->is_auto()) {
    options->engine = WEIGHTMESH_GLOBAL_MODEL;
    if (options->fragments == 0) options->fragments = kAutoFragments;
    if (options->peers == 0) options->peers = kAutoPeers;
  }
  // A course needs each replica to report its step along with its weights.
  options->counts_steps = 1;
  settings->fragments = options->fragments;
  if (options->peers != 0) settings->peers = options->peers;
  settings->is_lockstep = options->mode == 0 || options->mode == WEIGHTMESH_LOCKSTEP;
  // The *founders* start the run. With the value 2 or WEIGHTMESH_COPY_FIRST, their weights are made
  // equal at the start, so only 1 leaves them different.
  settings->founders_are_equal = options->allow_different_init != 1;

  *text = options->settings != nullptr ? options->settings : "";
  if (settings->local_steps == 0) return CheckWithoutLocalSteps(*settings);
  if (Status status = CheckLocalSteps(*settings); !status.ok()) return status;
  *text = DescribeCourse(*settings) + (text->empty() ? "" : ", ") + *text;
  return {};
}

}  // namespace weightmesh::client
