// TestPulls: pulls test data from other daemons, and gives it to them, as replicas do with
// segments. Used on the executor's thread.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>

#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/core/messages/events.h"
#include "daemon/runtime/attach/snapshot_devices.h"
#include "daemon/runtime/doctor/test_memory.h"
#include "daemon/runtime/loop/timer.h"

namespace weightmesh {

class TestPulls {
 public:
  // `problem`: why no data has come, for people; empty: it has.
  using Done = std::function<void(std::string problem)>;

  // After its last piece, a reader may ask for another one within this time. Then it is the turn of
  // other readers.
  static constexpr absl::Duration kTurn = absl::Seconds(1);

  // The pointers must outlive this. ResourceExhausted when descriptors run out.
  static absl::StatusOr<std::unique_ptr<TestPulls>> Create(SnapshotDevices* devices,
                                                           DataPlane* data_plane,
                                                           Executor* executor);

  // Pulls one piece from `source`, out of memory of the same kind as `landing`. Calls `done` once,
  // unless the data plane stops before. A silent source may never answer. The piece has
  // kTestPieceBytes >> halvings.
  void Pull(NodeId source, uint32_t halvings, std::shared_ptr<TestMemory> landing, Done done);
  // Whether the data of the last pull has begun to come. Any thread.
  bool is_receiving() const { return is_receiving_; }
  // Cancels all pulls. Their memory lives on until no data can land there any more.
  void Cancel();

  // Answers a request for test data. False: the event is something else, which the core must see.
  bool ServeIfTest(const Event& event);
  // Follows this object's own transfers. The core sees these events, too, and ignores their ids,
  // which it did not give.
  void Observe(const Event& event);

  // Call it after the executor has ended, and before the data plane stops.
  void Stop();

 private:
  // The core counts its own requests and sends from 1.
  static constexpr uint64_t kFirstId = uint64_t{1} << 63;

  struct OpenPull {
    std::shared_ptr<TestMemory> landing;
    Done done;
    wire::Verdict verdict = wire::Verdict::kData;  // the source's answer
  };

  TestPulls(SnapshotDevices* devices, DataPlane* data_plane)
      : devices_(devices), data_plane_(data_plane) {}
  void Serve(const PullRequest& request);
  void EndTurn();
  // The source's verdict for this request. For kData, `memory_` has the right kind.
  wire::Verdict Prepare(const PullRequest& request);
  void OnPullEnded(RequestId request, PullEnd end);

  SnapshotDevices* const devices_;
  DataPlane* const data_plane_;
  std::map<RequestId, OpenPull> open_;
  uint64_t last_request_ = kFirstId;
  std::atomic<bool> is_receiving_{false};

  // As a source: the memory that `reader_` pulls from; null between two readers.
  std::shared_ptr<TestMemory> memory_;
  NodeId reader_;
  bool sending_ = false;
  uint64_t last_send_ = kFirstId;
  std::unique_ptr<Timer> end_of_turn_;
};

}  // namespace weightmesh
