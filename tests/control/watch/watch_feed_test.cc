// WatchFeed without a server. The test acts as the core's thread and as gRPC.
#include "daemon/control/watch/watch_feed.h"

#include <grpc/grpc.h>
#include <gtest/gtest.h>

#include <chrono>
#include <condition_variable>
#include <future>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "daemon/control/watch/watch_limits.h"

namespace weightmesh {
namespace {

constexpr std::chrono::seconds kPatience(20);

// A state whose serialization takes as long as the test wants.
class SlowState final : public WatchedState {
 public:
  // Serialization sets `begun`, and then waits for `go_on`.
  SlowState(std::promise<void>* begun, std::shared_future<void> go_on)
      : begun_(begun), go_on_(std::move(go_on)) {}

  std::string Full(const WatchFilter&) const override {
    begun_->set_value();
    go_on_.wait();
    return "full";
  }
  std::string ChangeSince(const WatchedState&, const WatchFilter&) const override {
    return "change";
  }

 private:
  std::promise<void>* const begun_;
  const std::shared_future<void> go_on_;
};

class QuickState final : public WatchedState {
 public:
  std::string Full(const WatchFilter&) const override { return "full"; }
  std::string ChangeSince(const WatchedState&, const WatchFilter&) const override {
    return "change";
  }
};

class WatchFeedTest : public ::testing::Test {
 protected:
  static void SetUpTestSuite() { grpc_init(); }  // otherwise a server calls this
  static void TearDownTestSuite() { grpc_shutdown(); }

  WatchFeedTest() {
    WatchOptions options;
    options.tick_ms = 1;
    options.events_waiting_max = 1;
    feed_ = std::make_shared<WatchFeed>(
        options, [this](bool, WatchFeed::Answer answer) { Asked(std::move(answer)); });
  }
  ~WatchFeedTest() override {
    feed_->Close(absl::UnavailableError("the end"));
    for (const std::shared_ptr<WatchCall>& call : calls_) Grpc(call)->OnDone();
  }

  using Reactor = grpc::ServerWriteReactor<grpc::ByteBuffer>;
  static Reactor* Grpc(const std::shared_ptr<WatchCall>& call) { return call.get(); }

  std::shared_ptr<WatchCall> Watch(const std::string& run_id) {
    calls_.push_back(WatchCall::Make(feed_, count_));
    feed_->Join({run_id, false, 1}, calls_.back());
    return calls_.back();
  }

  // Waits for the next question to the core.
  WatchFeed::Answer NextQuestion() {
    std::unique_lock lock(mutex_);
    EXPECT_TRUE(changed_.wait_for(lock, kPatience, [this] { return question_ != nullptr; }));
    return std::exchange(question_, nullptr);
  }

  std::shared_ptr<WatchFeed> feed_;

 private:
  void Asked(WatchFeed::Answer answer) {
    std::lock_guard lock(mutex_);
    question_ = std::move(answer);
    changed_.notify_all();
  }

  const std::shared_ptr<WatcherCount> count_ = std::make_shared<WatcherCount>(10);
  std::vector<std::shared_ptr<WatchCall>> calls_;
  std::mutex mutex_;
  std::condition_variable changed_;
  WatchFeed::Answer question_;
};

TEST_F(WatchFeedTest, TheCoreDoesNotWaitForTheSerializationOfAState) {
  std::promise<void> begun;
  std::promise<void> go_on;
  const auto slow = std::make_shared<SlowState>(&begun, go_on.get_future().share());
  const std::shared_ptr<WatchCall> call = Watch("");
  NextQuestion()(std::make_shared<QuickState>());
  // While the first event is written, two more come, and the log keeps only one of them.
  NextQuestion()(std::make_shared<QuickState>());
  NextQuestion()(slow);
  WatchFeed::Answer question = NextQuestion();
  // So the watcher gets the full state.
  std::future<void> written =
      std::async(std::launch::async, [&] { Grpc(call)->OnWriteDone(true); });
  ASSERT_EQ(begun.get_future().wait_for(kPatience), std::future_status::ready);

  std::future<void> core = std::async(std::launch::async, [&] {
    question(std::make_shared<QuickState>());
    Watch("a run that the core was asked for");
  });
  EXPECT_EQ(core.wait_for(kPatience), std::future_status::ready);
  go_on.set_value();
  written.wait();
  core.wait();
}

TEST(WatchIntervalTest, IsRoundedUpToOneOfAFew) {
  EXPECT_EQ(WatchIntervalMs(100, 100), 100);
  EXPECT_EQ(WatchIntervalMs(101, 100), 200);
  EXPECT_EQ(WatchIntervalMs(200, 100), 200);
  EXPECT_EQ(WatchIntervalMs(201, 100), 500);
  EXPECT_EQ(WatchIntervalMs(1000, 100), 1000);
  EXPECT_EQ(WatchIntervalMs(1001, 100), 2000);
  EXPECT_EQ(WatchIntervalMs(2'000'001, 100), 3'600'000);
  EXPECT_EQ(WatchIntervalMs(kWatchIntervalMsMax, 100), 3'600'000);
  std::set<int64_t> all;
  for (uint64_t asked = 100; asked <= kWatchIntervalMsMax; asked += 100) {
    all.insert(WatchIntervalMs(asked, 100));
  }
  EXPECT_EQ(all.size(), 15u);
}

}  // namespace
}  // namespace weightmesh
