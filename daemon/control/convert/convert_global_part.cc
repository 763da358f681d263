// Converts a trainer's statistics to and from protobuf, for the status messages between daemons.
// They describe its part in a run with a global model (in the manner of DiLoCo), such as how much
// of that model it computes the outer steps for. mail::Report is the struct in which the trainer
// has passed them to its daemon. No value can do harm, so those from a peer are not checked.
#include "daemon/control/convert/convert_peer.h"

namespace weightmesh {

v1::GlobalPart ToProto(const mail::Report& part) {
  v1::GlobalPart proto;
  proto.set_parameters(part.parameters);
  proto.set_owned_parameters(part.owned_parameters);
  proto.set_updates(part.updates);
  proto.set_late_updates(part.late_updates);
  proto.set_repairs(part.repairs);
  proto.set_local_steps(part.local_steps);
  proto.set_bits(part.bits);
  proto.set_is_left_out(part.is_left_out != 0);
  proto.set_regime(static_cast<v1::Regime>(part.regime));
  return proto;
}

mail::Report FromProto(const v1::GlobalPart& proto) {
  return {.parameters = proto.parameters(),
          .owned_parameters = proto.owned_parameters(),
          .updates = proto.updates(),
          .late_updates = proto.late_updates(),
          .repairs = proto.repairs(),
          .local_steps = proto.local_steps(),
          .bits = static_cast<uint16_t>(proto.bits()),
          .is_left_out = proto.is_left_out(),
          .regime = static_cast<uint64_t>(proto.regime())};
}

}  // namespace weightmesh
