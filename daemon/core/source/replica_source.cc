// The way of a request, from its arrival to the end of its transfer.
#include "daemon/core/source/replica_source.h"

#include <set>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/run/shares.h"
#include "daemon/core/run/sites.h"

namespace weightmesh {
namespace {

// How many requests may wait at one replica, and be queued for one peer, for each of its segments.
// Without faults one reader of a segment waits; redirects and the next rounds' readers add to it.
constexpr size_t kWaitingPerSegmentMax = 16;

}  // namespace

ReplicaSource::ReplicaSource(AttachId attach, ReplicaId replica, Run* run, StepContext* context,
                             ReplicaStatistics* statistics, std::vector<uint64_t> segment_bytes,
                             uint32_t sends_per_peer_max, bool follows_progress)
    : replica_(replica),
      run_(run),
      context_(context),
      statistics_(statistics),
      segment_bytes_(std::move(segment_bytes)),
      sends_per_peer_max_(sends_per_peer_max),
      snapshots_(attach, &run->config(), &context->keeper(),
                 static_cast<uint32_t>(segment_bytes_.size())),
      claims_(run, context, &snapshots_, static_cast<uint32_t>(segment_bytes_.size()),
              follows_progress),
      waiting_(run->config().peers * segment_bytes_.size() * kWaitingPerSegmentMax),
      transfers_(attach, run, context, sends_per_peer_max,
                 run->config().peers * segment_bytes_.size() * kWaitingPerSegmentMax) {}

void ReplicaSource::Publish(SlotId slot, const RoundPlan& plan, uint32_t own) {
  if (plan.round <= passed_round() || closed_) return;
  ++statistics_->rounds_published;
  for (const Partners& row : plan.partners) statistics_->segments_published += row.source != own;
  const bool claimed = run_->config().mode == Mode::kLockstep && claims_.Open(slot, plan, own);
  records_[Value(slot)] = plan.record;
  is_idle_[Value(slot)] = plan.is_idle;
  newest_slot_ = slot;
  snapshots_.Publish(slot, plan.round, claimed, run_->roster_size());
  snapshots_.AllowStale(plan.kind == RoundKind::kTraining);
  ServeWaiting();
}

void ReplicaSource::Skip(Round round) {
  if (round <= passed_round() || closed_) return;
  Withhold(round);
  LogSkip(round);
}

void ReplicaSource::Withhold(Round round) {
  ++statistics_->publishes_skipped;
  snapshots_.Skip(round);
  ServeWaiting();
}

// Logs why no slot came free, when the reason changes.
void ReplicaSource::LogSkip(Round round) {
  std::set<std::string> reading;
  std::set<std::string> claiming;
  for (uint32_t reader : snapshots_.Readers()) reading.insert(run_->MemberAt(reader).info.name);
  claims_.AddNames(&claiming);
  const auto names = [](const std::set<std::string>& all) {
    return all.empty() ? "nobody" : absl::StrJoin(all, ", ");
  };
  std::string reason = absl::StrCat("reading: ", names(reading), "; owed to: ", names(claiming));
  if (reason == skip_reason_) return;
  skip_reason_ = std::move(reason);
  // In overlap and async the trainer waits only briefly for a slot, so that skips are usual.
  const bool lockstep = run_->config().mode == Mode::kLockstep;
  context_->Emit(Log{
      lockstep ? LogLevel::kWarning : LogLevel::kDebug,
      absl::StrCat("round ", Value(round), " of replica ", run_->Find(replica_)->info.name,
                   " is not published: no slot came free within publish_wait; ", skip_reason_)});
}

void ReplicaSource::Requested(const PullRequest& request) {
  if (closed_) {
    ++statistics_->requests_late;
    return Answer(request, wire::Verdict::kDead);
  }
  if (Value(request.segment) >= segment_bytes_.size()) {
    return Refuse(request, RequestRefusal::kUnknownSegment, wire::Verdict::kDead);
  }
  // Before the start nothing is published, and the members are not known yet.
  if (!run_->started()) return Wait(request);
  const Member* reader = FindReader(request);
  if (reader == nullptr) {
    return Refuse(request, RequestRefusal::kForeignReader, wire::Verdict::kDead);
  }
  if (!TakesPartIn(request)) {
    ++statistics_->requests_late;
    return Answer(request, wire::Verdict::kDead);
  }
  claims_.SinkAsked(reader->number, request.round);
  if (!Serve(request, reader->number)) Wait(request);
}

// The replica that asks; null if it does not live on the daemon that sent the request. Otherwise
// any daemon could read a snapshot in the place of its sink, and so end the sink's claim.
const Member* ReplicaSource::FindReader(const PullRequest& request) const {
  const Member* reader = run_->Find(request.reader);
  if (reader == nullptr) return nullptr;
  return reader->node == request.peer || !context_->IsReachable(*reader) ? reader : nullptr;
}

// Returns false for a round before this replica's first one. Its reader means a dead replica of the
// same name, and has not heard of its end.
bool ReplicaSource::TakesPartIn(const PullRequest& request) {
  if (CatchesUp(request)) return true;
  if (own_ == nullptr) own_ = run_->Find(replica_);
  return own_ == nullptr ||
         (own_->info.state != ReplicaState::kJoining && request.round >= own_->info.active_from);
}

// All joining replicas together get as many transfers as one more peer of a round: a few, and as
// many more as the distance needs.
bool ReplicaSource::HasRoomToCatchUp(const PullRequest& request) const {
  const RateMeter& meter = context_->link(request.peer).outbound;
  const uint64_t for_distance = meter.WindowBytes(context_->LeastRoundTrip(request.peer)) -
                                meter.WindowBytes(absl::ZeroDuration());
  return snapshots_.HasRoomToCatchUp(sends_per_peer_max_ +
                                     for_distance / segment_bytes_[Value(request.segment)]);
}

// Starts the transfer, or answers why there is none. Returns false if the request must wait.
bool ReplicaSource::Serve(const PullRequest& request, uint32_t reader) {
  if (CatchesUp(request) && !HasRoomToCatchUp(request)) return false;
  PublishedSnapshots::Choice choice = snapshots_.Choose(request, reader);
  if (choice.verdict == wire::Verdict::kWaiting) return false;
  const StepRecord& record = records_[Value(choice.slot)];
  if (choice.verdict == wire::Verdict::kData && record.lineage != request.record.lineage) {
    choice.verdict = wire::Verdict::kDead;  // one of the two is about to join the other
  } else if (choice.verdict == wire::Verdict::kData && is_idle_[Value(choice.slot)] &&
             !CatchesUp(request)) {
    Answer(request, wire::Verdict::kSkipped, &record);
    return true;
  } else if (choice.verdict == wire::Verdict::kData && !transfers_.HasRoom(request.peer)) {
    choice.verdict = wire::Verdict::kBusy;
  }
  if (choice.verdict == wire::Verdict::kBusy) {
    Refuse(request, RequestRefusal::kBeyondShare, choice.verdict);
  } else if (choice.verdict != wire::Verdict::kData) {
    Answer(request, choice.verdict);
  } else if (!snapshots_.BeginRead(choice.slot, request, reader)) {
    return Serve(request, reader);  // with an older snapshot, or none
  } else if (!transfers_.Add(Transfer{request, reader, choice.slot, snapshots_.RoundIn(choice.slot),
                                      segment_bytes_[Value(request.segment)], record})) {
    Answer(request, wire::Verdict::kQueued);
  }
  return true;
}

void ReplicaSource::Wait(const PullRequest& request) {
  const absl::Duration patience =
      std::min(absl::Milliseconds(request.remaining_ms), run_->config().round_deadline);
  if (waiting_.Add(request, context_->now() + patience)) {
    Answer(request, wire::Verdict::kWaiting);
  } else {
    Refuse(request, RequestRefusal::kBeyondShare, wire::Verdict::kBusy);
  }
}

void ReplicaSource::ServeWaiting() {
  waiting_.TakeIf([this](const PullRequest& request) {
    const Member* reader = FindReader(request);
    if (reader != nullptr) return Serve(request, reader->number);
    Refuse(request, RequestRefusal::kForeignReader, wire::Verdict::kDead);
    return true;
  });
}

void ReplicaSource::SendEnded(SendId send_id, bool sent) {
  const std::optional<Transfer> ended = transfers_.End(send_id, sent);
  if (!ended.has_value()) return;
  if (sent) {
    statistics_->bytes_sent += ended->bytes;
    ++statistics_->segments_read;
    Member& own = *run_->Find(replica_);
    CountSentBySite(run_->MemberAt(ended->reader).info, ended->bytes, &own.info);
    // A joining replica reads in addition to the sink, not in its place.
    if (!CatchesUp(ended->request)) {
      claims_.SegmentRead(ended->slot, ended->request.segment, ended->reader);
      const absl::Time began = ended->started_at + context_->LeastRoundTrip(ended->request.peer);
      MeterTransfer(*run_, own.number, ended->reader,
                    {ended->request.round, began, context_->now(), ended->bytes},
                    &run_->own_link().sent);
    }
  }
  EndRead(*ended);
}

void ReplicaSource::Cancelled(NodeId peer, RequestId request_id) {
  waiting_.Cancel(peer, request_id);
  const std::optional<Transfer> queued = transfers_.CancelQueued(peer, request_id);
  if (queued.has_value()) EndRead(*queued);
}

void ReplicaSource::EndRead(const Transfer& transfer) {
  if (snapshots_.EndRead(transfer.slot, transfer.request, transfer.reader)) ServeWaiting();
}

void ReplicaSource::Close() {
  if (closed_) return;
  closed_ = true;
  waiting_.TakeIf([this](const PullRequest& request) {
    Answer(request, wire::Verdict::kDead);
    return true;
  });
  for (const Transfer& queued : transfers_.CancelAllQueued()) {
    Answer(queued.request, wire::Verdict::kDead);
    EndRead(queued);
  }
  claims_.EndAll();
}

void ReplicaSource::Tick(Round pulled_round) {
  if (context_->now() < next_deadline()) return;
  transfers_.Tick();
  waiting_.Tick(context_->now());
  claims_.Tick(pulled_round);
}

void ReplicaSource::Refuse(const PullRequest& request, RequestRefusal reason,
                           wire::Verdict verdict) {
  context_->RequestRefused(request.peer, reason);
  Answer(request, verdict);
}

void ReplicaSource::Answer(const PullRequest& request, wire::Verdict verdict,
                           const StepRecord* record) {
  PullAnswer answer = AnswerTo(request, verdict);
  answer.round = published_round();
  answer.newest_round = run_->newest_round();
  answer.record = record != nullptr ? *record : records_[Value(newest_slot_)];
  context_->Emit(AnswerPull{answer});
}

}  // namespace weightmesh
