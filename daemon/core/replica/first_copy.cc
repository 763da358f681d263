// The daemon's side of giving all replicas that start a run (its *founders*) the same initial
// weights. A *tag* is a hash of a founder's weights. ChooseFirstWeights names the winning tag, the
// *holders* that have those weights, and the *takers* that lack them.
//
// The weights pass through the *arena*, the memory that the daemon shares with its trainer:
//
// - A holder gives its trainer the task kOffer, to write its weights into the arena. It serves them
//   until all takers have them, or none makes progress.
// - A taker pulls all segments (slices of the model) through sink_, in one or more *passes*, and
//   serves each as soon as it has arrived. Its trainer then gets the task kTake, to verify and load
//   them. That makes it a holder.
//
// Pull requests normally name a gossip round. Here that field carries the tag.
//
// The object is made when the trainer attaches, so requests may come before Start, which follows
// when the run begins. From then on Continue runs on news and on a timer. After Assign it rests
// (awaits_trainer_) until TaskDone. Finish or Close ends the copy for good.
//
// tag_ names the weights in the arena (0 while it changes), and in_arena_ says which of their
// segments are there. own() is this replica's entry in the run, which TellHosts sends to the other
// daemons. waiting_ holds the requests for segments that are not here yet, and transfers_ the
// sends, which it queues for each peer. IsIdle means that no pull or send is open. progress_at_ is
// when a segment last came or went, or the trainer last ended a task.
#include "daemon/core/replica/first_copy.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/run/lead.h"
#include "daemon/core/run/sites.h"

