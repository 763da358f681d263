// Doctor: examines this daemon for weightmeshctl doctor, and helps the doctors of other daemons.
// Used on the executor's thread.
//
// An examination runs from top to bottom on a thread of its own, because it waits for disks and for
// other daemons.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "absl/status/statusor.h"
#include "daemon/control/peer/peer_client.h"
#include "daemon/core/node/node_core.h"
#include "daemon/runtime/attach/snapshot_devices.h"
#include "daemon/runtime/doctor/test_pulls.h"
#include "daemon/runtime/reach/port_trials.h"
#include "daemon/runtime/reach/router.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"
#include "proto/weightmesh/v1/doctor.pb.h"

namespace weightmesh {

// All pointers must outlive the doctor.
struct DoctorOptions {
  const v1::DaemonConfig* config;
  const NodeCore* core;
  SnapshotDevices* devices;
  DataPlane* data_plane;
  Executor* executor;
  // Used on the executor's thread only, so it may end before the doctor, but after the executor.
  PeerClient* peers;
  Router* router;
  bool is_translated;                                 // as in config/own_address.h
  std::function<bool(const std::string& ip)> is_own;  // whether an interface here has the address
  // Opens the data link to another daemon, unless it is open already.
  std::function<void(NodeId, const std::string& address, std::function<void(absl::Status)> done)>
      link;
};

class Doctor {
 public:
  template <typename T>
  using Done = std::function<void(absl::StatusOr<T>)>;

  // ResourceExhausted when descriptors run out.
  static absl::StatusOr<std::unique_ptr<Doctor>> Create(DoctorOptions options);
  ~Doctor() { Stop(); }

  // As for MeshService.Examine and PeerService.TryBack. Each calls `done` once, on any thread,
  // unless the daemon stops before.
  void Examine(Done<v1::Examination> done);
  void TryBack(const v1::TryBackRequest& request, Done<v1::TryBackReply> done);

  // Handles an event of the data plane. True: the core must not see it.
  bool Take(const Event& event) {
    if (pulls_->ServeIfTest(event)) return true;
    pulls_->Observe(event);
    return false;
  }

  // Ends an examination that is under way. Call it after the executor has ended, and before the
  // data plane stops. Idempotent.
  void Stop();

 private:
  // What the examination's thread needs from the executor's.
  struct Start {
    v1::Examination found;
    std::vector<NodeInfo> peers;  // to call
    absl::StatusOr<Device*> gpu;
  };

  Doctor(DoctorOptions options, std::unique_ptr<TestPulls> pulls);

  // On the executor's thread.
  Start MakeStart() const;
  std::vector<std::string> DataAddresses() const;
  void CallPeers(const std::vector<NodeInfo>& peers,
                 std::function<void(std::vector<v1::CalledPeer>)> done);
  void CallPeer(const NodeInfo& called, std::function<void(v1::CalledPeer)> done);
  void FinishCall(v1::CalledPeer peer, const std::string& dialed,
                  const std::vector<std::string>& data_addresses,
                  const std::function<void(v1::CalledPeer)>& done);

  // On the examination's thread.
  v1::Examination Run(Start start);
  void ExaminePorts(v1::Examination* found);
  void LookForLostReplies(const v1::TestPull& pull, v1::Examination* found);
  struct Source {
    NodeId node;
    std::string address;    // empty: this daemon itself
    uint32_t halvings = 0;  // of the first piece
  };
  static Source ChooseSource(const v1::Examination& found, bool needs_gpu);
  v1::TestPull Measure(const Source& source, Device* device);
  std::string PullPieces(const Source& source, std::shared_ptr<TestMemory> landing,
                         v1::TestPull* pull);
  // Runs `start` on the executor's thread, and waits until it has called `done`. nullopt if the
  // daemon stops, or after `limit`; then `start` may still run, so it must own what it uses.
  // While `goes_on` returns true, the limit is kPiecePatience.
  template <typename T>
  std::optional<T> Await(absl::Duration limit,
                         std::function<void(std::function<void(T)> done)> start,
                         std::function<bool()> goes_on = nullptr);

  const DoctorOptions options_;
  PortTrials ports_;
  const std::unique_ptr<TestPulls> pulls_;
  std::thread thread_;
  std::atomic<bool> examining_{false};
  std::atomic<bool> stopping_{false};
};

}  // namespace weightmesh
