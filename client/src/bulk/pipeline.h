// Pipeline: carries out one rank's Plan of a large collective, chunk by chunk, in the slots of its
// window (proto/bulk.h). It has no clock or I/O: the owner passes it the daemon's notes, calls
// Advance while has_work(), and sends the notes that this returns.
//
// A *task* is one step for one chunk. Tasks begin in the order of the plan, each when it can have
// all its slots, and end in any order. Each chunk is verified before it is used or passed on.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <span>
#include <tuple>
#include <utility>
#include <vector>

#include "client/src/bulk/plan.h"

namespace weightmesh::bulk {

class Pipeline {
 public:
  struct Memory {
    const std::byte* data = nullptr;  // this rank's, which must not change meanwhile
    // By source: where the bytes go that this rank wants. A result may only overlap the data if it
    // is a copy of that very data.
    std::vector<std::byte*> results = {};
    std::span<std::byte> window = {};  // with at least kSlotsMin slots
  };

  // The memory must outlive this. REQUIRES: call.IsValid().
  Pipeline(Call call, uint32_t own, Memory memory);

  // Returns false if the note is not due, or its chunk is damaged. The collective has then failed.
  bool On(const Note& note);
  // Begins tasks, and copies or reduces a few chunks. Returns the offers and fetches that follow.
  std::vector<Note> Advance();

  bool has_work() const { return !due_.empty() || CanBegin(); }
  bool is_done() const { return tasks_.empty() && steps_.empty(); }
  // The bytes of the tasks that have ended, and of all.
  uint64_t done_bytes() const { return done_bytes_; }
  uint64_t total_bytes() const { return total_bytes_; }

 private:
  struct Task {
    const Step* step = nullptr;
    uint64_t chunk = 0;  // its number within the stream
    uint64_t begin = 0;  // within the data
    uint32_t bytes = 0;  // of the data
    uint32_t result_slot = 0;
    std::vector<uint32_t> input_slots = {};  // of a reduction, for the inputs of other ranks
    size_t open_notes = 0;
  };

  bool CanBegin() const;
  void Begin(std::vector<Note>* notes);
  void Work(uint32_t result_slot, std::vector<Note>* notes);
  void End(uint32_t result_slot);
  uint32_t TakeSlot();
  std::byte* SlotAt(uint32_t slot) const { return &memory_.window[size_t{slot} * kSlotBytes]; }
  // The note's size is that of the task's data or of its partial result, and the checksum.
  Note NoteOf(const Task& task, Note::Kind kind, uint32_t rank, uint32_t slot,
              bool is_partial) const;
  uint64_t ChecksumOf(const Note& note) const;

  const Call call_;
  const uint32_t own_;
  const Memory memory_;
  const Plan plan_;
  // The steps that have chunks left, each with the number of its next one, in their order.
  std::deque<std::pair<const Step*, uint64_t>> steps_;
  std::map<uint32_t, Task> tasks_;  // by result_slot
  std::deque<uint32_t> due_;        // the tasks whose inputs have all arrived
  std::vector<uint32_t> free_slots_;
  // The open notes by slot, peer and tag, each with its task.
  std::map<std::tuple<uint32_t, Address, uint64_t>, std::pair<Note, uint32_t>> open_;
  size_t reserved_notes_ = 0;  // all that the present tasks need
  uint64_t done_bytes_ = 0;
  uint64_t total_bytes_ = 0;
};

}  // namespace weightmesh::bulk
