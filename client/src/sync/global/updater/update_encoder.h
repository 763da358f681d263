// UpdateEncoder: makes the values of this replica's *updates*. An update is the trainer's weights
// minus the shared model, for one *segment* (slice) of it. A segment consists of *pieces*, each a
// tile of one tensor, whose flags tell the receiver how to average them. It runs on the trainer's
// thread.
//
// A Draft goes through Begin, Encode, Classify and Finish. The size of a change is known only after
// Encode, so Classify may ask for a second Encode with more bits.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "client/src/sync/global/updater/load_tracker.h"
#include "client/src/sync/global/updater/passes.h"
#include "client/src/sync/global/updater/update_monitor.h"

namespace weightmesh::client::global {

class UpdateEncoder {
 public:
  struct Draft {
    uint32_t segment = 0;
    UpdateMonitor::Span training;                 // since the segment's last update
    std::vector<uint8_t> flags = {};              // by piece, as in global/format/code.h
    std::shared_ptr<Code> code = {};              // the quantized values
    std::vector<UpdateMonitor::Move> moves = {};  // by piece: how far it has moved
  };
  struct Occasion {
    bool is_merge = false;  // the weights hold training from the other side of a network partition
    bool is_consensus = false;  // the script has asked for an exact average
  };
  struct Verdict {
    bool is_finite = true;
    bool has_jumped = false;  // an unintended change is implausibly large
    bool needs_more_bits = false;
  };
  struct Summary {
    float normal_rms = 0;  // for UpdateMessage::normal_rms
    double squares = 0;    // the sum over the pieces that training has changed
    uint8_t flags = 0;     // the union over all pieces
  };

  // All must outlive this.
  UpdateEncoder(const GlobalModel* model, const LoadTracker* loads, UpdateMonitor* monitor)
      : model_(*model), loads_(*loads), monitor_(*monitor) {}

  // Counts the weight decay from now on. Call it when the weights equal the shared model.
  void Restart(const Weights& weights);

  // Sets the flags that are known before the values have been measured.
  Draft Begin(uint32_t segment, const UpdateMonitor::Span& training, Occasion occasion,
              const Weights& weights) const;
  // Also runs the work that is queued in `passes`. With 0 `bits` the updates carry no values.
  Status Encode(const Weights& weights, uint32_t bits, Passes* passes,
                std::span<Draft> drafts) const;
  // Sets the flags that depend on the size of each piece's change. An unusual one gets no momentum,
  // and a large one also gets 32 bits.
  Verdict Classify(Draft* draft) const;
  // Completes `draft.code`, which the caller must then send.
  Summary Finish(const Draft& draft, const Weights& weights);

 private:
  const GlobalModel& model_;
  const Layout& layout_ = model_.layout();
  const LoadTracker& loads_;
  UpdateMonitor& monitor_;
  // By piece: Weights::decay, which accumulates, at its last update.
  std::vector<double> decays_ = std::vector<double>(layout_.pieces);
};

}  // namespace weightmesh::client::global
