// TransferTrainer: a simulated trainer that sends or receives an exact copy of state, and verifies
// each chunk. A part of the state is modeled by its size and one number that stands for its
// content.
//
// Such a *transfer* gives a joiner the optimizer's state, for example. The *winner* is the member
// whose state all others copy. It first sends a *manifest* (part 0) with each part's size and
// checksum, and a receiver then asks for the parts that differ from its own. Chunks pass through
// the slots of a *window* in shared memory, and the daemon assigns one task for each chunk.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "proto/transfer.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::sim {

class TransferTrainer {
 public:
  using Parts = std::vector<transfer::ManifestEntry>;

  // `winner` holds the parts that this trainer should end up with. `sim` must outlive this.
  TransferTrainer(Simulator* sim, uint32_t node, Parts own, Parts winner)
      : sim_(sim), node_(sim->node(node)), own_(std::move(own)), winner_(std::move(winner)) {}

  // Declines that part, even if it differs from the winner's. Parts are numbered from 1.
  void Ignore(uint32_t part) { differences_.ignored.push_back(part); }
  void Begin(transfer::Request request, uint32_t slots = transfer::kWindowSlots) {
    request.parts = own_.size();
    window_ = std::make_shared<SimArena>(ReplicaId{}, 0, 0);
    window_->window.resize(slots);
    attach_ = node_.OpenWindow(window_, [this](const Action& action) { On(action); });
    node_.Post(kDelay, TransferRequested{attach_, std::move(request), slots});
  }
  void Hang() { hangs_ = true; }
  void Kill() {
    Hang();
    node_.Post(kDelay, TrainerGone{attach_});
  }

  const std::optional<EndTransfer>& end() const { return end_; }
  bool has_succeeded() const { return end_.has_value() && end_->code == attach::ReplyCode::kOk; }
  bool is_over() const { return window_->freed || !node_.process().is_up(); }
  // The bytes of parts that it has sent, and those that it has received.
  uint64_t bytes_read() const { return bytes_read_; }
  uint64_t bytes_taken() const { return bytes_taken_; }

 private:
  static constexpr absl::Duration kDelay = absl::Microseconds(50);
  using Kind = transfer::Report::Kind;

  static SimSegment ChunkOf(const Parts& parts, const transfer::Task& task) {
    uint64_t content = 0;
    for (uint32_t part = 1; part <= parts.size(); ++part) {
      if (task.part == 0 || task.part == part)
        content = Hash64({content, parts[part - 1].checksum});
    }
    const SimBlock half{.seal = Hash64({content, task.part, task.offset, task.bytes})};
    return {half, half};
  }

  void Require(bool holds, const char* promise) {
    if (!holds) sim_->ledger().Violate(std::string("broken: ") + promise);
  }

  void On(const Action& action) {
    if (const auto* assigned = std::get_if<AssignTask>(&action)) {
      if (!hangs_) SendOrReceiveChunk(assigned->task);
      return;
    }
    Require(!end_.has_value(), "a transfer ends once");
    end_ = std::get<EndTransfer>(action);
    uint64_t wanted = 0;
    for (const uint32_t part : differences_.wanted) wanted += winner_[part - 1].bytes;
    Require(!has_succeeded() || (has_compared_ && bytes_taken_ == wanted),
            "success means all bytes");
  }

  void SendOrReceiveChunk(const transfer::Task& task) {
    SimArena::InboxBuffer& slot = window_->window.at(task.slot);
    // `arrival` numbers the received chunks from 1. With 0, the task is to write a chunk for
    // sending.
    const bool is_arrival = task.arrival != 0;
    if (!is_arrival) slot = {ChunkOf(own_, task)};
    if (is_arrival && (slot.damaged || task.arrival != arrivals_ + 1)) {
      return node_.Post(kDelay, TransferReported{attach_, {Kind::kRejected}});
    }
    Require(slot.blocks == ChunkOf(winner_, task), "a slot holds the winner's chunk");
    arrivals_ += is_arrival ? 1 : 0;
    node_.Post(kDelay, TransferReported{attach_, {Kind::kDone}});
    if (task.part == 0) return CompareWithManifest();
    transfer::Task& last = is_arrival ? last_received_ : last_sent_;
    Require(task.part >= last.part &&
                task.offset == (task.part == last.part ? last.offset + last.bytes : 0),
            "each byte passes once, in order");
    last = task;
    (is_arrival ? bytes_taken_ : bytes_read_) += task.bytes;
  }

  void CompareWithManifest() {
    has_compared_ = true;
    std::vector<uint64_t> sizes;
    for (uint32_t part = 1; part <= own_.size(); ++part) {
      sizes.push_back(winner_[part - 1].bytes);
      if (own_[part - 1] != winner_[part - 1] && !differences_.Ignores(part))
        differences_.wanted.push_back(part);
    }
    node_.Post(kDelay, TransferReported{attach_, {Kind::kCompared, sizes, differences_}});
  }

  Simulator* const sim_;
  SimNode& node_;
  const Parts own_;
  const Parts winner_;
  transfer::Differences differences_;
  std::shared_ptr<SimArena> window_;
  AttachId attach_{};
  std::optional<EndTransfer> end_;
  transfer::Task last_sent_;
  transfer::Task last_received_;
  uint64_t arrivals_ = 0;
  uint64_t bytes_read_ = 0;
  uint64_t bytes_taken_ = 0;
  bool has_compared_ = false;
  bool hangs_ = false;
};

}  // namespace weightmesh::sim
