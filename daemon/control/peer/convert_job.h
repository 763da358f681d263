// The messages of job.proto: the core's form <-> protobuf; pure, any thread.
//
// FromProto cuts what exceeds a limit of job_record.h, and cleans texts.
#pragma once

#include "daemon/core/messages/job_record.h"
#include "proto/weightmesh/v1/job.pb.h"

namespace weightmesh {

v1::JobRecord ToProto(const JobRecord& record);
v1::JobState ToProto(const JobState& state);

JobRecord FromProto(const v1::JobRecord& proto);
Launch FromProto(const v1::Launch& proto);

}  // namespace weightmesh
