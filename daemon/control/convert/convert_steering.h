// Converts the messages about an operator's actions (checkpoint, stop, evict, admit, undrain)
// between the daemon's own structs (core/messages/steering.h) and protobuf. Any thread may call
// these functions.
#pragma once

#include "daemon/core/messages/steering.h"
#include "proto/weightmesh/v1/steering_record.pb.h"

namespace weightmesh {

// What a trainer has reported, for the operator and for other daemons.
v1::TrainerStatus ToProto(const TrainerStatus& status);
// What daemons send each other, so that an action reaches all of them.
v1::SteeringRecord ToProto(const SteeringRecord& record);
// The answer to the operator for a checkpoint or a stop, and that for an action on a machine.
v1::SaveReply ToSaveReply(const SteerResult& result);
v1::MachineReply ToMachineReply(const SteerResult& result);

// Does not trust the peer, and never fails. It truncates lists and texts to their limits, removes
// unprintable characters, and leaves out rows that it cannot read.
SteeringRecord FromProto(const v1::SteeringRecord& proto);

}  // namespace weightmesh
