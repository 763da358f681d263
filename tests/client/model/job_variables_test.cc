// Checks that a C or C++ trainer takes its defaults from the environment variables that `weightmesh
// run` sets, and that explicit options override them.
//
// Each test attaches to a fake daemon, and inspects the request that it receives. If a variable is
// invalid, the error message must name it.
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <cstdlib>
#include <string>
#include <vector>

#include "client/include/weightmesh/weightmesh.hpp"
#include "tests/client/fake_daemon.h"
#include "tests/client/test_model.h"

namespace weightmesh::client {
namespace {

class JobVariablesTest : public testing::Test {
 protected:
  JobVariablesTest() {
    setenv("WEIGHTMESH_SOCKET", daemon_.socket_path().c_str(), 1);
    setenv("WEIGHTMESH_RUN_ID", "job-7", 1);
    setenv("WEIGHTMESH_REPLICA_PREFIX", "node.2", 1);
    setenv("WEIGHTMESH_REPLICAS_MIN", "4", 1);
    unsetenv("LOCAL_RANK");
  }
  ~JobVariablesTest() override {
    weightmesh_detach(handle_);
    for (const char* name : {"WEIGHTMESH_SOCKET", "WEIGHTMESH_RUN_ID", "WEIGHTMESH_REPLICA_PREFIX",
                             "WEIGHTMESH_REPLICAS_MIN", "LOCAL_RANK"}) {
      unsetenv(name);
    }
  }

  weightmesh_status Attach() {
    weightmesh_detach(handle_);
    return weightmesh_attach(&options_, model_.described.data(), WeightsOf(model_.Pointers()),
                             &handle_);
  }

  void ExpectRequest(const char* run_id, const char* replica_name, uint32_t replicas_min) {
    EXPECT_EQ(daemon_.request().run_id, run_id);
    EXPECT_EQ(daemon_.request().replica_name, replica_name);
    EXPECT_EQ(daemon_.request().replicas_min, replicas_min);
  }

  void ExpectInvalid(const std::string& words) {
    EXPECT_EQ(Attach(), WEIGHTMESH_INVALID) << words;
    EXPECT_THAT(weightmesh_message(handle_), testing::HasSubstr(words));
  }

  FakeDaemon daemon_;
  TestModel model_{{5, 40, 7}, 1};
  weightmesh_options options_ = WEIGHTMESH_INIT(weightmesh_options);
  weightmesh_handle* handle_ = nullptr;
};

TEST_F(JobVariablesTest, ATrainerInCNeedsNoOptions) {
  ASSERT_EQ(Attach(), WEIGHTMESH_OK) << weightmesh_message(handle_);
  ExpectRequest("job-7", "node.2/0", 4);
}

TEST_F(JobVariablesTest, ATrainerInCppNeedsNoOptions) {
  setenv("LOCAL_RANK", "3", 1);
  std::vector<float> weights(8);
  const Replica replica(Options{}, {{"w", {8}, weights.data()}});
  ASSERT_FALSE(replica.alone()) << replica.message();
  ExpectRequest("job-7", "node.2/3", 4);
}

TEST_F(JobVariablesTest, OptionsWinEvenOverWrongVariables) {
  setenv("WEIGHTMESH_RUN_ID", "two\nlines", 1);
  setenv("WEIGHTMESH_REPLICA_PREFIX", "two\nlines", 1);
  setenv("WEIGHTMESH_REPLICAS_MIN", "many", 1);
  options_.run_id = "mine";
  options_.replica_name = "a";
  options_.replicas_min = 1;
  ASSERT_EQ(Attach(), WEIGHTMESH_OK) << weightmesh_message(handle_);
  ExpectRequest("mine", "a", 1);
}

TEST_F(JobVariablesTest, AnEmptyVariableIsNotSet) {
  setenv("WEIGHTMESH_RUN_ID", "", 1);
  ExpectInvalid("options.run_id is empty, and WEIGHTMESH_RUN_ID is not set");
  setenv("WEIGHTMESH_RUN_ID", "job-7", 1);
  setenv("WEIGHTMESH_REPLICAS_MIN", "", 1);
  ASSERT_EQ(Attach(), WEIGHTMESH_OK) << weightmesh_message(handle_);
  ExpectRequest("job-7", "node.2/0", 1);
}

TEST_F(JobVariablesTest, AWrongNumberIsNamed) {
  for (const std::string text : {"0", "4097", "-1", "+4", " 4", "4x", "4.0", "4294967300"}) {
    setenv("WEIGHTMESH_REPLICAS_MIN", text.c_str(), 1);
    ExpectInvalid("WEIGHTMESH_REPLICAS_MIN is '" + text + "': give a whole number from 1 to 4096");
  }
}

TEST_F(JobVariablesTest, AWrongNameIsNamed) {
  setenv("WEIGHTMESH_REPLICA_PREFIX", std::string(254, 'x').c_str(), 1);
  ExpectInvalid("(<WEIGHTMESH_REPLICA_PREFIX>/<LOCAL_RANK>) is longer than 255 bytes");
  setenv("WEIGHTMESH_RUN_ID", "job\r", 1);
  ExpectInvalid("WEIGHTMESH_RUN_ID holds a control character at byte 3");
}

}  // namespace
}  // namespace weightmesh::client
