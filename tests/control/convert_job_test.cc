// Tests the conversion of a launcher's job record to and from protobuf. A valid record must survive
// unchanged, and an oversized one from a peer must be cut to its limits.
//
// Daemons send each other this record to share what they know about a job of `weightmesh run`.
#include "daemon/control/peer/convert_job.h"

#include <gtest/gtest.h>

#include <cstdint>
#include <string>

#include "daemon/core/base/clean_text.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh::convert_job_test {

TEST(ConvertJob, ARecordComesBackAsItWasSent) {
  const JobRecord record{1,      true, 2,   true, 3,      4,  5,
                         {6, 7}, 8,    {9}, true, "text", 10, absl::Seconds(11)};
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
