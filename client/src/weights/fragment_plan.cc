// Builds the tables that map each fragment of a model to its tensors and to the blocks of the
// snapshot (fragment_plan.h). One cursor walks through the tensors while the blocks are filled in
// order.
#include "client/src/weights/fragment_plan.h"

#include <algorithm>

namespace weightmesh::client {
namespace {

// The next parameter of the flattened model.
struct TensorCursor {
  uint32_t tensor = 0;
  uint64_t offset = 0;
  uint32_t stretches = 0;  // that have begun before it
};

// Cuts the last block of `plan` into pieces, at the ends of tensors and of cells. A cell is
// kStreamRangeParameters parameters. Returns the number of pieces of each cell.
std::vector<uint32_t> AddPieces(const FragmentedModel& model, TensorCursor* at,
                                FragmentPlan* plan) {
  const Block& block = plan->blocks.back();
  std::vector<uint32_t> cells;
  for (uint32_t first = 0; first < block.parameters;) {
    while (at->offset == model.tensor_parameters[at->tensor]) {
      ++at->tensor;
      at->offset = 0;
    }
    const uint32_t in_cell = first % kStreamRangeParameters;
    const auto taken = static_cast<uint32_t>(
        std::min<uint64_t>(model.tensor_parameters[at->tensor] - at->offset,
                           std::min(block.parameters - first, kStreamRangeParameters - in_cell)));
    if (at->offset == 0 || (block.index == 0 && first == 0)) ++at->stretches;
    const bool is_statistic = !model.is_statistic.empty() && model.is_statistic[at->tensor];
    plan->pieces.push_back({at->offset, at->tensor, static_cast<uint32_t>(plan->blocks.size() - 1),
                            first, taken, at->stretches - 1, is_statistic ? 1u : 0u});
    if (in_cell == 0) cells.push_back(0);
    ++cells.back();
    at->offset += taken;
    first += taken;
  }
  return cells;
}

// The most ranges that a cell may have, so that the block has at most `room`. There is always room
// for one range a cell.
uint32_t RangesPerCell(const std::vector<uint32_t>& cells, uint32_t room) {
  for (uint32_t most = room; most > 1; --most) {
    uint32_t ranges = 0;
    for (const uint32_t pieces : cells) ranges += std::min(pieces, most);
    if (ranges <= room) return most;
  }
  return 1;
}

// Gives each piece of the last block a range. If there is too little room, neighbours share one.
void AddRanges(const FragmentedModel& model, TensorCursor* at, FragmentPlan* plan) {
  auto next = static_cast<uint32_t>(plan->pieces.size());
  const std::vector<uint32_t> cells = AddPieces(model, at, plan);
  Block& block = plan->blocks.back();
  uint32_t most = kStreamRangeParameters;
  if (WireBits(model.wire) <= 8) {
    const uint32_t code_bytes = (block.parameters * WireBits(model.wire) + 7) / 8;
    block.headers = Int8RangesOffset(code_bytes);
    most = RangesPerCell(cells, Int8RangesRoom(code_bytes, block.bytes));
  }
  block.first_range = static_cast<uint32_t>(plan->ranges.size());
  for (const uint32_t pieces : cells) {
    const uint32_t ranges = std::min(pieces, most);
    for (uint32_t k = 0; k < ranges; ++k) {
      const uint32_t count = pieces * (k + 1) / ranges - pieces * k / ranges;
      const StreamPiece& first = plan->pieces[next];
      const StreamPiece& last = plan->pieces[next + count - 1];
      plan->ranges.push_back(
          {first.block, first.first, last.first + last.parameters - first.first, next, count});
      next += count;
    }
    block.ranges += ranges;
  }
}

}  // namespace

std::vector<StreamPart> PartsOf(const FragmentedModel& model, uint32_t fragment) {
  std::vector<StreamPart> parts;
  uint64_t tensor_end = 0;
  for (uint32_t tensor = 0; tensor < model.tensor_parameters.size(); ++tensor) {
    const uint64_t tensor_begin = tensor_end;
    tensor_end += model.tensor_parameters[tensor];
    const uint64_t begin = std::max(tensor_begin, model.BeginOf(fragment));
    const uint64_t end = std::min(tensor_end, model.BeginOf(fragment + 1));
    if (begin >= end || (!model.is_statistic.empty() && model.is_statistic[tensor])) continue;
    parts.push_back({begin - tensor_begin, begin, end - begin, tensor,
                     static_cast<uint32_t>(CountSamples(parts))});
  }
  return parts;
}

size_t CountSamples(std::span<const StreamPart> parts) {
  return parts.empty() ? 0 : size_t{parts.back().first_sample} + SamplesOf(parts.back().parameters);
}

void CopySamples(const float* values, uint64_t parameters, float* samples) {
  for (uint32_t k = 0; k < SamplesOf(parameters); ++k) {
    samples[k] = values[SamplePlace(parameters, k)];
  }
}

std::vector<FragmentPlan> PlanFragments(const FragmentedModel& model) {
  std::vector<FragmentPlan> plans(model.fragments);
  TensorCursor at;
  for (uint32_t fragment = 0; fragment < model.fragments; ++fragment) {
    FragmentPlan& plan = plans[fragment];
    plan.begin = model.BeginOf(fragment);
    plan.parts = PartsOf(model, fragment);
    plan.first_stretch = at.stretches;
    const uint64_t parameters = model.BeginOf(fragment + 1) - plan.begin;
    for (const Block& block : CutIntoBlocks(model.arena, model.wire, parameters)) {
      plan.blocks.push_back(block);
      AddRanges(model, &at, &plan);
    }
    plan.end_stretch = at.stretches;
    plan.ranges.shrink_to_fit();
    plan.pieces.shrink_to_fit();
  }
  return plans;
}

}  // namespace weightmesh::client
