// Converts a replica's Attendance to and from protobuf, for the status messages between daemons. It
// says whether the replica has called for a *consensus*, an exact average of all replicas' weights,
// and whether it is worth waiting for.
//
// What comes from a peer is not trusted. Rounds and steps that could overflow are refused with an
// error, and an unknown state or time is read as none.
#include <algorithm>
#include <utility>

#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/field_checks.h"

namespace weightmesh {

v1::Attendance ToProto(const Attendance& attendance) {
  v1::Attendance proto;
  // On the wire 0 means unknown, so a known time is at least 1 ms. An infinite one is left out.
  if (attendance.time_to_stop <= kRunAgeMax) {
    proto.set_time_to_stop_ms(
        std::max<int64_t>(absl::ToInt64Milliseconds(attendance.time_to_stop), 1));
  }
  proto.set_is_new(attendance.is_new);
  proto.set_is_ahead(attendance.is_ahead);
  proto.set_agreed_round(Value(attendance.agreed_round));
  proto.set_agreed_step(attendance.agreed_step);
  if (attendance.call == ConsensusCall{}) return proto;  // the trainer has made no call
  v1::ConsensusCall* const call = proto.mutable_call();
  call->set_state(static_cast<v1::ConsensusCall::State>(attendance.call.state));
  call->set_step(attendance.call.step);
  call->set_outdated_at(attendance.call.outdated_at);
  call->set_is_at_stop(attendance.call.is_at_stop);
  call->set_is_repeat(attendance.call.is_repeat);
  call->set_attempt(attendance.call.attempt);
  call->set_tree_key(attendance.call.tree_key);
  return proto;
}

absl::StatusOr<Attendance> FromProto(const v1::Attendance& proto) {
  const v1::ConsensusCall& call = proto.call();
  absl::Status status = CheckRound("agreed_round", proto.agreed_round(), kRoundMax);
  if (!status.ok()) return status;
  if (std::max({proto.agreed_step(), call.step(), call.attempt()}) > kStepMax) {
    return Wrong("a step or an attempt of a consensus is above ", kStepMax);
  }
  const bool is_known = v1::ConsensusCall::State_IsValid(call.state());
  const uint64_t ms = proto.time_to_stop_ms();
  const bool has_stop = ms != 0 && std::cmp_less_equal(ms, absl::ToInt64Milliseconds(kRunAgeMax));
  return Attendance{
      .time_to_stop = has_stop ? absl::Milliseconds(ms) : absl::InfiniteDuration(),
      .is_new = proto.is_new(),
      .is_ahead = proto.is_ahead(),
      .agreed_round = Round{proto.agreed_round()},
      .agreed_step = proto.agreed_step(),
      .call = {.state = static_cast<ConsensusCall::State>(is_known ? call.state() : 0),
               .step = call.step(),
               .outdated_at = call.outdated_at(),
               .is_at_stop = call.is_at_stop(),
               .is_repeat = call.is_repeat(),
               .attempt = call.attempt(),
               .tree_key = call.tree_key()}};
}

}  // namespace weightmesh
