// StreamingTrainer: a simulated trainer for tests of fragments. Each gossip round then syncs only
// one part (*fragment*) of the model, which travels while the trainer computes for one `stride`. A
// fragment consists of *segments*, and each segment is modelled by one number. The trainer has no
// timers of its own: the test polls it.
#pragma once

#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "tests/sim/world/node.h"

namespace weightmesh::sim {

class StreamingTrainer final : public AttachedTrainer {
 public:
  // `request` is complete except for its attach id. `node` must outlive the trainer, and the
  // trainer must outlive the node's process. Every weight begins as `value`.
  StreamingTrainer(SimNode* node, AttachRequested request, double value, absl::Duration stride);

  // Does what is due. `now` counts from any fixed time. A replica that joins only attaches.
  void Poll(absl::Duration now);
  void PauseUntil(absl::Duration end) { computes_until_ = end; }
  void UsePeers(uint32_t peers) { peers_max_ = peers; }

  const std::vector<double>& weights() const { return weights_; }
  // REQUIRES: has_started().
  const UpdatePage& page() const { return arena_->page; }
  ReplicaId replica() const { return MakeReplicaId(request_.run_id, request_.replica_name); }
  bool has_started() const { return has_started_; }
  bool was_cut_off() const { return was_cut_off_; }
  uint64_t rounds() const { return rounds_; }
  // How many of the peers' segments it has averaged in, over all rounds.
  uint64_t arrived() const { return arrived_; }

  // The daemon's callbacks, from AttachedTrainer.
  absl::Duration OnAdmitted(std::shared_ptr<SimArena> arena) override;
  void OnProgress(const std::string& /*message*/) override {}
  void OnStarted() override { has_started_ = true; }
  void OnRefused(attach::ReplyCode code, const std::string& message) override;
  void OnLeaveFinished() override {}
  void OnDoorbell() override {}
  void OnDaemonGone() override { has_started_ = false; }
  void OnClockJump(absl::Duration /*jump*/) override {}
  void OnCutOff() override { was_cut_off_ = true; }

 private:
  void Publish();
  void Mix();
  // The weight of `segment` in the fragment that round_ syncs.
  double& Weight(uint32_t segment);
  void PostToDaemon(Event event) { node_->Post(absl::ZeroDuration(), std::move(event)); }

  SimNode* const node_;
  AttachRequested request_;
  const absl::Duration stride_;
  std::vector<double> weights_;
  std::shared_ptr<SimArena> arena_;
  bool has_started_ = false;
  bool was_cut_off_ = false;
  bool is_in_flight_ = false;   // round_ is published in slot_, and not yet averaged
  bool is_collecting_ = false;  // the daemon has been asked for the peers' data of round_
  uint32_t peers_max_ = 0;
  uint32_t slot_ = 0;
  Round round_{};
  uint64_t rounds_ = 0;
  uint64_t arrived_ = 0;
  absl::Duration computes_until_;
};

}  // namespace weightmesh::sim
