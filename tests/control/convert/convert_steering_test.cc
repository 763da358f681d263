// Tests the conversion to and from protobuf of a SteeringRecord, in which daemons pass on
// operators' orders and evictions. It covers records from older daemons, and oversized ones.
//
// An *order* is a command such as "save a checkpoint" or "stop", and an *eviction* bars a machine
// from the mesh.
#include <gtest/gtest.h>

#include <string>

#include "daemon/control/base/message_limits.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh::convert_steering_test {

TEST(ConvertSteering, ARecordComesBackAsItWasSent) {
  const TrainerStatus status{.is_steerable = true,
                             .stops = true,
                             .run_steps = 1,
                             .local_steps = 2,
                             .checkpoint_path = "/data/run.pt",
                             .checkpoint_step = 3,
                             .checkpoint_age = absl::Seconds(4),
                             .checkpoint_error = "no space",
                             .resume_step = 0,
                             .stops_at_next_save = true};
  const SteeringRecord record{.host_name = "node-a",
                              .readiness = Readiness::kDrained,
                              .is_evicted = true,
                              .trainers = {{{5, 6}, status, true, {7, 8}}},
                              .orders = {{.id = 9,
                                          .kind = OrderKind::kStop,
                                          .run_id = "run",
                                          .target = {10, 11},
                                          .origin = {12, 13},
                                          .age = absl::Seconds(14),
                                          .at_next_save = true,
                                          .prolonged = absl::Seconds(13)}},
                              .evictions = {{.node = {15, 16},
                                             .machine = 17,
                                             .host_name = "node-b",
                                             .control_address = "10.0.0.2:7473",
                                             .version = 18}}};
  EXPECT_EQ(FromProto(ToProto(record)), record);
}

TEST(ConvertSteering, ValuesWithoutMeaningAreIgnored) {
  v1::SteeringRecord proto;
  EXPECT_EQ(FromProto(proto).readiness, Readiness::kUnknown);
  // These values are unknown, as from a newer daemon. Such a readiness counts as refusing trainers.
  proto.set_readiness(static_cast<v1::Readiness>(7));
  proto.add_orders()->set_kind(static_cast<v1::OrderKind>(4));
  EXPECT_EQ(FromProto(proto).readiness, Readiness::kUnknown);
  EXPECT_TRUE(FromProto(proto).orders.empty());
}

TEST(ConvertSteering, ARecordOfAPeerIsCutToItsLimits) {
  const std::string text = "\x1b[2J" + std::string(5000, 'x');
  v1::SteeringRecord proto;
  proto.set_host_name(text);
  proto.add_evictions()->set_version(UINT64_MAX);
  proto.add_trainers()->mutable_status()->set_checkpoint_path(text);
  for (size_t k = 0; k <= kReplicasPerSenderMax; ++k) {
    proto.add_trainers();
    proto.mutable_trainers(0)->add_answered(k);
    proto.add_orders()->set_kind(v1::ORDER_KIND_STOP);
    proto.add_evictions()->set_version(1);
  }
  proto.mutable_orders(0)->set_age_ms(UINT64_MAX);
  const SteeringRecord record = FromProto(proto);
  EXPECT_EQ(record.trainers.size(), kReplicasPerSenderMax);
  EXPECT_EQ(record.trainers[0].answered.size(), kOrdersMax);
  EXPECT_EQ(record.orders.size(), kOrdersMax);
  EXPECT_EQ(record.orders[0].age, kRunAgeMax);
  EXPECT_EQ(record.evictions.size(), kEvictionsMax);
  // The first eviction is dropped, because no later version could overrule it.
  EXPECT_EQ(record.evictions[0].version, 1U);
  for (const std::string& each : {record.host_name, record.trainers[0].status.checkpoint_path}) {
    EXPECT_TRUE(IsCleanText(each));
    EXPECT_LT(each.size(), 1100U);
  }
}

}  // namespace weightmesh::convert_steering_test
