// FakeDaemon: acts as the daemon for one trainer in the test's own process: at the attach socket
// and on the control page. A test sets callbacks to change its behaviour. The constructor starts
// its thread.
#pragma once

#include <atomic>
#include <condition_variable>
#include <functional>
#include <mutex>
#include <string>
#include <thread>
#include <vector>

#include "client/src/base/unique_fd.h"
#include "proto/arena_layout.h"
#include "proto/attach.h"
#include "proto/control_page.h"

namespace weightmesh::client {

class FakeDaemon {
 public:
  // These run on the daemon's thread. Set them before the trainer attaches.
  std::function<void(const attach::AttachRequest&)> on_request;  // default: Accept
  std::function<void(const control_page::Command&)> on_command;  // after FakeDaemon has handled it
  std::function<void()> on_leave;                                // default: reply
  std::string gives_blob;                                        // given to a trainer that joins
  // Whether the daemon makes the slot READABLE again at kPublish.
  std::atomic<bool> frees_slots{true};
  // Runs at kCollect, and may fill the table. If it returns true, the daemon delivers the round.
  std::function<bool(uint64_t round)> on_collect = [](uint64_t) { return true; };
  std::atomic<bool> takes_commands{true};
  std::atomic<bool> reads_request{true};
  // May change the offer that OfferArena sends.
  std::function<void(attach::ArenaOffer*, control_page::ControlPage*)> change_offer;
  int descriptors_sent = attach::kDescriptorCount;
  uint64_t publish_wait_us = 10'000'000;
  uint64_t collect_wait_us = 10'000'000;

  FakeDaemon();
  ~FakeDaemon();

  const std::string& socket_path() const { return socket_path_; }

  // Call these on the daemon's thread:
  void Accept();      // OfferArena, and then a reply that accepts the trainer
  void OfferArena();  // creates the arena, and waits until the trainer has mapped it
  void Send(attach::MessageType type, const std::string& payload,
            uint16_t version = kProtocolVersion);
  void SendRaw(const std::string& bytes);
  void HangUp();
  // Writes a segment of `flat`, the whole model of the source, with its checksums into the inbox,
  // and adds it to the table.
  void Deliver(uint32_t segment, uint32_t buffer, uint64_t round, uint64_t source,
               const std::vector<float>& flat);
  void SetOutcome(uint32_t segment, uint32_t outcome);
  void Freeze(uint64_t round);

  // Call these on any thread:
  void RingTrainer();
  void RingDaemon();  // as the trainer would
  control_page::ControlPage& page() { return *page_; }
  control_page::CollectedSegment& collected(uint32_t segment);
  control_page::MixedSegment mixed(uint32_t segment);
  std::byte* inbox(uint32_t buffer) { return snapshots_ + layout_.InboxOffset(buffer); }
  std::byte* slot(uint32_t slot) { return snapshots_ + layout_.SlotOffset(slot); }
  const ArenaLayout& layout() const { return layout_; }
  const attach::AttachRequest& request() const { return request_; }
  // Waits, at most 10 s, until the trainer has set a blob of `bytes`, and returns it.
  std::string WaitForBlob(size_t bytes);
  // Waits, at most 10 s, for the end of the newest connection. Returns whether it has ended.
  bool WaitForHangUp();
  std::vector<control_page::Command> Commands();

 private:
  void MakeArena();
  void FreeArena();
  void ThreadMain();
  void Serve();
  bool ReadMessage(attach::MessageType* type, std::string* payload);
  void TakeCommands();
  void Take(const control_page::Command& command);

  std::string folder_;
  std::string socket_path_;
  UniqueFd listener_;
  UniqueFd stop_;
  UniqueFd connection_;
  UniqueFd control_file_;
  UniqueFd snapshot_file_;
  UniqueFd daemon_doorbell_;
  UniqueFd trainer_doorbell_;
  attach::AttachRequest request_;
  ArenaLayout layout_;
  std::byte* control_ = nullptr;
  std::byte* snapshots_ = nullptr;
  control_page::ControlPage* page_ = nullptr;
  uint64_t taken_ = 0;

  std::mutex mutex_;
  std::condition_variable changed_;
  bool hung_up_ = false;                         // guarded by mutex_
  std::string blob_;                             // guarded by mutex_
  std::vector<control_page::Command> commands_;  // guarded by mutex_
  std::thread thread_;
};

}  // namespace weightmesh::client
