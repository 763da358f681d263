// options.progress: every call that waits longer than a second calls it, and ends if it returns
// true. Each test takes that second.
#include <gtest/gtest.h>

#include <atomic>
#include <chrono>
#include <string>

#include "client/include/weightmesh/weightmesh.h"
#include "client/include/weightmesh/weightmesh.hpp"
#include "tests/client/fake_daemon.h"
#include "tests/client/test_model.h"

namespace weightmesh::client {
namespace {

class ProgressTest : public testing::Test {
 protected:
  ProgressTest() : model_({5, 40}, 1) {
    options_.socket_path = daemon_.socket_path().c_str();
    options_.run_id = "run";
    options_.segments = 1;
    options_.progress = [](const char* message, void* context) {
      auto* const test = static_cast<ProgressTest*>(context);
      test->heard_ = message;
      return ++test->calls_ >= test->ends_at_call_ ? 1 : 0;
    };
    options_.progress_context = this;
  }
  ~ProgressTest() override { weightmesh_detach(handle_); }

  weightmesh_status Attach() {
    return weightmesh_attach(&options_, model_.described.data(), WeightsOf(model_.Pointers()),
                             &handle_);
  }
  // Expects that a call returned WEIGHTMESH_INTERRUPTED after one call of progress.
  void ExpectInterrupted(weightmesh_status status, const char* heard) {
    EXPECT_EQ(status, WEIGHTMESH_INTERRUPTED) << weightmesh_message(handle_);
    EXPECT_NE(std::string(weightmesh_message(handle_)).find("options.progress"), std::string::npos);
    EXPECT_EQ(calls_, ends_at_call_);
    EXPECT_NE(heard_.find(heard), std::string::npos) << heard_;
    calls_ = 0;
  }

  FakeDaemon daemon_;
  TestModel model_;
  weightmesh_options options_ = WEIGHTMESH_INIT(weightmesh_options);
  weightmesh_handle* handle_ = nullptr;
  int ends_at_call_ = 1;
  int calls_ = 0;
  std::string heard_;
};

TEST_F(ProgressTest, AnAttachThatHearsNothingEnds) {
  daemon_.on_request = [](const attach::AttachRequest&) {};
  ExpectInterrupted(Attach(), "enough replicas");
  EXPECT_TRUE(daemon_.WaitForHangUp());
}

TEST_F(ProgressTest, AnAttachRepeatsWhatTheDaemonSaid) {
  daemon_.on_request = [this](const attach::AttachRequest&) {
    daemon_.Send(attach::MessageType::kAttachProgress, "1 of 2 replicas");
  };
  ends_at_call_ = 2;
  ExpectInterrupted(Attach(), "1 of 2 replicas");
}

TEST_F(ProgressTest, AJoinOfARunThatIsNotKnownEnds) {
  daemon_.on_request = [this](const attach::AttachRequest&) {
    daemon_.Send(attach::MessageType::kAttachReply,
                 Encode(attach::AttachReply{attach::ReplyCode::kNoRun, "no such run"}));
  };
  ExpectInterrupted(weightmesh_join(&options_, model_.described.data(),
                                    WeightsOf(model_.Pointers()), nullptr, &handle_),
                    "the run");
}

TEST_F(ProgressTest, AJoinThatCannotCatchUpEnds) {
  const std::vector<float> before = model_.Flat();
  daemon_.on_collect = [](uint64_t) { return false; };
  ExpectInterrupted(weightmesh_join(&options_, model_.described.data(),
                                    WeightsOf(model_.Pointers()), nullptr, &handle_),
                    "newest weights");
  EXPECT_EQ(model_.Flat(), before);
  EXPECT_TRUE(daemon_.WaitForHangUp());
}

TEST_F(ProgressTest, ARoundEndsAndTheNextGoesOn) {
  std::atomic<bool> answers = false;
  daemon_.on_collect = [&](uint64_t) {
    if (answers) daemon_.SetOutcome(0, WEIGHTMESH_NONE);
    return answers.load();
  };
  ASSERT_EQ(Attach(), WEIGHTMESH_OK) << weightmesh_message(handle_);
  weightmesh_round round = WEIGHTMESH_INIT(weightmesh_round);
  ExpectInterrupted(weightmesh_exchange(handle_, WeightsOf(model_.Pointers()), &round),
                    "weights of this round");
  EXPECT_EQ(round.pulls[WEIGHTMESH_LATE], 1u);
  answers = true;
  EXPECT_EQ(weightmesh_exchange(handle_, WeightsOf(model_.Pointers()), &round), WEIGHTMESH_OK);
  EXPECT_EQ(round.round, 2u);
}

TEST_F(ProgressTest, AConsensusEnds) {
  // Every round is delivered, and the daemon never announces a last one.
  daemon_.on_collect = [&](uint64_t) {
    daemon_.SetOutcome(0, WEIGHTMESH_NONE);
    return true;
  };
  ASSERT_EQ(Attach(), WEIGHTMESH_OK) << weightmesh_message(handle_);
  ExpectInterrupted(weightmesh_consensus(handle_, WeightsOf(model_.Pointers()), 1e-6, 0, nullptr),
                    "all replicas agree");
}

TEST_F(ProgressTest, ALeaveEnds) {
  daemon_.on_leave = [] {};
  ASSERT_EQ(Attach(), WEIGHTMESH_OK) << weightmesh_message(handle_);
  ExpectInterrupted(weightmesh_leave(handle_), "no other replica reads");
}

// The C++ interface can still call options.progress after the replica was moved.
TEST_F(ProgressTest, TheCppInterfaceThrows) {
  daemon_.on_collect = [](uint64_t) { return false; };
  const std::vector<Tensor> tensors = {{"w", {5}, model_.tensors[0].data()}};
  auto options = std::make_unique<Options>();
  options->socket_path = daemon_.socket_path();
  options->run_id = "run";
  options->progress = [this](const char*) { return ++calls_ > 0; };
  Replica attached(*options, tensors);
  options.reset();
  Replica replica = std::move(attached);
  try {
    replica.Exchange(tensors);
    FAIL() << "it went on";
  } catch (const Error& error) {
    EXPECT_EQ(error.status(), WEIGHTMESH_INTERRUPTED);
  }
}

}  // namespace
}  // namespace weightmesh::client
