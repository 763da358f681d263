// Converts the statistics of replicas for MeshService.
#include <algorithm>

#include "daemon/control/mesh/mesh_maps.h"

namespace weightmesh {
namespace {

static_assert(static_cast<int>(Outcome::kArrived) == v1::OUTCOME_ARRIVED);
static_assert(static_cast<int>(Outcome::kLate) == v1::OUTCOME_LATE);
static_assert(static_cast<int>(Outcome::kGone) == v1::OUTCOME_GONE);
static_assert(static_cast<int>(Outcome::kSkipped) == v1::OUTCOME_SKIPPED);
static_assert(static_cast<int>(Outcome::kBusy) == v1::OUTCOME_BUSY);
static_assert(static_cast<int>(Outcome::kDead) == v1::OUTCOME_DEAD);
static_assert(static_cast<int>(Outcome::kCorrupt) == v1::OUTCOME_CORRUPT);
static_assert(static_cast<int>(Outcome::kRefused) == v1::OUTCOME_REFUSED);
static_assert(static_cast<int>(Outcome::kCancelled) == v1::OUTCOME_CANCELLED);
static_assert(kOutcomeCount == v1::Outcome_ARRAYSIZE);
// The core numbers the reasons from 0, the .proto file from 1.
static_assert(static_cast<int>(FrameRefusal::kMalformed) + 1 == v1::FRAME_REFUSAL_MALFORMED);
static_assert(static_cast<int>(FrameRefusal::kOverrun) + 1 == v1::FRAME_REFUSAL_OVERRUN);
static_assert(kFrameRefusalCount + 1 == v1::FrameRefusal_ARRAYSIZE);

// Every outcome but kNone, zeros too.
void AddOutcomes(const OutcomeCounts& counts,
                 google::protobuf::RepeatedPtrField<v1::OutcomeCount>* rows) {
  for (uint32_t outcome = 1; outcome < kOutcomeCount; ++outcome) {
    v1::OutcomeCount* row = rows->Add();
    row->set_outcome(static_cast<v1::Outcome>(outcome));
    row->set_count(counts[outcome]);
  }
}

// Only replicas from which this one has pulled, by rank.
void AddSources(const ReplicaStatsSnapshot& snapshot, v1::ReplicaStats* proto) {
  const std::vector<SourceStatistics>& sources = snapshot.statistics.sources;
  const size_t count =
      std::min({sources.size(), snapshot.source_ids.size(), snapshot.source_names.size()});
  for (size_t rank = 0; rank < count; ++rank) {
    const SourceStatistics& source = sources[rank];
    if (source.arrived == 0 && source.failed == 0) continue;
    v1::SourceStats* row = proto->add_sources();
    row->set_replica_id(IdText(snapshot.source_ids[rank]));
    row->set_name(snapshot.source_names[rank]);
    row->set_arrived(source.arrived);
    row->set_failed(source.failed);
    row->set_bytes(source.bytes);
  }
}

void AddSegments(const ReplicaStatistics& statistics, v1::ReplicaStats* proto) {
  for (size_t segment = 0; segment < statistics.segments.size(); ++segment) {
    v1::SegmentStats* row = proto->add_segments();
    row->set_segment(static_cast<uint32_t>(segment));
    AddOutcomes(statistics.segments[segment].pulls, row->mutable_pulls());
    row->set_bytes_received(statistics.segments[segment].bytes_received);
  }
}

void FillReplica(const ReplicaStatsReport& report, bool with_segments, v1::ReplicaStats* proto) {
  const ReplicaStatsSnapshot& snapshot = report.snapshot;
  *proto = Encode<v1::ReplicaStats>(report);
  proto->MergeFrom(Encode<v1::ReplicaStats>(snapshot.statistics));
  AddOutcomes(snapshot.statistics.pulls, proto->mutable_pulls());
  AddSources(snapshot, proto);
  if (with_segments) AddSegments(snapshot.statistics, proto);
}

}  // namespace

v1::Histogram ToProto(const Histogram& histogram) {
  v1::Histogram proto;
  size_t used = histogram.buckets.size();
  while (used > 0 && histogram.buckets[used - 1] == 0) --used;
  for (size_t bucket = 0; bucket < used; ++bucket) proto.add_buckets(histogram.buckets[bucket]);
  proto.set_count(histogram.count);
  proto.set_sum(histogram.sum);
  return proto;
}

v1::Stats ToProto(const StatsReport& report, bool with_segments) {
  auto proto = Encode<v1::Stats>(report);
  for (uint32_t reason = 0; reason < kFrameRefusalCount; ++reason) {
    const uint64_t count = report.frames_refused[reason];
    if (count == 0) continue;
    v1::FrameRefusalCount* row = proto.add_frame_refusals();
    row->set_reason(static_cast<v1::FrameRefusal>(reason + 1));
    row->set_count(count);
    proto.set_frames_refused(proto.frames_refused() + count);
  }
  for (const ReplicaStatsReport& replica : report.replicas) {
    FillReplica(replica, with_segments, proto.add_replicas());
  }
  for (const auto& [run_id, scalars] : report.run_scalars) {
    for (const RunScalar& scalar : scalars) {
      (*proto.add_run_scalars() = Encode<v1::RunScalar>(scalar)).set_run_id(run_id);
    }
  }
  return proto;
}

}  // namespace weightmesh
