// The C functions of weightmesh/outer.h. With fixed local steps and no fragments (plain DiLoCo),
// Python applies the outer optimizer itself after each sync:
//
//   velocity = momentum · velocity + (average - previous weights)
//   weights  = average + lead · velocity
//
// These functions choose `momentum`, `lead` and bounds for each tensor, with the same OuterRule
// that the library uses for fragments. The rule works from a *sight*: a few hundred samples of the
// tensor before and after the local steps, and its extremes.
#include <limits>
#include <new>
#include <string>

#include "client/include/weightmesh/outer.h"
#include "client/src/base/caller_struct.h"
#include "client/src/sync/outer/outer_rule.h"

static_assert(WEIGHTMESH_OUTER_PLACES_MAX == weightmesh::kPartSamplesMax);

struct weightmesh_outer {
  weightmesh::client::OuterRule rule;
  std::vector<uint64_t> parameters;  // of each tensor
  std::string refusal;               // keeps the last error message alive for the caller
};

namespace weightmesh::client {
namespace {

// A tensor is registered at its first sight, so its number must be a known one or the next.
Status CheckSight(const weightmesh_outer& outer, const weightmesh_outer_sight& sight) {
  if (sight.before == nullptr || sight.after == nullptr || sight.name == nullptr ||
      sight.parameters == 0) {
    return Invalid("sight lacks its name, its parameters or its samples: set all of them");
  }
  const size_t known = outer.parameters.size();
  if (sight.tensor > known ||
      (sight.tensor < known && outer.parameters[sight.tensor] != sight.parameters)) {
    return Invalid("sight.tensor is " + std::to_string(sight.tensor) +
                   ": number the tensors from 0 in their order, and keep their sizes");
  }
  return {};
}

// Validates the caller's structs, lets the OuterRule judge the tensor, and converts its answer into
// the terms of the formula above.
Status ChooseOuterStep(weightmesh_outer* outer, const weightmesh_streaming* given_settings,
                       const weightmesh_outer_sight* given_sight, weightmesh_outer_step* result) {
  if (given_settings == nullptr || given_sight == nullptr) {
    return Invalid("streaming or sight is null: pass both");
  }
  weightmesh_streaming settings;
  weightmesh_outer_sight sight;
  OuterOptions options;
  Status status = ReadStruct("streaming", given_settings, &settings);
  if (status.ok()) status = ReadOuterOptions(settings, &options);
  if (status.ok()) status = ReadStruct("sight", given_sight, &sight);
  if (status.ok()) status = CheckSight(*outer, sight);
  if (!status.ok()) return status;
  if (sight.tensor == outer->parameters.size()) {
    outer->rule.Add(sight.name, sight.parameters);
    outer->parameters.push_back(sight.parameters);
  }
  const std::span after(sight.after, SamplesOf(sight.parameters));
  const TensorMeasure measure = {.low = static_cast<float>(sight.lowest),
                                 .high = static_cast<float>(sight.highest),
                                 .move = static_cast<float>(sight.largest_move)};
  // The trainer is blocked during this kind of sync, so the weights are still as published.
  const TensorSight seen = {.left = {sight.before, after.size()},
                            .published = after,
                            .now = after,
                            .measure = measure,
                            .steps = options.local_steps,
                            .is_trained = sight.untrained == 0};
  const OuterStep step = outer->rule.Choose(sight.tensor, options, seen);
  // The rule gives a rate and a lead, of which the momentum follows.
  constexpr double kNoLimit = std::numeric_limits<double>::infinity();
  result->only_averages = step.rate == 1 && step.lead == 0 ? 1 : 0;
  result->momentum = 1.0 + step.lead - step.rate;
  result->lead = step.lead;
  result->low = step.low == -kLargestFp32 ? -kNoLimit : step.low;
  result->high = step.high == kLargestFp32 ? kNoLimit : step.high;
  result->warning = outer->rule.TakeWarning();
  return {};
}

}  // namespace
}  // namespace weightmesh::client

weightmesh_outer* weightmesh_outer_new() { return new (std::nothrow) weightmesh_outer; }

void weightmesh_outer_free(weightmesh_outer* outer) { delete outer; }

// Tells the caller which values of a tensor to sample.
size_t weightmesh_outer_places(uint64_t parameters, uint64_t* places) {
  const uint32_t count = places == nullptr ? 0 : weightmesh::SamplesOf(parameters);
  for (uint32_t k = 0; k < count; ++k) places[k] = weightmesh::SamplePlace(parameters, k);
  return count;
}

weightmesh_status weightmesh_outer_choose(weightmesh_outer* outer,
                                          const weightmesh_streaming* streaming,
                                          const weightmesh_outer_sight* sight,
                                          weightmesh_outer_step* step) try {
  namespace client = weightmesh::client;
  client::ResultStruct<weightmesh_outer_step> result("step", step);
  if (outer == nullptr || step == nullptr || !result.status().ok()) return WEIGHTMESH_INVALID;
  const client::Status status = client::ChooseOuterStep(outer, streaming, sight, result.get());
  outer->refusal = status.message;
  if (!status.ok()) result.get()->warning = outer->refusal.c_str();
  return status.code;
} catch (const std::bad_alloc&) {
  return WEIGHTMESH_RESOURCES;
}
