// Converts the records of a `weightmesh run` job between the daemon's own structs
// (core/messages/job_record.h) and protobuf (job.proto). Daemons send each other a JobRecord. The
// launcher sends its daemon a Launch, and gets a JobState back. Any thread may call these
// functions.
//
// FromProto does not trust its input, and never fails: it truncates lists and texts to their
// limits, and removes unprintable characters.
#pragma once

#include "daemon/core/messages/job_record.h"
#include "proto/weightmesh/v1/job.pb.h"

namespace weightmesh {

v1::JobRecord ToProto(const JobRecord& record);
v1::JobState ToProto(const JobState& state);

JobRecord FromProto(const v1::JobRecord& proto);
Launch FromProto(const v1::Launch& proto);

}  // namespace weightmesh
