// Implements weightmesh_transfer_state (weightmesh/transfer.h), which copies exact bytes, such as
// an optimizer's state, from one trainer to others.
//
// All trainers that take part call it with the same id, `meeting`. The one with the highest `rank`
// sends. The state consists of numbered *parts*, which the library reads and writes through the
// trainers' callbacks, and only parts that differ are sent. `guest` may name a replica that the
// daemons should invite to take part.
//
// This file validates the arguments, and runs a Transfer. No exception escapes.
#include <algorithm>
#include <cstdio>
#include <exception>
#include <numeric>
#include <string>

#include "client/include/weightmesh/transfer.h"
#include "client/src/base/caller_struct.h"
#include "client/src/transfer/transfer.h"
#include "proto/step_record.h"

namespace weightmesh::client {
namespace {

static_assert(WEIGHTMESH_PARTS_MAX == transfer::kPartsMax);

// How long to wait for the other trainers. Each gigabyte adds the base time once more, because they
// may have to prepare as many bytes first.
uint64_t DefaultWaitMs(const Parts& parts) {
  const uint64_t megabytes = std::reduce(parts.sizes.begin(), parts.sizes.end()) / 1'000'000;
  return std::min(kRendezvousTimeout.count() * (1000 + megabytes) / 1000, kStartTimeoutMaxMs);
}

// Validates the caller's structs, and blocks until the transfer has ended.
Status TransferState(const weightmesh_options* given_options, const weightmesh_transfer* given) {
  if (given_options == nullptr || given == nullptr) {
    return Invalid("options or transfer is null: pass both");
  }
  weightmesh_options options = {};
  weightmesh_transfer own = {};
  AttachPlan plan;
  Parts parts;
  // All these checks run, in this order, and the first failure is reported. The trainer's `end`
  // callback learns of it, too, so that it can release its state.
  for (const Status& status : {
           ReadStruct("transfer", given, &own),
           CheckTransferField("meeting", own.meeting, 1, UINT64_MAX),
           CheckTransferField("replicas", own.replicas, 2, kReplicasMinMax),
           CheckTransferField("rank", own.rank, 0, kStepMax),
           CheckTransferField("patience_ms", own.patience_ms, 0, kStartTimeoutMaxMs),
           PartsOf(own, &parts),
           ReadStruct("options", given_options, &options),
           PlanNames(options, &plan),
       }) {
    if (status.ok()) continue;
    parts.end(status);
    return status;
  }
  // The trainer's progress callback can end the wait, as after Ctrl-C.
  const auto ends_wait = [&options](const std::string& done) {
    const std::string text = "waits until the replicas have one state" + done;
    return options.progress != nullptr &&
           options.progress(text.c_str(), options.progress_context) != 0;
  };
  const transfer::Request request = {
      .transfer_id = own.meeting,
      .replicas = static_cast<uint32_t>(own.replicas),
      .parts = static_cast<uint32_t>(own.parts),
      .rank = own.rank,
      .patience_ms = own.patience_ms != 0 ? own.patience_ms : DefaultWaitMs(parts),
      .invitee = own.guest};
  return Transfer(plan, request, ends_wait).Run(parts);
}

}  // namespace
}  // namespace weightmesh::client

weightmesh_status weightmesh_transfer_state(const weightmesh_options* options,
                                            const weightmesh_transfer* transfer, char* message,
                                            size_t message_bytes) {
  const auto finish = [&](weightmesh_status code, const char* text) {
    if (message != nullptr) std::snprintf(message, message_bytes, "%s", text);
    return code;
  };
  try {
    const weightmesh::client::Status status = weightmesh::client::TransferState(options, transfer);
    return finish(status.code, status.message.c_str());
  } catch (const std::exception& error) {
    return finish(WEIGHTMESH_RESOURCES, error.what());
  }
}
