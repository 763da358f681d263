// Tests the text that weightmeshctl prints after `checkpoint`, `stop` and the commands on machines,
// and whether each outcome counts as complete.
//
// These commands *steer* a run. The tests build the daemon's replies by hand, and need no daemon.
#include "daemon/ctl/steer.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "daemon/ctl/render/render.h"

namespace weightmesh::ctl::steer_test {
namespace {

using ::testing::AllOf;
using ::testing::ContainsRegex;
using ::testing::EndsWith;
using ::testing::HasSubstr;

// Returns a reply in which replica "a/0" has saved step 120, and "b/0" is in `state`.
v1::SaveReply WithSecondReplica(v1::SaveState state) {
  v1::SaveReply reply;
  reply.set_run_id("gpt");
  for (const std::string host : {"a", "b"}) {
    v1::ReplicaSave& save = *reply.add_replicas();
    save.set_run_id("gpt");
    save.set_name(host + "/0");
    save.set_host_name(host);
    save.set_state(host == "a" ? v1::SAVE_STATE_SAVED : state);
    save.set_step(120);
    save.set_path("/data/gpt.pt");
    save.set_problem("the reason");
  }
  return reply;
}

TEST(Steer, AStopNamesItsStepAndPaths) {
  const SteerOutcome outcome =
      DescribeSaves(Command::kStop, WithSecondReplica(v1::SAVE_STATE_SAVED));
  EXPECT_TRUE(outcome.is_complete);
  EXPECT_EQ(outcome.text,
            "REPLICA  HOST  STEP  CHECKPOINT\n"
            "a/0      a      120  /data/gpt.pt\n"
            "b/0      b      120  /data/gpt.pt\n"
            "run gpt: 2 of 2 replicas have stopped and saved step 120; start the trainers again to "
            "resume\n");
}

TEST(Steer, AStopSaysWhichStepsAScriptRepeats) {
  const auto text_for = [](uint64_t resume_step) {
    v1::SaveReply reply = WithSecondReplica(v1::SAVE_STATE_SAVED);
    for (v1::ReplicaSave& save : *reply.mutable_replicas()) save.set_is_weights_only(true);
    reply.mutable_replicas(0)->set_resume_step(resume_step);
    return DescribeSaves(Command::kStop, reply).text;
  };
  EXPECT_THAT(text_for(50), EndsWith("saved step 120. That file has only the weights: the script "
                                     "resumes from its own checkpoint of step 50, and repeats "
                                     "steps 51 to 120. `stop --at-next-save` avoids that\n"));
  EXPECT_THAT(text_for(119), HasSubstr("repeats step 120."));
  EXPECT_THAT(text_for(120), EndsWith("its own checkpoint of step 120\n"));
  EXPECT_THAT(text_for(0), HasSubstr("from the beginning, and repeats steps 1 to 120"));
}

TEST(Steer, AStopAtTheNextSaveWaitsAnHourByDefault) {
  const auto wait_ms = [](std::vector<const char*> words) {
    return std::get<CommandLine>(ParseCommandLine(static_cast<int>(words.size()), words.data(), ""))
        .wait_ms;
  };
  EXPECT_EQ(wait_ms({"ctl", "stop"}), 60'000U);
  EXPECT_EQ(wait_ms({"ctl", "stop", "--at-next-save"}), 3'600'000U);
  EXPECT_EQ(wait_ms({"ctl", "stop", "--wait-ms=5", "--at-next-save"}), 5U);
}

TEST(Steer, ACheckpointIsCompleteWhenAllThatCanHaveSaved) {
  for (const v1::SaveState state : {v1::SAVE_STATE_UNABLE, v1::SAVE_STATE_PENDING,
                                    v1::SAVE_STATE_FAILED, v1::SAVE_STATE_LOST}) {
    const SteerOutcome outcome = DescribeSaves(Command::kCheckpoint, WithSecondReplica(state));
    EXPECT_EQ(outcome.is_complete, state == v1::SAVE_STATE_UNABLE);
    EXPECT_THAT(outcome.text, AllOf(HasSubstr("-  none: the reason\n"), HasSubstr("1 of 2")));
  }
}

TEST(Steer, AMachineThatHasNotConfirmedIsNoSuccess) {
  v1::MachineReply reply;
  v1::SteeredNode& node = *reply.add_nodes();
  node.set_node_id("0123456789");
  node.set_host_name("a\x1b");
  node.set_control_address("10.0.0.1:7473");
  node.set_problem("silent");
  const SteerOutcome outcome = DescribeMachines(Command::kEvict, reply);
  EXPECT_FALSE(outcome.is_complete);
  EXPECT_EQ(outcome.text, "a? (01234567 at 10.0.0.1:7473): silent\n");
}

TEST(Steer, TheTopologyShowsHostsDrainsAndCheckpoints) {
  v1::Topology topology;
  for (const std::string host : {"drain-me", "evict-me"}) {
    v1::Node& node = *topology.add_nodes();
    node.mutable_info()->set_node_id(host);
    node.set_host_name(host + ".lan");
    node.set_reachable(true);
    node.set_readiness(v1::READINESS_DRAINED);
    node.set_is_evicted(host == "evict-me");
  }
  v1::Replica& replica = *topology.add_replicas();
  replica.set_node_id("drain-me");
  replica.mutable_info()->set_state(v1::REPLICA_STATE_LEFT);
  replica.mutable_trainer()->set_checkpoint_path("gpt.pt");
  replica.mutable_trainer()->set_checkpoint_step(7);
  replica.mutable_trainer()->set_checkpoint_age_ms(2500);
  EXPECT_THAT(RenderTopology(topology),
              AllOf(ContainsRegex("drain-me +drain-me.lan +drained, reachable\n"),
                    ContainsRegex("evict-me.lan +evicted, reachable\n"),
                    ContainsRegex("drain-me.lan +left +0 +0 +step 7, 2.50 s ago\n")));
}

}  // namespace
}  // namespace weightmesh::ctl::steer_test
