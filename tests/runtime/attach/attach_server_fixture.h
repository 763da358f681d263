// AttachServerTest: a real attach server on a thread of its own, with a handler that records its
// calls.
#pragma once

#include <gtest/gtest.h>

#include <condition_variable>
#include <deque>
#include <functional>
#include <future>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>

#include "daemon/runtime/attach/attach_server.h"
#include "tests/runtime/test_trainer.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {

using attach::MessageType;
using attach::ReplyCode;

// Records the calls of the server. The test's thread waits for them.
class RecordingHandler : public AttachHandler {
 public:
  void OnAttach(AttachId id, attach::AttachRequest request) override {
    Note("attach " + request.replica_name, id);
  }
  void OnArenaReady(AttachId id) override { Note("arena ready", id); }
  void OnBlob(AttachId id, std::string blob) override { Note("blob " + blob, id); }
  void OnTrainerReport(AttachId id, steering::Report report) override {
    Note("report of " + report.path, id);
  }
  void OnBlobRequest(AttachId id) override { Note("blob request", id); }
  void OnLeave(AttachId id) override { Note("leave", id); }
  void OnTransfer(AttachId id, transfer::Request) override { Note("transfer", id); }
  void OnReport(AttachId id, transfer::Report) override { Note("report", id); }
  void OnMailbox(AttachId id, const mail::Request&) override { Note("mailbox", id); }
  void OnAgentRequest(AttachId /*id*/, collective::Request /*request*/) override {}
  void OnMailReport(AttachId /*id*/, const mail::Report& /*report*/) override {}
  void OnNotes(AttachId id, std::vector<mail::Note>) override { Note("notes", id); }
  void OnBulk(AttachId id) override { Note("window", id); }
  void OnBulkNotes(AttachId id, std::vector<bulk::Note> /*notes*/) override { Note("notes", id); }
  void OnClosed(AttachId id, absl::string_view reason) override {
    Note("closed: " + std::string(reason), id);
  }
  void OnRefused(absl::string_view reason) override {
    Note("refused: " + std::string(reason), AttachId{0});
  }

  // Waits for the next call, and returns its name and the trainer.
  std::string Next(AttachId* id = nullptr) {
    std::unique_lock<std::mutex> lock(mutex_);
    if (!changed_.wait_for(lock, std::chrono::seconds(20), [this] { return !noted_.empty(); })) {
      ADD_FAILURE() << "nothing happened";
      return "";
    }
    const auto [what, who] = noted_.front();
    noted_.pop_front();
    if (id != nullptr) *id = who;
    return what;
  }
  bool Empty() {
    std::unique_lock<std::mutex> lock(mutex_);
    return noted_.empty();
  }

 private:
  void Note(std::string what, AttachId id) {
    std::unique_lock<std::mutex> lock(mutex_);
    noted_.emplace_back(std::move(what), id);
    changed_.notify_all();
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<std::pair<std::string, AttachId>> noted_;
};

class AttachServerTest : public testing::Test {
 protected:
  ~AttachServerTest() override {
    if (!loop_.joinable()) return;
    executor_->Stop();
    loop_.join();
    EXPECT_TRUE(handler_.Empty()) << handler_.Next();
  }

  void Start(AttachServerOptions options = {}) {
    options.socket_path = path_;
    server_ = std::make_unique<AttachServer>(options, executor_.get(), &handler_);
    const absl::Status started = server_->Start();
    ASSERT_TRUE(started.ok()) << started;
    loop_ = std::thread([this] { executor_->RunUntilStopped(); });
  }

  // Runs `task` on the server's thread, and waits for it.
  void OnLoop(std::function<void()> task) {
    std::promise<void> done;
    ASSERT_TRUE(executor_->Post([&] {
      task();
      done.set_value();
    }));
    done.get_future().wait();
  }

  static std::string Request(const std::string& name = "host/0") {
    attach::AttachRequest request;
    request.run_id = "run";
    request.replica_name = name;
    request.tensors = {{"w", attach::DataType::kFp32, {10}}};
    request.segment_bounds = {0, 10};
    return attach::Encode(request);
  }

  // Sends a valid request, and returns its id.
  AttachId Attach(TestTrainer* trainer) {
    EXPECT_TRUE(trainer->Send(MessageType::kAttachRequest, Request()));
    AttachId id{};
    EXPECT_EQ(handler_.Next(&id), "attach host/0");
    return id;
  }

  // The server finds `bytes` when it accepts the trainer, so before any timeout.
  TestTrainer ConnectWith(const std::string& bytes) {
    std::optional<TestTrainer> trainer;
    OnLoop([&] { EXPECT_TRUE(trainer.emplace(path_).SendBytes(bytes)); });
    return *std::move(trainer);
  }

  // Waits until the server has closed all sockets.
  void AwaitNoConnections() {
    size_t open = 1;
    for (int i = 0; i < 100'000 && open > 0; ++i) OnLoop([&] { open = server_->connections(); });
    EXPECT_EQ(open, 0u);
  }

  TemporaryFolder folder_;
  const std::string path_ = folder_ / "attach.sock";
  RecordingHandler handler_;
  std::unique_ptr<Executor> executor_ = *Executor::Create();
  std::unique_ptr<AttachServer> server_;
  std::thread loop_;
};

}  // namespace weightmesh
