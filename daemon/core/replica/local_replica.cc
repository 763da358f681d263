// A local replica's states, and the way of each event to its parts.
#include "daemon/core/replica/local_replica.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/run/sites.h"

namespace weightmesh {
namespace {

// How far beyond the newest known round a trainer may publish: its daemon may not have heard of
// some rounds yet.
constexpr uint64_t kRoundsAheadMax = 16;

}  // namespace

LocalReplica::LocalReplica(const AttachRequested& request, ReplicaId replica, Run* run,
                           StepContext* context, uint32_t sends_per_peer_max)
    : attach_(request.attach),
      replica_(replica),
      run_(run),
      context_(context),
      segment_bytes_(request.segment_bytes),
      waits_since_(context->now()),
      start_deadline_(context->now() + request.start_timeout),
      follows_progress_(request.follows_progress),
      returns_(request.returns()),
      source_(attach_, replica, run, context, &statistics_, segment_bytes_, sends_per_peer_max,
              follows_progress_),
      agreement_(replica, run),
      exact_(replica, run, context, segment_bytes_),
      standstill_(run->config()),
      staleness_(replica, run, context, &standstill_),
      partition_(replica, run, context, &standstill_),
      times_(DeriveTimes(run->config(), absl::ZeroDuration())) {
  page_.attach = attach_;
  if (request.weights_tag == 0) return;
  copy_ = std::make_unique<FirstCopy>(attach_, replica, run, context, request.copy_segment_bytes,
                                      sends_per_peer_max);
}

void LocalReplica::Start() {
  own_ = *run_->NumberOf(replica_);
  statistics_.segments.resize(segment_bytes_.size());
  statistics_.sources.resize(run_->roster_size());
  sink_ = std::make_unique<ReplicaSink>(attach_, own_, run_, context_, &statistics_, segment_bytes_,
                                        follows_progress_);
  gossip_ = std::make_unique<GossipPlanner>(own_, segment_bytes_.size(), run_, context_);
  const bool founds = state_ == ReplicaState::kWaiting;
  if (founds) SetState(ReplicaState::kActive);
  UpdateTrainer();
  context_->Emit(StartReplica{attach_});
  if (copy_ != nullptr) copy_->Start();
  ContinueFirstCopy();
}

void LocalReplica::CopyTaskDone(absl::Span<const MixedSegmentResult> results) {
  if (copy_ != nullptr) copy_->TaskDone(results);
}

void LocalReplica::ContinueFirstCopy() {
  if (copy_ == nullptr) return;
  if (!IsLive(state_)) copy_->Close();
  copy_->Continue();
  uint64_t task = copy_->task();
  page_.copy_tag = copy_->tag();
  if (copy_->must_join() && !is_cut_off()) {
    CutOff(absl::StrCat("run ", run_->run_id(), " has begun before replica ",
                        run_->MemberAt(own_).info.name,
                        " had the first weights: it joins the others"));
  }
  if (copy_->is_over()) {
    copy_.reset();
    lineage_ = run_->Find(replica_)->info.record.lineage;
    if (started()) page_.heard = ReceivedRecord();
    task = control_page::NextCopyTaskWord(task, control_page::CopyTask::kEnd);
  }
  if (task == page_.copy_task || !started() || gone_ || is_cut_off()) return;
  page_.copy_task = task;
  context_->Emit(page_);
}

void LocalReplica::BeginCatchUp(Round round) {
  if (round <= caught_up_ || !run_->IsPlausible(context_->now(), round)) return;
  caught_up_ = round;
  plan_ = catch_up().PlanPass(round, segment_bytes_.size(), sink_->caught_up());
  sink_->Begin(plan_, times_);
  UpdateTrainer();
}

void LocalReplica::TakePart() {
  if (state_ != ReplicaState::kJoining || !started()) return;
  Member* member = run_->Find(replica_);
  member->info.active_from = run_->AnnouncedRound();
  const size_t segments = statistics_.segments.size();
  // Failed passes count faster than rounds. The trainer would take the last pass's delivery for
  // that of each round up to its number, so clear it. This also ends a pass that is still open.
  context_->Emit(sink_->DeliverNothing(kNoRound));
  statistics_ = ReplicaStatistics{};  // they count rounds, and the passes were none
  statistics_.segments.resize(segments);
  statistics_.sources.resize(run_->roster_size());
  SetState(ReplicaState::kActive);
  UpdateTrainer();
}

Round LocalReplica::published_round() const { return source_.published_round(); }
Round LocalReplica::mixed_round() const {
  return sink_ == nullptr ? kNoRound : sink_->mixed_round();
}

// A trainer may only go forward, and not far beyond the newest round: the others would follow it.
bool LocalReplica::Accepts(Round round) const {
  if (!TakesPart(state_) || leaving_ || is_cut_off() || copy_ != nullptr) return false;
  return round > source_.passed_round() && round >= run_->MemberAt(own_).info.active_from &&
         !HasEnded(round) && !IsFarAhead(round);
}

bool LocalReplica::IsFarAhead(Round round) const {
  const Round active_from = run_->MemberAt(own_).info.active_from;
  const Round known =
      std::max({run_->newest_round(), source_.passed_round(), active_from, exact_.next_round()});
  return round > known && Value(round) - Value(known) > kRoundsAheadMax;
}

void LocalReplica::WarnIfFarAhead(Round round) {
  if (warned_far_ahead_ || !TakesPart(state_) || is_cut_off() || !IsFarAhead(round)) return;
  warned_far_ahead_ = true;
  context_->Emit(Log{
      LogLevel::kWarning,
      absl::StrCat("replica ", run_->Find(replica_)->info.name, " of run ", run_->run_id(),
                   " publishes round ", Value(round), ", and the run is at round ",
                   Value(run_->newest_round()),
                   ": such rounds are ignored; look for a write out of bounds in its trainer")});
}

// A replica that stood still would take the run's round number at its next publish, and the others
// would mix its old weights. So it has to join again first.
bool LocalReplica::CutOffIfStoodStill(bool publishes) {
  if (is_cut_off()) return true;
  if (state_ != ReplicaState::kActive || !started() || leaving_ || gone_) return false;
  if (exact_.is_averaging()) return false;  // the others are ahead, but nobody trains
  if (counts_steps()) return CutOffIfMissedSteps(publishes);
  if (!standstill_.StoodStill(context_->now(), run_->newest_round())) return false;
  // If nobody else trains any more, nobody has newer weights.
  const auto trains = [this](const auto& entry) {
    return entry.first != replica_ && TakesPart(entry.second.info.state) &&
           context_->IsReachable(entry.second);
  };
  if (std::none_of(run_->members().begin(), run_->members().end(), trains)) return false;
  CutOff(absl::StrCat("replica ", run_->Find(replica_)->info.name, " of run ", run_->run_id(),
                      " stood still after round ", Value(source_.passed_round()),
                      " while the run went on to round ", Value(run_->newest_round()),
                      ": it takes the others' weights over, and joins again"));
  return true;
}

void LocalReplica::CutOff(std::string reason) {
  if (is_cut_off() || gone_) return;
  if (started() && staleness_.head_start().is_ahead()) run_->yielders.insert(replica_);
  page_.rejoins = true;
  context_->Emit(page_);
  context_->Emit(Log{LogLevel::kWarning, reason});
  context_->Emit(weightmesh::CutOff{attach_, std::move(reason)});
}

// The trainer comes to publish or to skip `round`. Returns false if the replica stood still before.
bool LocalReplica::ComeTo(Round round, uint64_t step) {
  // A trainer skips to the step of a consensus, or of faster replicas. That takes no time.
  const uint64_t heard = page_.heard.step <= step ? page_.heard.step : 0;
  const uint64_t from = std::max(run_->MemberAt(own_).info.record.step, heard);
  standstill_.RoundBegins(context_->now(), times_.publish_wait, step - std::min(step, from));
  if (CutOffIfStoodStill(/*publishes=*/true)) return false;
  standstill_.RoundPublished(context_->now(), round);
  times_ = DeriveTimes(run_->config(), standstill_.round_time());
  if (run_->config().mode == Mode::kLockstep) times_.publish_wait += context_->Slack(*run_);
  return true;
}

// Whether the replica's last round was before `round`. Its trainer may not know that yet.
bool LocalReplica::HasEnded(Round round) const {
  const Round left_at = run_->MemberAt(own_).info.left_at;
  return state_ == ReplicaState::kLeft || (left_at != kNoRound && round >= left_at);
}

void LocalReplica::Publish(const Published& event) {
  const Round round = event.round;
  if (!Accepts(round)) return WarnIfFarAhead(round);
  if (CutOffIfBehind(event.record) || CutOffIfOutdated(round) || CutOffIfAhead(round)) return;
  if (!ComeTo(round, event.record.step)) return;
  if (counts_steps()) NoteStep(event);
  const absl::Time now = context_->now();
  if (has_published()) {
    statistics_.round_time_us.Add(absl::ToInt64Microseconds(now - last_publish_));
  }
  last_publish_ = now;
  agreement_.Publish(now, round);
  run_->Observe(now, round);
  run_->MemberAt(own_).info.published_round = round;
  PlanRound(round, event.peers_max);
  withholds_ ? source_.Withhold(round) : source_.Publish(event.slot, plan_, own_);
  sink_->Begin(plan_, times_);
  ReportShortfall();
  gossip_->FollowLink(plan_, sink_->round_bytes());
  UpdateTrainer();
}

void LocalReplica::PlanRound(Round round, uint32_t peers_max) {
  plan_.round = round;
  plan_.kind = agreement_.Covers(round) ? RoundKind::kAgreement : RoundKind::kTraining;
  const std::shared_ptr<const RoundView> before = std::exchange(plan_.view, run_->ViewOf(round));
  if (plan_.view != before) gossip_->LogSites(*plan_.view);
  if (exact_.Publish(&plan_, agreement_.gives_up())) return agreement_.ForgetPace();
  if (!plan_.view->view().is_uniform() && agreement_.HasUniformSources(round)) {
    plan_.view = plan_.view->Uniform();
  }
  gossip_->ChoosePartners(peers_max, &plan_);
}

void LocalReplica::SkipPublish(Round round) {
  if (!Accepts(round) || !ComeTo(round)) return;
  source_.Skip(round);
  sink_->Skip(round);
  UpdateTrainer();
}

void LocalReplica::Collect(Round round, bool may_defer) {
  if (!started() || gone_) return;
  if (HasEnded(round)) return context_->Emit(sink_->DeliverNothing(round));
  if (state_ == ReplicaState::kJoining) BeginCatchUp(round);
  const bool collects = TakesPart(state_) || state_ == ReplicaState::kJoining;
  if (!collects || leaving_) return;
  standstill_.WaitBegins(context_->now());
  sink_->Collect(round, may_defer);
  DeliverIfReady();
}

bool LocalReplica::Mixed(Round round, absl::Span<const MixedSegmentResult> results) {
  if (sink_ == nullptr) return false;
  const MixSummary mix = sink_->Mixed(round, results);
  if (!IsLive(state_)) return false;
  const bool is_exact = plan_.kind == RoundKind::kExact;
  exact_.Mixed(round, mix);
  const bool is_uneven = plan_.view != nullptr && !plan_.view->view().is_uniform();
  const bool has_asked = is_uneven && !is_exact && agreement_.AskForUniformSources();
  return agreement_.Mixed(round, mix.swept_distance) || has_asked;
}

void LocalReplica::Requested(const PullRequest& request) {
  if (CopiesFirstWeights(request)) {
    if (copy_ != nullptr) return copy_->Requested(request);
  } else if (!RefusesAfterPartition(request)) {
    return source_.Requested(request);
  }
  context_->Emit(AnswerPull{AnswerTo(request, wire::Verdict::kDead)});
}

void LocalReplica::Cancelled(NodeId peer, RequestId request_id) {
  source_.Cancelled(peer, request_id);
  if (copy_ != nullptr) copy_->Cancelled(peer, request_id);
}

// No round begins before the copy is over. So all transfers belong to the copy while there is one.
void LocalReplica::Answered(SegmentId segment, uint32_t buffer, const PullAnswer& answer) {
  if (copy_ != nullptr) return copy_->Answered(segment, buffer, answer);
  sink_->Answered(segment, buffer, answer);
  DeliverIfReady();
}

void LocalReplica::PullEnded(SegmentId segment, uint32_t buffer, enum PullEnd end) {
  if (end == PullEnd::kLanded) moved_at_ = context_->now();
  if (copy_ != nullptr) {
    copy_->PullEnded(segment, buffer, end);
    return ContinueFirstCopy();
  }
  sink_->Ended(segment, buffer, end);
  DeliverIfReady();
}

bool LocalReplica::IsMoving() const {
  if (!started()) return false;
  if (copy_ != nullptr) return copy_->is_sending() || copy_->sink()->is_receiving();
  return source_.is_sending() || sink_->is_receiving();
}

void LocalReplica::SendEnded(SendId send_id, bool sent) {
  if (sent) moved_at_ = context_->now();
  if (copy_ != nullptr) {
    copy_->SendEnded(send_id, sent);
    return ContinueFirstCopy();
  }
  source_.SendEnded(send_id, sent);
  if (sent) sink_->SegmentWasSent();
  FinishLeaveWhenIdle();
}

void LocalReplica::CountDatagram(uint32_t peer, uint64_t bytes, bool is_sent) {
  const auto count_by_site = is_sent ? CountSentBySite : CountReceivedBySite;
  count_by_site(run_->MemberAt(peer).info, bytes, &run_->MemberAt(own_).info);
  (is_sent ? statistics_.bytes_sent : statistics_.bytes_received) += bytes;
  statistics_.sources.resize(run_->roster_size());
  if (!is_sent) statistics_.sources[peer].bytes += bytes;
}

// The delivery wakes the trainer, which reads the next round from the page. So the page comes
// first.
void LocalReplica::DeliverIfReady() {
  if (sink_->TakeDeferral()) {
    standstill_.RoundGoesOn(context_->now());
    ++page_.deferrals;
    return context_->Emit(page_);
  }
  std::optional<Deliver> delivery = sink_->TakeDelivery();
  if (!delivery.has_value()) return;
  standstill_.WaitEnds(context_->now());
  UpdateTrainer();
  if (run_->config().fragments != 0) {
    page_.busy_time = sink_->busy_time();
    context_->Emit(page_);
  }
  context_->Emit(*delivery);
}

void LocalReplica::NewestRoundChanged() {
  const bool follows = TakesPart(state_) || state_ == ReplicaState::kJoining;
  if (follows && started() && !CutOffIfStoodStill()) UpdateTrainer();
  EndMeetingIfDecided();
}

void LocalReplica::SetState(ReplicaState state) {
  const ReplicaState before = state_;
  state_ = state;
  Member* member = run_->Find(replica_);
  if (member == nullptr) return;
  // All daemons that hear of the end in time leave the replica out from the same round on.
  const bool ends = !IsLive(state) && run_->started() && member->info.left_at == kNoRound;
  if (ends) member->info.left_at = run_->AnnouncedRound();
  const bool never_took_part = ends && before == ReplicaState::kJoining;
  if (never_took_part) member->info.active_from = member->info.left_at;
  member->info.state = state;
  run_->MemberChanged();
}

void LocalReplica::Leave() {
  if (state_ == ReplicaState::kWaiting || state_ == ReplicaState::kJoining) {
    SetState(ReplicaState::kLeft);
    if (started()) sink_->Cancel();
    source_.Close();
    context_->Emit(FinishLeave{attach_});
    return;
  }
  if (state_ == ReplicaState::kLeft) context_->Emit(FinishLeave{attach_});  // EndDrain
  if (!TakesPart(state_) || leaving_) return;
  leaving_ = true;
  // Without a deadline the leave ends all the same: claims expire, and stuck transfers are cut.
  if (!follows_progress_) leave_deadline_ = context_->now() + run_->config().round_deadline;
  // The open pulls go on meanwhile. Otherwise two that leave together would wait for each other.
  // They prolong the claims of their round, so they must end if a source hangs.
  if (started()) sink_->LimitWait();
  FinishLeaveWhenIdle();
}

void LocalReplica::Drain() {
  if (state_ != ReplicaState::kActive || leaving_ || gone_) return;
  run_->Find(replica_)->info.left_at =
      std::max(run_->AnnouncedRound(), Next(source_.passed_round()));
  SetState(ReplicaState::kDraining);
  UpdateTrainer();
}

void LocalReplica::EndDrain() {
  if (!TakesPart(state_) || !started() || gone_) return;
  SetState(ReplicaState::kLeft);
  sink_->CutShort();
  source_.Close();
  if (std::exchange(leaving_, false)) context_->Emit(FinishLeave{attach_});
  UpdateTrainer();
  DeliverIfReady();
}

void LocalReplica::FinishLeaveWhenIdle() {
  if (!leaving_ || !TakesPart(state_)) return;
  if (!source_.IsIdle() && context_->now() < leave_deadline_) return;
  sink_->Cancel();
  SetState(ReplicaState::kLeft);
  source_.Close();
  context_->Emit(FinishLeave{attach_});
}

void LocalReplica::Die() {
  if (gone_) return;
  gone_ = true;
  if (started()) sink_->Cancel();
  if (state_ != ReplicaState::kLeft) SetState(ReplicaState::kDead);
  source_.Close();
  ContinueFirstCopy();
}

void LocalReplica::Tick() {
  source_.Tick(started() ? sink_->pulled_round() : kNoRound);
  ContinueFirstCopy();
  if (!started()) return;
  sink_->Tick();
  EndMeetingIfDecided();
  DeliverIfReady();
  FinishLeaveWhenIdle();
  Pulse();
}

absl::Time LocalReplica::next_deadline() const {
  absl::Time next = source_.next_deadline();
  if (started()) next = std::min(next, sink_->next_deadline());
  if (copy_ != nullptr) next = std::min(next, copy_->next_deadline());
  if (TakesPart(state_) && !gone_) next = std::min(next, exact_.next_deadline(is_meeting()));
  if (leaving_ && TakesPart(state_)) next = std::min(next, leave_deadline_);
  return next;
}

bool LocalReplica::Free() {
  if (freed_ || !gone_ || copy_ != nullptr) return false;
  if (!source_.IsIdle() || (started() && !sink_->IsIdle())) return false;
  freed_ = true;
  context_->Emit(FreeArena{attach_});
  return true;
}

}  // namespace weightmesh
