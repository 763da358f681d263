// The messages of steering.proto and steering_record.proto: the core's form <-> protobuf; pure, any
// thread.
//
// FromProto cuts what exceeds a limit, cleans texts, and leaves out rows that it cannot read.
#pragma once

#include "daemon/core/messages/steering.h"
#include "proto/weightmesh/v1/steering_record.pb.h"

namespace weightmesh {

v1::TrainerStatus ToProto(const TrainerStatus& status);
v1::SteeringRecord ToProto(const SteeringRecord& record);
v1::SaveReply ToSaveReply(const SteerResult& result);
v1::MachineReply ToMachineReply(const SteerResult& result);

SteeringRecord FromProto(const v1::SteeringRecord& proto);

}  // namespace weightmesh
