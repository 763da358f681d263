// Converts the records of a `weightmesh run` job between the daemon's own structs and protobuf.
// Daemons send each other a JobRecord. The launcher sends its daemon a Launch, and gets a JobState
// back. Fields are copied one to one. The job's first machine is `first_node` in the structs, and
// `opener` in protobuf.
//
// What comes from a peer or a launcher is not trusted: lists and texts are truncated to their
// limits, and unprintable characters are removed.
#include "daemon/control/convert/convert_job.h"

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <set>
#include <string>

#include "daemon/core/base/clean_text.h"
#include "daemon/core/messages/sync_message.h"

namespace weightmesh {
namespace {

// CleanText appends an ellipsis to a text that it truncates. That must fit the limit, too, or the
// next daemon would truncate the text again.
std::string CleanFailure(const std::string& failure) {
  const bool fits = failure.size() <= kFailureBytesMax;
  return CleanText(failure, fits ? kFailureBytesMax : kFailureBytesMax - std::strlen("…"));
}

// At most the first `count` elements.
std::set<uint64_t> FirstOf(const google::protobuf::RepeatedField<uint64_t>& all, size_t count) {
  return {all.begin(), all.begin() + std::min(all.size(), static_cast<int>(count))};
}

}  // namespace

v1::JobRecord ToProto(const JobRecord& record) {
  v1::JobRecord proto;
  proto.set_machine(record.machine);
  proto.set_opens(record.opens);
  proto.set_trainers(record.trainers);
  proto.set_has_trained(record.has_trained);
  proto.set_id(record.id);
  proto.set_opener(record.first_node);
  proto.set_replicas(record.replicas);
  proto.mutable_runs()->Add(record.runs.begin(), record.runs.end());
  proto.set_ends_at(record.ends_at);
  proto.mutable_finished()->Add(record.finished.begin(), record.finished.end());
  proto.set_opener_has_finished(record.first_node_has_finished);
  proto.set_failure(record.failure);
  proto.set_failed_machine(record.failed_machine);
  proto.set_failure_age_ms(static_cast<uint64_t>(absl::ToInt64Milliseconds(record.failure_age)));
  return proto;
}

v1::JobState ToProto(const JobState& state) {
  v1::JobState proto;
  *proto.mutable_record() = ToProto(state.record);
  proto.set_has_met(state.has_met);
  proto.set_awaits_next_job(state.awaits_next_job);
  proto.set_is_over(state.is_over);
  proto.set_has_refused(state.has_refused);
  proto.set_opener_is_lost(state.first_node_is_lost);
  proto.set_awaits_lost(state.awaits_lost);
  proto.set_hopeless(state.hopeless);
  proto.set_is_stopped(state.is_stopped);
  proto.set_is_evicted(state.is_evicted);
  return proto;
}

JobRecord FromProto(const v1::JobRecord& proto) {
  return {.machine = proto.machine(),
          .opens = proto.opens(),
          .trainers = proto.trainers(),
          .has_trained = proto.has_trained(),
          .id = proto.id(),
          .first_node = proto.opener(),
          .replicas = proto.replicas(),
          .runs = FirstOf(proto.runs(), kJobRunsMax),
          .ends_at = proto.ends_at(),
          .finished = FirstOf(proto.finished(), kFinishedMachinesMax),
          .first_node_has_finished = proto.opener_has_finished(),
          .failure = CleanFailure(proto.failure()),
          .failed_machine = proto.failed_machine(),
          .failure_age = std::min(absl::Milliseconds(static_cast<double>(proto.failure_age_ms())),
                                  kRunAgeMax)};
}

Launch FromProto(const v1::Launch& proto) {
  return {.machine = proto.machine(),
          .opens = proto.opens(),
          .replicas = proto.replicas(),
          .is_fixed = proto.is_fixed(),
          .may_return = proto.may_return(),
          .trainers = proto.trainers(),
          .trainers_finished = proto.trainers_finished(),
          .has_finished = proto.has_finished(),
          .failure = CleanFailure(proto.failure()),
          .known = FromProto(proto.known())};
}

}  // namespace weightmesh
