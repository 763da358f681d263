// Builds the tables that map each *fragment* of a model to the trainer's tensors, and to the buffer
// that peers read. A run with fragments syncs one of them per round, and the CPU and GPU loops walk
// through these tables. One cursor moves through the tensors while the blocks are filled in order.
//
// Terms:
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - A *cell* is 2,048 consecutive values of a block, and no range crosses its ends.
// - A *stretch* is the part of one tensor in a segment, and a *part* is that in the whole fragment.
//
// Ideally each piece is a range of its own, because tensors differ in scale. But a block has
// limited room for headers, so with many tiny tensors, neighbors share a range.
//
// PlanFragments is the entry point. CutIntoBlocks gives it a fragment's blocks, and AddRanges fills
// in the pieces and ranges of each. `first` in a piece or a range counts from the start of its
// block, and `offset` from the start of its tensor. `model.BeginOf(k)` is the index of fragment k's
// first value in the concatenation of all tensors, and `model.wire` is the number format on the
// network.
#include "client/src/weights/fragment_plan.h"

#include <algorithm>

namespace weightmesh::client {
namespace {

// The next parameter of the flattened model.
struct TensorCursor {
  uint32_t tensor = 0;
  uint64_t offset = 0;
  uint32_t stretches = 0;  // how many stretches have begun before it
};

// Cuts the last block of `plan` into pieces, at the ends of tensors and of cells. Returns the
// number of pieces in each cell.
std::vector<uint32_t> AddPieces(const FragmentedModel& model, TensorCursor* at,
                                FragmentPlan* plan) {
  const Block& block = plan->blocks.back();
  std::vector<uint32_t> cells;
  for (uint32_t first = 0; first < block.parameters;) {
    // Skips the tensors that are used up or have no parameters of their own.
    while (at->offset == model.tensor_parameters[at->tensor]) {
      ++at->tensor;
      at->offset = 0;
    }
    const uint32_t in_cell = first % kStreamRangeParameters;
    const auto taken = static_cast<uint32_t>(
        std::min<uint64_t>(model.tensor_parameters[at->tensor] - at->offset,
                           std::min(block.parameters - first, kStreamRangeParameters - in_cell)));
    // A stretch begins with each tensor and with each segment. `block.index` counts within the
    // segment.
    const bool begins_segment = block.index == 0 && first == 0;
    if (at->offset == 0 || begins_segment) ++at->stretches;
    const bool is_statistic = !model.is_statistic.empty() && model.is_statistic[at->tensor];
    plan->pieces.push_back({.offset = at->offset,
                            .tensor = at->tensor,
                            .block = static_cast<uint32_t>(plan->blocks.size() - 1),
                            .first = first,
                            .parameters = taken,
                            .stretch = at->stretches - 1,
                            .is_statistic = is_statistic ? 1u : 0u});
    if (in_cell == 0) cells.push_back(0);
    ++cells.back();
    at->offset += taken;
    first += taken;
  }
  return cells;
}

// The most ranges that one cell may have, so that the block needs at most `room` headers. There is
// always room for one range per cell.
uint32_t RangesPerCell(const std::vector<uint32_t>& cells, uint32_t room) {
  for (uint32_t ranges_per_cell = room; ranges_per_cell > 1; --ranges_per_cell) {
    uint32_t ranges = 0;
    for (const uint32_t pieces : cells) ranges += std::min(pieces, ranges_per_cell);
    if (ranges <= room) return ranges_per_cell;
  }
  return 1;
}

// Cuts the last block of `plan` into pieces, and groups those evenly into ranges.
void AddRanges(const FragmentedModel& model, TensorCursor* at, FragmentPlan* plan) {
  auto next_piece = static_cast<uint32_t>(plan->pieces.size());
  const std::vector<uint32_t> cells = AddPieces(model, at, plan);
  Block& block = plan->blocks.back();
  uint32_t ranges_per_cell = kStreamRangeParameters;
  // Only formats of up to 8 bits have headers, which follow the values in the block.
  if (WireBits(model.wire) <= 8) {
    const uint32_t code_bytes = (block.parameters * WireBits(model.wire) + 7) / 8;
    // These give the byte at which the headers begin, and how many fit before the block's end.
    block.headers = Int8RangesOffset(code_bytes);
    ranges_per_cell = RangesPerCell(cells, Int8RangesRoom(code_bytes, block.bytes));
  }
  block.first_range = static_cast<uint32_t>(plan->ranges.size());
  for (const uint32_t pieces : cells) {
    const uint32_t ranges = std::min(pieces, ranges_per_cell);
    for (uint32_t k = 0; k < ranges; ++k) {
      const uint32_t count = pieces * (k + 1) / ranges - pieces * k / ranges;
      const StreamPiece& first = plan->pieces[next_piece];
      const StreamPiece& last = plan->pieces[next_piece + count - 1];
      plan->ranges.push_back({.block = first.block,
                              .first = first.first,
                              .parameters = last.first + last.parameters - first.first,
                              .first_piece = next_piece,
                              .pieces = count});
      next_piece += count;
    }
    block.ranges += ranges;
  }
}

}  // namespace

// The parts of one fragment. The outer optimizer judges each by a few hundred samples of its
// values. Buffers such as running means get no outer step, and so have no part.
std::vector<StreamPart> PartsOf(const FragmentedModel& model, uint32_t fragment) {
  std::vector<StreamPart> parts;
  uint64_t tensor_end = 0;
  for (uint32_t tensor = 0; tensor < model.tensor_parameters.size(); ++tensor) {
    const uint64_t tensor_begin = tensor_end;
    tensor_end += model.tensor_parameters[tensor];
    const uint64_t begin = std::max(tensor_begin, model.BeginOf(fragment));
    const uint64_t end = std::min(tensor_end, model.BeginOf(fragment + 1));
    if (begin >= end || (!model.is_statistic.empty() && model.is_statistic[tensor])) continue;
    parts.push_back({.offset = begin - tensor_begin,
                     .first = begin,
                     .parameters = end - begin,
                     .tensor = tensor,
                     .first_sample = static_cast<uint32_t>(CountSamples(parts))});
  }
  return parts;
}

// The samples of all parts follow each other in one array, whose size this returns.
size_t CountSamples(std::span<const StreamPart> parts) {
  return parts.empty() ? 0 : size_t{parts.back().first_sample} + SamplesOf(parts.back().parameters);
}

// Copies one part's samples. Their number and places depend only on its size, so each sync samples
// the same weights.
void CopySamples(const float* values, uint64_t parameters, float* samples) {
  for (uint32_t k = 0; k < SamplesOf(parameters); ++k) {
    samples[k] = values[SamplePlace(parameters, k)];
  }
}

// Builds the tables of all fragments, in one walk through the model.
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
