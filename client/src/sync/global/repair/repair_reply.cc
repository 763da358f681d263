// Answers a peer's request for what it lacks of one *segment* (slice) of the shared model. The
// reply is one of these:
//
// - only this replica's version, if it cannot help now;
// - the missing outer steps, and then the version;
// - a copy of all values, if those steps are forgotten or too large.
#include "client/src/sync/global/repair/repair_reply.h"

#include <cmath>
#include <memory>
#include <optional>
#include <span>

#include "client/src/sync/global/repair/precision.h"

namespace weightmesh::client::global {
namespace {

// A slow replica that has missed more steps of a segment cannot follow them. It then gets only what
// it asks for.
constexpr size_t kFollowingStepsMax = 8;

// A request may ask about the peer's last update. That is lost if no outer step has included or
// dropped it, and it is not waiting here.
RepairStatus StatusOfReply(const RepairRequest& request, const Context& context,
                           const Owner& owner) {
  RepairStatus status;
  status.latency_ms = std::llround(1e3 * context.latency);
  if (const std::optional<UpdateId>& update = request.open_update) {
    status.open_update = update->tag;
    status.is_update_lost =
        !context.model.RecordOf(request.segment).HasSettled(update->tag, update->began_at) &&
        !owner.HasUpdate(request.segment, *update);
  }
  return status;
}

uint64_t BytesOfSteps(std::span<const StepMessage> steps) {
  uint64_t bytes = 0;
  for (const StepMessage& step : steps) bytes += step.code->size();
  return bytes;
}

uint32_t BitsOfCopy(const RepairRequest& request) {
  return request.accepts_quantized ? kQuantizedCopyBits : 32;
}

CopyMessage MakeCopy(const RepairRequest& request, const RepairStatus& status,
                     const Context& context) {
  GlobalModel& model = context.model;
  const uint32_t segment = request.segment;
  return {.segment = segment,
          .is_quantized = request.accepts_quantized,
          .status = status,
          .step_ms = static_cast<uint64_t>(std::llround(1e3 * context.trainer.step_seconds)),
          .record = std::make_shared<Record>(model.RecordOf(segment)),
          .code = EncodeSegment(model.layout().segments[segment], model.ValuesOf(segment),
                                BitsOfCopy(request))};
}

}  // namespace

Version ServableVersion(const GlobalModel& model, uint32_t segment) {
  const bool has_values = model.VersionOf(segment).training != 0;
  return has_values && !model.is_quantized(segment) ? model.VersionOf(segment) : Version{};
}

void ReplyToRepairRequest(PeerId from, const RepairRequest& request, const Version& servable,
                          Context* context, Owner* owner) {
  const GlobalModel& model = context->model;
  Outbox& outbox = context->outbox;
  const uint32_t segment = request.segment;
  const Peer& peer = *context->membership.Find(from);
  const bool has_slow_link = context->membership.IsLeftOut(peer);
  const VersionMessage reply = {.segment = segment,
                                .version = servable,
                                .is_reply = true,
                                .status = StatusOfReply(request, *context, *owner)};

  // If values of the segment are already on their way, they may be all that the peer lacks. A slow
  // link gets one reply at a time for all segments, until it has shown that it has room.
  const bool is_busy = has_slow_link && !request.has_room ? outbox.HasValues(from)
                                                          : outbox.Unsent(from, segment) > 0;
  const bool can_help = servable.training != 0 && request.version <= servable;
  if (!can_help || is_busy) return outbox.Post(from, reply);

  // SIZE_MAX: the peer's version is not in this replica's history.
  const size_t steps_behind = model.StepsSince(segment, request.version.id).value_or(SIZE_MAX);
  if (request.accepts_quantized && peer.is_slow && steps_behind > kFollowingStepsMax) {
    owner->Unsubscribe(from);
  } else {
    owner->Subscribe(from, segment);
  }

  const std::span<const StepMessage> kept_steps = model.StepsOf(segment);
  const uint64_t copy_bytes = model.layout().segments[segment].CodeBytes(BitsOfCopy(request));
  // Steps keep the peer's history, so a fast link gets them up to twice the size of a copy.
  const uint64_t step_bytes_max = (has_slow_link ? 1 : 2) * copy_bytes;
  if (!request.needs_copy && steps_behind <= kept_steps.size() &&
      BytesOfSteps(kept_steps.last(steps_behind)) <= step_bytes_max) {
    for (const StepMessage& step : kept_steps.last(steps_behind)) outbox.Post(from, step);
    return outbox.Post(from, reply);
  }
  ++context->counts.awaited_messages;  // a trainer that waits for this peer sees progress
  outbox.Post(from, MakeCopy(request, reply.status, *context));
}

}  // namespace weightmesh::client::global
