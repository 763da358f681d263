// Computes the result of a whole run in one thread. Lockstep and overlap must give the same bits.
#include <utility>

#include "client/src/kernels/kernels.h"
#include "daemon/core/run/schedule.h"
#include "daemon/core/run/view.h"
#include "proto/arena_layout.h"
#include "tests/client/weights/plain_int8.h"
#include "tests/process/testing/gossip_model.h"
#include "tests/process/testing/trainers.h"

namespace weightmesh {
namespace {

using Snapshot = std::vector<char>;  // the whole model in wire format; for int8 the values in fp32

class Reference {
 public:
  explicit Reference(const GossipOptions& options)
      : options_(options),
        bounds_(EqualSegmentBounds(options.parameters, options.segments)),
        wire_(options.wire == WireFormat::kInt8 ? WireFormat::kFp32 : options.wire),
        parameter_bytes_(WireBytesPerParameter(wire_)),
        schedule_(MakeSchedule(options.schedule, options.seed)),
        weights_(StartWeights(options)),
        snapshots_(options.replicas, Snapshot(options.parameters * parameter_bytes_)) {
    std::vector<ReplicaId> ids;
    for (int k = 0; k < options.replicas; ++k) {
      ids.push_back(MakeReplicaId(options.run_id, ReplicaName(k)));
    }
    view_ = View(ids);
    replica_of_rank_.resize(ids.size());
    for (int k = 0; k < options.replicas; ++k) replica_of_rank_[*view_.RankOf(ids[k])] = k;
  }

  std::vector<std::vector<float>> Run() {
    for (uint64_t round = 1; round <= options_.steps; ++round) {
      for (int k = 0; k < options_.replicas; ++k) {
        if (options_.learning == 0) continue;
        Learn(options_.update_seed, k, round, &weights_[k], static_cast<float>(options_.learning));
      }
      if (options_.mode == attach::Mode::kOverlap && round > 1) Mix(round - 1);
      Publish();
      if (options_.mode == attach::Mode::kLockstep) Mix(round);
    }
    if (options_.mode == attach::Mode::kOverlap) Mix(options_.steps);
    return std::move(weights_);
  }

 private:
  void Publish() {
    for (int k = 0; k < options_.replicas; ++k) {
      const bool is_int8 = options_.wire == WireFormat::kInt8;
      const std::vector<float> values =
          is_int8 ? client::PlainInt8(TensorSizes(options_.parameters), bounds_, weights_[k])
                  : weights_[k];
      client::EncodeWeights(wire_, values.data(), values.size(), snapshots_[k].data());
    }
  }

  void Mix(uint64_t round) {
    for (uint32_t nth = 0; nth < options_.peers; ++nth) MixPeer(round, nth);
  }

  void MixPeer(uint64_t round, uint32_t nth) {
    for (uint32_t rank = 0; rank < view_.size(); ++rank) {
      const int reader = replica_of_rank_[rank];
      for (uint32_t segment = 0; segment < options_.segments; ++segment) {
        const Partners partners =
            schedule_->PartnersOf(view_, Round{round}, SegmentId{segment}, rank, nth);
        const uint64_t first = bounds_[segment];
        const uint64_t offset = first * parameter_bytes_;
        client::MixWeights(wire_, 1.0f / static_cast<float>(options_.peers + 1),
                           snapshots_[replica_of_rank_[partners.source]].data() + offset,
                           snapshots_[reader].data() + offset, bounds_[segment + 1] - first,
                           weights_[reader].data() + first);
      }
    }
  }

  const GossipOptions options_;
  const std::vector<uint64_t> bounds_;
  const WireFormat wire_;
  const uint64_t parameter_bytes_;
  const std::unique_ptr<Schedule> schedule_;
  View view_;
  std::vector<int> replica_of_rank_;
  std::vector<std::vector<float>> weights_;
  std::vector<Snapshot> snapshots_;
};

}  // namespace

std::vector<std::vector<float>> ReferenceWeights(const GossipOptions& options) {
  return Reference(options).Run();
}

}  // namespace weightmesh
