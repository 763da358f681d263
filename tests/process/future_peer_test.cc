// A daemon of a later release is in the mesh. This daemon leaves out what it does not understand,
// logs that once, and uses the rest.
#include <gmock/gmock.h>
#include <grpcpp/grpcpp.h>
#include <gtest/gtest.h>

#include <memory>
#include <string>

#include "absl/strings/str_cat.h"
#include "daemon/control/peer/protocol_version.h"
#include "daemon/core/base/ids.h"
#include "google/protobuf/unknown_field_set.h"
#include "proto/weightmesh/v1/mesh.grpc.pb.h"
#include "proto/weightmesh/v1/peer.grpc.pb.h"
#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;
using ::testing::UnorderedElementsAre;

void AddUnknownField(google::protobuf::Message* message) {
  message->GetReflection()->MutableUnknownFields(message)->AddLengthDelimited(1000, "new");
}

template <typename Enum>
Enum Later() {
  return static_cast<Enum>(1000);
}

// Marks the message as one of a later protocol version that also understands today's version.
template <typename Message>
Message FromTheFuture() {
  Message message;
  message.set_protocol_version(kPeerProtocolVersion + 3);
  message.set_oldest_protocol_version(kPeerProtocolVersion);
  v1::NodeInfo& self = *message.mutable_self();
  self.mutable_node_id()->set_high(0xf);
  self.mutable_node_id()->set_low(1);
  self.set_session(5);
  self.set_control_address("127.0.0.1:1");
  self.set_version("9.0.0");
  AddUnknownField(&self);
  AddUnknownField(&message);
  return message;
}

void AddReplica(const std::string& name, v1::ReplicaState state, v1::RunState* run) {
  const ReplicaId id = MakeReplicaId(run->run_id(), name);
  v1::ReplicaInfo& replica = *run->add_replicas();
  replica.mutable_replica_id()->set_high(id.high);
  replica.mutable_replica_id()->set_low(id.low);
  replica.set_name(name);
  replica.set_state(state);
  AddUnknownField(&replica);
}

v1::RunState* AddRun(const std::string& run_id, v1::SyncMessage* sync) {
  v1::RunState& run = *sync->add_runs();
  run.set_run_id(run_id);
  run.set_waiting_digest(1);
  v1::FoundingRecord& founding = *run.mutable_founding();
  founding.mutable_schema_digest()->set_low(1);
  founding.set_parameters(10);
  founding.set_segments(1);
  v1::RunConfig& config = *founding.mutable_config();
  config.set_schedule(v1::SCHEDULE_HASH_CYCLE);
  config.set_mode(v1::MODE_LOCKSTEP);
  config.set_wire(v1::WIRE_FORMAT_FP32);
  config.set_alpha(0.5);
  config.set_round_deadline_ms(5000);
  config.set_replicas_min(9);
  AddUnknownField(&run);
  AddReplica("later/0", v1::REPLICA_STATE_WAITING, &run);
  return &run;
}

class FuturePeerTest : public ::testing::Test {
 protected:
  FuturePeerTest() : daemon_(folder_.path() + "/daemon") {
    const auto channel = grpc::CreateChannel(daemon_.Address(), grpc::InsecureChannelCredentials());
    peers_ = v1::PeerService::NewStub(channel);
    mesh_ = v1::MeshService::NewStub(channel);
  }

  size_t LinesWith(const std::string& text) const {
    const std::string log = daemon_.Log();
    size_t lines = 0;
    for (size_t at = log.find(text); at != log.npos; at = log.find(text, at + 1)) ++lines;
    return lines;
  }
  std::vector<std::string> Runs() const {
    grpc::ClientContext context;
    v1::RunList list;
    EXPECT_TRUE(mesh_->ListRuns(&context, {}, &list).ok());
    std::vector<std::string> runs;
    for (const v1::Run& run : list.runs()) runs.push_back(run.run_id());
    return runs;
  }

  TemporaryFolder folder_;
  Daemon daemon_;
  std::unique_ptr<v1::PeerService::Stub> peers_;
  std::unique_ptr<v1::MeshService::Stub> mesh_;
};

TEST_F(FuturePeerTest, RunsThatAreUnderstoodAreUsed) {
  auto sync = FromTheFuture<v1::SyncMessage>();
  AddRun("understood", &sync);
  AddRun("new schedule", &sync)
      ->mutable_founding()
      ->mutable_config()
      ->set_schedule(Later<v1::Schedule>());
  AddRun("new mode", &sync)->mutable_founding()->mutable_config()->set_mode(Later<v1::Mode>());
  AddUnknownField(AddRun("new setting", &sync)->mutable_founding()->mutable_config());
  AddReplica("later/1", Later<v1::ReplicaState>(), AddRun("new state", &sync));
  AddRun("scribbled", &sync)->mutable_replicas(0)->set_consensus_distance(1 / 0.0);
  for (int times = 1; times <= 3; ++times) {
    sync.set_sequence(times);
    grpc::ClientContext context;
    v1::SyncMessage answer;
    const grpc::Status status = peers_->Sync(&context, sync, &answer);
    ASSERT_TRUE(status.ok()) << status.error_message();
    EXPECT_EQ(answer.protocol_version(), kPeerProtocolVersion);
  }
  EXPECT_THAT(Runs(), UnorderedElementsAre("understood", "new state", "scribbled"));
  for (const char* run : {"new schedule", "new mode", "new setting", "new state"}) {
    EXPECT_EQ(LinesWith(absl::StrCat("tells of run ", run, " what this daemon does not")), 1u)
        << daemon_.Log();
  }
  EXPECT_THAT(daemon_.Log(), HasSubstr("RunConfig.schedule is 1000; this daemon knows 1 to 3"));
  EXPECT_EQ(LinesWith("tells of run scribbled"), 0u);
}

TEST_F(FuturePeerTest, DaemonsThatAreUnderstoodAreUsed) {
  auto gossip = FromTheFuture<v1::GossipMessage>();
  for (uint64_t node = 2; node <= 4; ++node) {
    v1::MemberUpdate& update = *gossip.add_updates();
    *update.mutable_node() = gossip.self();
    update.mutable_node()->mutable_node_id()->set_low(node);
    update.mutable_node()->set_control_address(absl::StrCat("127.0.0.1:", node));
    update.set_incarnation(1);
    update.set_record_version(1);
    update.set_state(node == 3 ? Later<v1::MemberState>() : v1::MEMBER_STATE_ALIVE);
    AddUnknownField(&update);
  }
  gossip.set_incarnation(1);
  for (int times = 0; times < 3; ++times) {
    grpc::ClientContext context;
    v1::GossipMessage answer;
    const grpc::Status status = peers_->Gossip(&context, gossip, &answer);
    ASSERT_TRUE(status.ok()) << status.error_message();
  }
  EXPECT_EQ(LinesWith("is in the mesh"), 3u) << daemon_.Log();
  EXPECT_EQ(LinesWith("tells of daemons what this daemon does not understand"), 1u);
}

}  // namespace
}  // namespace weightmesh
