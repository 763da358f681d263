// AttachWorld: the attach socket, trainers and core of one daemon, on one thread. A list of steps
// controls the trainers. AttachWorld also provides the clock, the transfers and another daemon. So
// the same steps give the same events, except for the moment when memory is registered or freed.
#pragma once

#include <array>
#include <chrono>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "cuda/host_device.h"
#include "daemon/core/node/node_core.h"
#include "daemon/runtime/attach/trainers.h"
#include "daemon/runtime/loop/core_loop.h"
#include "daemon/runtime/loop/data_plane.h"
#include "daemon/runtime/loop/executor.h"
#include "tests/runtime/test_trainer.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {

// One step. `who` is a trainer. The meaning of `value` depends on the kind.
struct AttachStep {
  enum class Kind {
    kAttach,       // attaches by a new socket, or by the open one, which breaks the protocol
    kJoin,         // the same, but joins a run that has started
    kLeave,        // sends that it leaves
    kClose,        // closes its socket
    kBlob,         // gives a blob
    kBlobRequest,  // asks for a blob
    kCommand,      // posts a command, valid or not, and rings the doorbell or not
    kScribble,     // overwrites its control page
    kTransfers,    // up to `value` transfers arrive
    kTime,         // time passes
    kPeer,         // the other daemon sends the state of its replica
    kPeerPulls,    // the replica of the other daemon asks for a segment
    kDrain,        // an operator drains the daemon
  };
  Kind kind{};
  uint32_t who = 0;
  uint32_t value = 0;

  std::string Describe() const;
};

class AttachWorld final : public ActionHandler {
 public:
  static constexpr uint32_t kTrainers = 4;

  struct Options {
    attach::Mode mode = attach::Mode::kLockstep;
    uint32_t replicas_min = 2;
    // If two live replicas at two daemons have one name, the daemon with the lower node_id keeps
    // it.
    bool has_lower_id = true;
  };

  explicit AttachWorld(const Options& options);
  ~AttachWorld() override;

  // Executes all steps, and writes each to standard error before. Then all trainers go. Checks that
  // the daemon has freed everything, and that it still serves. Call it once.
  void Play(const std::vector<AttachStep>& steps);

  // How often the daemon has asked other daemons for a blob.
  int blobs_asked_for() const { return blobs_asked_for_; }

  void Handle(const Action& action) override;

 private:
  struct Player {
    std::optional<TestTrainer> socket;
    std::vector<FileDescriptor> descriptors;  // those of the last arena
    control_page::ControlPage* page = nullptr;
  };
  struct OpenPull {
    PullRequest request;
    MemoryRegion landing;
  };

  // Runs `next` when the daemon has read everything from its sockets.
  void AfterServing(std::function<void()> next, int turns = 4);
  void Take(const std::vector<AttachStep>& steps, size_t next);
  void Take(const AttachStep& step);
  void End();
  void CheckThatItServes();

  void Attach(Player* player, uint32_t value, bool joins);
  void PostCommand(Player* player, uint32_t value);
  void Read(Player* player);
  void Close(Player* player);

  void Feed(const Event& event);
  void Pass(absl::Duration time);
  void Deliver(uint32_t count);
  void Later(std::function<void()> arrives) { under_way_.push_back(std::move(arrives)); }
  void EndPull(RequestId id, PullEnd end);
  SyncMessage PeerMessage();
  void PeerPulls(uint32_t value);
  void Look();

  // Trainers executes all actions that have no method here.
  template <typename ActionType>
  void Run(const ActionType& action) {
    trainers_->Run(action);
  }
  void Run(const StartPull& action);
  void Run(const CancelPull& action);
  void Run(const AnswerPull& action);
  void Run(const StartSend& action);
  void Run(const CutLink&) {}
  void Run(const ForgetNode&) {}
  void Run(const ReleaseName&) {}
  void Run(const Sync& action);
  void Run(const Probe& action);
  void Run(const Gossip& action);
  void Run(const AnswerGossip&) {}
  void Run(const swim::IndirectProbe& action);
  void Run(const swim::AnswerIndirectProbe&) {}
  void Run(const Connect& action);
  void Run(const KeepMembers&) {}
  void Run(const KeepGeneration&) {}
  void Run(const Drained&) {}
  void Run(const EndDaemon&) {}
  void Run(const NotifyLauncher&) {}
  void Run(const AnswerSteer&) {}
  void Run(const SendMemberMessage&) {}
  void Run(const Log&) {}

  const Options options_;
  const TemporaryFolder folder_;
  const std::string path_ = folder_ / "attach.sock";
  NodeInfo self_;
  NodeInfo peer_;
  absl::Time now_ = absl::UnixEpoch() + absl::Seconds(1000);
  std::unique_ptr<SnapshotDevices> devices_;
  std::unique_ptr<Executor> executor_;
  std::unique_ptr<DataPlane> data_plane_;
  std::unique_ptr<Trainers> trainers_;
  std::unique_ptr<NodeCore> core_;

  bool stepping_ = false;
  std::vector<Event> later_events_;  // events that came while the core handled another one
  std::deque<std::function<void()>> under_way_;
  std::map<RequestId, OpenPull> pulls_;

  std::array<Player, kTrainers> players_;
  size_t descriptors_before_ = 0;  // open descriptors before the first trainer came
  std::chrono::steady_clock::time_point end_by_;
  int blobs_asked_for_ = 0;
  bool drained_ = false;
  uint32_t peer_name_ = 0;
  ReplicaState peer_state_ =
      ReplicaState::kLeft;  // state of its replica; kLeft: its syncs do not mention the replica
  uint64_t peer_life_ = 1;
  uint64_t peer_messages_ = 0;
  uint64_t peer_requests_ = 0;
};

}  // namespace weightmesh
