// Tests the conversion of a launcher's job record to and from protobuf. A valid record must survive
// unchanged, and an oversized one from a peer must be cut to its limits.
//
// Daemons send each other this record to share what they know about a job of `weightmesh run`.
#include <gtest/gtest.h>

#include <cstdint>
#include <string>

#include "daemon/control/convert/convert_peer.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh::convert_job_test {

TEST(ConvertJob, ARecordComesBackAsItWasSent) {
  const JobRecord record{.machine = 1,
                         .opens = true,
                         .trainers = 2,
                         .has_trained = true,
                         .id = 3,
                         .first_node = 4,
                         .replicas = 5,
                         .runs = {6, 7},
                         .ends_at = 8,
                         .finished = {9},
                         .first_node_has_finished = true,
                         .failure = "text",
                         .failed_machine = 10,
                         .failure_age = absl::Seconds(11)};
  EXPECT_EQ(FromProto(ToProto(record)), record);
}

TEST(ConvertJob, ARecordOfAPeerIsCutToItsLimits) {
  v1::JobRecord proto;
  for (uint64_t k = 0; k <= kFinishedMachinesMax; ++k) {
    proto.add_runs(k);
    proto.add_finished(k);
  }
  proto.set_failure("\x1b[2J" + std::string(2 * kFailureBytesMax, 'x'));
  proto.set_failure_age_ms(UINT64_MAX);
  const JobRecord record = FromProto(proto);
  EXPECT_EQ(record.runs.size(), kJobRunsMax);
  EXPECT_EQ(record.finished.size(), kFinishedMachinesMax);
  EXPECT_LE(record.failure.size(), kFailureBytesMax);
  EXPECT_TRUE(IsCleanText(record.failure));
  EXPECT_EQ(record.failure_age, kRunAgeMax);
}

}  // namespace weightmesh::convert_job_test