namespace weightmesh {
namespace {

using control_page::CopyTask;

// How many requests may wait, and be queued for one peer, for each segment.
constexpr size_t kRequestsPerSegmentMax = 64;
// A pass may fail at once. The next one begins no sooner than this after it.
constexpr absl::Duration kPassInterval = absl::Milliseconds(200);

}  // namespace

FirstCopy::FirstCopy(AttachId attach, ReplicaId replica, Run* run, StepContext* context,
                     std::vector<uint64_t> segment_bytes, uint32_t sends_per_peer_max)
    : attach_(attach),
      replica_(replica),
      run_(run),
      context_(context),
      segment_bytes_(std::move(segment_bytes)),
      waiting_(segment_bytes_.size() * kRequestsPerSegmentMax),
      transfers_(attach, run, context, sends_per_peer_max,
                 segment_bytes_.size() * kRequestsPerSegmentMax),
      in_arena_(segment_bytes_.size()) {}

void FirstCopy::Start() {
  statistics_.segments.resize(segment_bytes_.size());
  sink_ = std::make_unique<ReplicaSink>(attach_, *run_->NumberOf(replica_), run_, context_,
                                        &statistics_, segment_bytes_, /*follows_progress=*/true);
  began_at_ = progress_at_ = next_pass_at_ = context_->now();
}

absl::Time FirstCopy::next_deadline() const {
  const absl::Time next = std::min(waiting_.next_deadline(), transfers_.next_deadline());
  return sink_ == nullptr ? next : std::min(next, sink_->next_deadline());
}

// Takes the next step, from the time and from what the other founders report.
void FirstCopy::Continue() {
  if (context_->now() >= waiting_.next_deadline()) waiting_.Tick(context_->now());
  if (context_->now() >= transfers_.next_deadline()) transfers_.Tick();
  if (sink_ == nullptr) return;
  sink_->Tick();
  if (closed_ || awaits_trainer_) return;
  const FirstWeights weights = ChooseFirstWeights(*run_, *run_->Find(replica_));
  switch (weights.action) {
    case FirstWeights::Action::kCopy:
      return Copy(weights);
    case FirstWeights::Action::kEqual:  // it has the run's weights, and may train
      return Finish();
    case FirstWeights::Action::kJoin:  // the others train from other weights, so it joins them
      must_join_ = true;
      return Close();
    case FirstWeights::Action::kWait:
      // Most founders cannot be reached, and may be choosing other weights. The timeout in Copy
      // stands still meanwhile, so both of its times move forward by the same amount.
      began_at_ += context_->now() - progress_at_;
      progress_at_ = context_->now();
      return;
  }
}

// The next step while some founders lack the winning weights.
void FirstCopy::Copy(const FirstWeights& weights) {
  if (weights.tag != tag_) {  // at first, and when the winner has died
    // The arena can hold other weights only after all transfers of the old ones have ended.
    tag_ = 0;
    sink_->Cancel();
    if (!IsIdle()) return;
    tag_ = weights.tag;
    in_arena_.assign(in_arena_.size(), false);
    passes_ = 0;
  }
  const absl::Time now = context_->now();
  const bool is_whole = !std::ranges::contains(in_arena_, false);
  // The time without progress that a holder accepts grows with the time that the copy has taken.
  const bool has_stalled = now - progress_at_ >= kTimeoutMin + 2 * (progress_at_ - began_at_);
  if (own().weights_tag != tag_) {  // this replica is a taker
    // A segment has only one place, so no pass begins while a transfer of the last one may write.
    if (!sink_->IsIdle()) return;
    if (is_whole) return Assign(CopyTask::kTake);
    if (now >= next_pass_at_) BeginPass(weights);
  } else if (!is_whole) {  // a holder, whose weights are not in the arena yet
    Assign(CopyTask::kOffer);
  } else if (IsIdle() && has_stalled) {
    // The holder gives up on the takers.
    context_->Emit(
        Log{LogLevel::kWarning,
            absl::StrCat(
                "replica ", run_->MemberAt(weights.takers[0]).info.name, " of run ", run_->run_id(),
                " does not take the first weights: the others begin, and it has to join them")});
    Finish();
  }
}

// Pulls all missing segments. No link has been measured yet, so a pass simply leaves out the
// holders that have failed to deliver in the last one.
void FirstCopy::BeginPass(FirstWeights weights) {
  // sources_ has the replica from which the last pass pulled each segment.
  for (size_t segment = 0; passes_ > 0 && segment < sources_.size(); ++segment) {
    if (!in_arena_[segment] && weights.holders.size() > 1)
      std::erase(weights.holders, sources_[segment]);
  }
  // The sink runs a pass like a gossip round, whose `view` lists the run's replicas. Those are
  // named by their numbers in the run.
  const uint32_t number = *run_->NumberOf(replica_);
  RoundPlan plan{.round = Round{tag_},
                 .kind = RoundKind::kFirstCopy,
                 .view = run_->ViewOf(Next(run_->newest_round())),
                 .partners = {}};
  const auto segments = static_cast<uint32_t>(in_arena_.size());
  sources_ = FirstWeightsSources(weights, *plan.view, number, segments, passes_);
  for (uint32_t segment = 0; segment < segments; ++segment) {
    // A replica that is its own source pulls nothing.
    plan.partners.push_back(
        {.source = in_arena_[segment] ? number : sources_[segment], .sink = number});
  }
  ++passes_;
  next_pass_at_ = context_->now() + kPassInterval;
  // Use the default timeouts. The run's own are for its rounds, and may be shorter than a holder's
  // trainer needs to write its weights.
  sink_->Begin(plan, DeriveTimes(RunConfig{}, absl::ZeroDuration()));
  sink_->Collect(plan.round, /*may_defer=*/false);  // wait for all segments of the pass
}

void FirstCopy::Assign(CopyTask task) {
  // The trainer polls this word, which has the task and changes with each assignment.
  task_ = control_page::NextCopyTaskWord(task_, task);
  awaits_trainer_ = true;
}

// The trainer has done its task. After kTake, `results` says which segments were intact.
void FirstCopy::TaskDone(absl::Span<const MixedSegmentResult> results) {
  if (closed_ || results.size() < in_arena_.size() || !awaits_trainer_) return;
  awaits_trainer_ = false;
  progress_at_ = context_->now();
  const bool has_offered = control_page::CopyTaskOf(task_) == CopyTask::kOffer;
  bool is_whole = true;
  for (size_t segment = 0; segment < in_arena_.size(); ++segment) {
    in_arena_[segment] = has_offered || results[segment].outcome == Outcome::kArrived;
    is_whole = is_whole && in_arena_[segment];
  }
  if (has_offered) return ServeWaiting();
  // Corrupt segments are pulled again. Otherwise this replica is now a holder.
  if (!is_whole) return;
  // It takes over the step of those weights, and whether they are from another run's checkpoint.
  own().first_step = FirstStepOf(*run_, tag_);
  own().is_foreign = AreForeign(*run_, tag_);
  own().weights_tag = tag_;
  context_->TellHosts();
}

// Lets the replica train. In a run that counts steps, all founders derive the same *lineage*, the
// id of weights that may be averaged together, and begin at the same step.
void FirstCopy::Finish() {
  own().copies = false;  // tells the others that it has left the copy
  if (run_->config().counts_steps) {
    const uint64_t step = FirstStepOf(*run_, own().weights_tag);
    own().first_step = step;
    own().record = {.lineage = NewLineage(run_->origin(), own().weights_tag),
                    .round = 0,
                    .step = step,
                    .previous_step = step};
  }
  context_->TellHosts();
  Close();
}

// Cancels all pulls, and refuses the requests that wait or are queued.
void FirstCopy::Close() {
  closed_ = true;
  if (sink_ != nullptr) sink_->Cancel();
  ServeWaiting();
  for (const Transfer& queued : transfers_.CancelAllQueued()) {
    Answer(queued.request, wire::Verdict::kDead);
  }
}

// The transport reports on this replica's own pulls here and in PullEnded.
void FirstCopy::Answered(SegmentId segment, uint32_t buffer, const PullAnswer& answer) {
  sink_->Answered(segment, buffer, answer);
}

void FirstCopy::PullEnded(SegmentId segment, uint32_t buffer, PullEnd end) {
  sink_->Ended(segment, buffer, end);
  if (end != PullEnd::kLanded) return;
  in_arena_[Value(segment)] = true;
  progress_at_ = context_->now();
  ServeWaiting();
}

// Another founder asks for a segment. If that is not here yet, the request waits.
void FirstCopy::Requested(const PullRequest& request) {
  if (Value(request.segment) >= in_arena_.size()) {
    context_->RequestRefused(request.peer, RequestRefusal::kUnknownSegment);
    return Answer(request, wire::Verdict::kDead);
  }
  if (Serve(request)) return;
  const bool waits = waiting_.Add(request, context_->now() + RunConfig{}.round_deadline);
  Answer(request, waits ? wire::Verdict::kWaiting : wire::Verdict::kBusy);
}

// Starts the transfer, or answers why there is none: kDead for a final refusal, kBusy if the queue
// for that peer is full, and kQueued if the data follows later. Returns false if the request must
// wait.
bool FirstCopy::Serve(const PullRequest& request) {
  const uint32_t segment = Value(request.segment);
  const bool is_there = tag_ != 0 && Value(request.round) == tag_ && in_arena_[segment];
  if (!closed_ && !is_there) return false;
  const Member* reader = run_->Find(request.reader);
  const bool is_from_member = reader != nullptr && reader->node == request.peer;
  if (closed_ || !is_from_member) {
    Answer(request, wire::Verdict::kDead);
  } else if (!transfers_.HasRoom(request.peer)) {
    Answer(request, wire::Verdict::kBusy);
  } else {
    const bool has_started = transfers_.Add(
        {request, reader->number, kFirstCopySlot, request.round, segment_bytes_[segment]});
    if (!has_started) Answer(request, wire::Verdict::kQueued);
  }
  return true;
}

void FirstCopy::ServeWaiting() {
  waiting_.TakeIf([this](const PullRequest& request) { return Serve(request); });
}

void FirstCopy::Cancelled(NodeId peer, RequestId request_id) {
  waiting_.Cancel(peer, request_id);
  transfers_.CancelQueued(peer, request_id);
}

void FirstCopy::SendEnded(SendId send_id, bool sent) {
  const std::optional<Transfer> ended = transfers_.End(send_id, sent);
  if (!ended.has_value() || !sent) return;
  CountSentBySite(run_->MemberAt(ended->reader).info, ended->bytes, &own());
  progress_at_ = context_->now();
  sink_->SegmentWasSent();  // progress, which extends the deadline of this replica's own pulls
}

void FirstCopy::Answer(const PullRequest& request, wire::Verdict verdict) {
  context_->Emit(AnswerPull{AnswerTo(request, verdict)});
}

}  // namespace weightmesh
