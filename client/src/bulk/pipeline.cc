// Runs the tasks of a large collective. Begin takes a task's slots and fetches its inputs, Work
// computes its result and offers that to the readers, and End frees the last slot when all have it.
// A copy needs only that one slot, in which a chunk arrives and from which it leaves again.
#include "client/src/bulk/pipeline.h"

#include <algorithm>
#include <cstring>

#include "proto/segment_seal.h"

namespace weightmesh::bulk {
namespace {

// After this many tasks their offers leave, so that the link does not wait for a whole window.
constexpr int kTasksPerAdvance = 4;

size_t SlotsOf(const Step& step) { return step.work == Step::Work::kCopy ? 1 : step.inputs.size(); }
size_t NotesOf(const Step& step) { return step.inputs.size() + step.readers.size(); }

}  // namespace

Pipeline::Pipeline(Call call, uint32_t own, Memory memory)
    : call_(std::move(call)), own_(own), memory_(std::move(memory)), plan_(MakePlan(call_, own)) {
  for (const Step& step : plan_.steps) {
    if (step.begin != step.end) steps_.emplace_back(&step, 0);
    total_bytes_ += step.end - step.begin;
  }
  // The slot that was freed last is used first, so a small collective touches few pages.
  for (size_t slot = memory_.window.size() / kSlotBytes; slot > 0; --slot)
    free_slots_.push_back(slot - 1);
}

bool Pipeline::CanBegin() const {
  if (steps_.empty()) return false;
  const Step& step = *steps_.front().first;
  return SlotsOf(step) <= free_slots_.size() && reserved_notes_ + NotesOf(step) <= kOpenNotesMax;
}

std::vector<Note> Pipeline::Advance() {
  std::vector<Note> notes;
  while (CanBegin()) Begin(&notes);
  for (int count = 0; count < kTasksPerAdvance && !due_.empty(); ++count) {
    Work(due_.front(), &notes);
    due_.pop_front();
  }
  return notes;
}

uint32_t Pipeline::TakeSlot() {
  const uint32_t slot = free_slots_.back();
  free_slots_.pop_back();
  return slot;
}

Note Pipeline::NoteOf(const Task& task, Note::Kind kind, uint32_t rank, uint32_t slot,
                      bool is_partial) const {
  const uint64_t message =
      kind == Note::Kind::kFetch ? task.step->input_message : task.step->output_message;
  uint32_t bytes = task.bytes;
  if (is_partial)
    bytes = bytes / call_.reduction->element_bytes() * call_.reduction->partial_bytes();
  return {.peer = call_.ranks[rank].address,
          .tag = task.chunk * plan_.messages + message + 1,
          .kind = kind,
          .slot = slot,
          .bytes = bytes + kChecksumBytes};
}

// The seed makes a chunk of another collective, or of another place in this one, count as damaged.
uint64_t Pipeline::ChecksumOf(const Note& note) const {
  return BlockChecksum(SegmentSeed({.round = call_.number}), note.tag, SlotAt(note.slot),
                       note.bytes - kChecksumBytes);
}

void Pipeline::Begin(std::vector<Note>* notes) {
  const auto [step, chunk] = steps_.front();
  steps_.pop_front();
  const uint64_t begin = step->begin + chunk * plan_.chunk_bytes;
  const auto bytes =
      static_cast<uint32_t>(std::min<uint64_t>(plan_.chunk_bytes, step->end - begin));
  if (begin + bytes < step->end) steps_.emplace_back(step, chunk + 1);
  const uint32_t result_slot = TakeSlot();
  Task& task = tasks_[result_slot] = {step, chunk, begin, bytes, result_slot};
  reserved_notes_ += NotesOf(*step);
  for (const auto [rank, is_partial] : step->inputs) {
    if (rank == own_) continue;
    const uint32_t slot =
        step->work == Step::Work::kCopy ? result_slot : task.input_slots.emplace_back(TakeSlot());
    const Note& note =
        notes->emplace_back(NoteOf(task, Note::Kind::kFetch, rank, slot, is_partial));
    open_[{slot, note.peer, note.tag}] = {note, result_slot};
    ++task.open_notes;
  }
  if (task.open_notes == 0) due_.push_back(result_slot);
}

void Pipeline::Work(uint32_t result_slot, std::vector<Note>* notes) {
  Task& task = tasks_.at(result_slot);
  const Step& step = *task.step;
  std::byte* const result = SlotAt(result_slot);
  const bool is_partial = step.work == Step::Work::kReducePartly;
  const bool has_arrived = step.work == Step::Work::kCopy && step.inputs[0].rank != own_;
  if (step.work != Step::Work::kCopy) {
    std::vector<Operand> operands;
    operands.reserve(step.inputs.size());
    auto slot = task.input_slots.begin();
    for (const Step::Input& input : step.inputs) {
      operands.push_back(
          {input.rank == own_ ? memory_.data + task.begin : SlotAt(*slot++), input.is_partial});
    }
    const Reduction& reduction = *call_.reduction;
    reduction.Combine(operands, task.bytes / reduction.element_bytes(), is_partial, result);
    free_slots_.append_range(task.input_slots);
  } else if (!has_arrived) {
    std::memcpy(result, memory_.data + task.begin, task.bytes);
  }
  if (step.want.has_value()) {
    std::memcpy(memory_.results[step.want->source] + (task.begin - step.want->begin), result,
                task.bytes);
  }
  for (const uint32_t reader : step.readers) {
    const Note& note =
        notes->emplace_back(NoteOf(task, Note::Kind::kOffer, reader, result_slot, is_partial));
    open_[{result_slot, note.peer, note.tag}] = {note, result_slot};
    // A chunk that has arrived keeps its tag, and so its checksum.
    if (task.open_notes++ != 0 || has_arrived) continue;
    const uint64_t checksum = ChecksumOf(note);
    std::memcpy(result + note.bytes - kChecksumBytes, &checksum, kChecksumBytes);
  }
  if (task.open_notes == 0) End(result_slot);
}

bool Pipeline::On(const Note& note) {
  const auto found = open_.extract({note.slot, note.peer, note.tag});
  if (found.empty()) return false;
  const auto& [sent, result_slot] = found.mapped();
  const bool is_input = sent.kind == Note::Kind::kFetch;
  if (note.kind != (is_input ? Note::Kind::kArrived : Note::Kind::kSent)) return false;
  if (is_input) {
    const uint64_t checksum = ChecksumOf(sent);
    if (std::memcmp(SlotAt(sent.slot) + sent.bytes - kChecksumBytes, &checksum, kChecksumBytes) !=
        0)
      return false;
  }
  if (--tasks_.at(result_slot).open_notes != 0) return true;
  is_input ? due_.push_back(result_slot) : End(result_slot);
  return true;
}

void Pipeline::End(uint32_t result_slot) {
  const auto ended = tasks_.extract(result_slot);
  reserved_notes_ -= NotesOf(*ended.mapped().step);
  done_bytes_ += ended.mapped().bytes;
  free_slots_.push_back(result_slot);
}

}  // namespace weightmesh::bulk
