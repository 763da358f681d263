// The checks of an attach, in their order, and the replica that comes of it.
#include "daemon/core/admission/attaching.h"

#include <memory>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/admission/attach_limits.h"
#include "daemon/core/admission/founding_mismatch.h"
#include "daemon/core/run/describe_run.h"

namespace weightmesh {

void Attaching::Refuse(const AttachRequested& event, attach::ReplyCode code, std::string message) {
  context_->Emit(RefuseAttach{event.attach, code, std::move(message)});
}

// --- from the request to the arena ---

void Attaching::Request(const AttachRequested& event) { Check(event, /*arena_is_ready=*/false); }

void Attaching::ArenaIsReady(AttachId attach) {
  const auto ready = awaited_arenas_.Take(context_->now(), attach);
  if (!ready.has_value()) return;
  const AttachRequested& request = ready->request;
  Check(request, /*arena_is_ready=*/true);
  Run* run = ready->refused_namesake ? runs_->Find(request.run_id) : nullptr;
  if (run == nullptr || run->started()) return;
  run->founding_guard().NameRefused(context_->now(), context_->self().node_id,
                                    MakeReplicaId(request.run_id, request.replica_name));
}

void Attaching::AwaitArena(const AttachRequested& event) {
  if (!awaited_arenas_.Await(context_->now(), event)) {
    return Refuse(event, attach::ReplyCode::kNameInUse,
                  absl::StrCat("a live replica of run ", event.run_id, " is already named ",
                               event.replica_name, "; give every trainer its own replica_name"));
  }
  context_->Emit(AdmitReplica{event.attach, MakeReplicaId(event.run_id, event.replica_name)});
}

bool Attaching::Leave(AttachId attach) {
  if (!awaited_arenas_.Leave(attach)) return false;
  context_->Emit(FinishLeave{attach});
  return true;
}

bool Attaching::Forget(AttachId attach) {
  if (!awaited_arenas_.Forget(attach)) return false;
  context_->Emit(FreeArena{attach});
  return true;
}

void Attaching::RefuseAll() {
  for (AttachId attach : awaited_arenas_.TakeOverdue(absl::InfiniteFuture())) {
    context_->Emit(RefuseAttach{attach, attach::ReplyCode::kUnavailable, kDaemonDrains});
  }
}

void Attaching::RefuseOverdue() {
  for (AttachId attach : awaited_arenas_.TakeOverdue(context_->now())) {
    context_->Emit(RefuseAttach{
        attach, attach::ReplyCode::kStartTimeout,
        "the replica's memory was not registered within start_timeout; raise it, or ask for less "
        "memory (fewer slots, bf16 on the wire)"});
  }
}

// --- checks ---

void Attaching::Check(const AttachRequested& event, bool arena_is_ready) {
  if (absl::Status valid = ValidateRunConfig(event.founding.config); !valid.ok()) {
    return Refuse(event, attach::ReplyCode::kInvalid, std::string(valid.message()));
  }
  if (context_->is_draining()) {
    return Refuse(event, attach::ReplyCode::kUnavailable, std::string(kDaemonDrains));
  }
  if (std::string limit = DescribeLimit(event); !limit.empty()) {
    return Refuse(event, attach::ReplyCode::kLimit, std::move(limit));
  }
  if (!event.returns()) {
    job_->Tick();
    std::string refusal = job_->Refusal(event.run_id, event.founding.config);
    if (!refusal.empty()) return Refuse(event, attach::ReplyCode::kLimit, std::move(refusal));
  }
  if (joining_->FoundsAgain(event)) {
    FoundAgain(event, arena_is_ready);
  } else if (event.joins) {
    AttachJoiner(event, arena_is_ready);
  } else {
    AttachFounder(event, arena_is_ready);
  }
}

// Returns an empty string when the attach is within all limits. Forgets runs to make room.
std::string Attaching::DescribeLimit(const AttachRequested& event) {
  const size_t replicas = replicas_->arenas() + awaited_arenas_.size();
  if (std::string limit = DescribeReplicaLimit(options_, replicas); !limit.empty()) return limit;
  std::string limit = DescribeSegmentLimit(options_, event.founding.segments);
  if (!limit.empty() || runs_->Find(event.run_id) != nullptr) return limit;
  ended_runs_->MakeRoom(options_.runs_max, /*even_live=*/true);
  return DescribeRunLimit(options_, runs_->size());
}

void Attaching::AttachJoiner(const AttachRequested& event, bool arena_is_ready) {
  if (const auto obstacle = joining_->FindObstacle(event)) return context_->Emit(*obstacle);
  if (!arena_is_ready) return AwaitArena(event);
  Run* run = runs_->Find(event.run_id);
  LocalReplica* replica = AddReplica(event, run, ReplicaState::kJoining);
  context_->Inform(absl::StrCat("replica ", event.replica_name, " joins run ", event.run_id));
  if (run->config().counts_steps) joining_->ChooseWeights(event, replica);
  gate_->StartWhenLinked(run);
}

// A run lives in its trainers. One that returns founds it alone, without a wait for replicas_min.
// Trainers that wait for the start join it then.
void Attaching::FoundAgain(const AttachRequested& event, bool arena_is_ready) {
  if (!arena_is_ready) return AwaitArena(event);
  uint64_t missed_step = 0;
  if (const Run* before = runs_->Find(event.run_id)) {
    missed_step = FindMissedStep(*before, event.step);
    if (!before->started()) {
      founding_->RefuseAll(*before, {{},
                                     attach::ReplyCode::kTooLate,
                                     absl::StrCat("run ", event.run_id, " goes on; join it")});
    }
    ended_runs_->Forget(event.run_id);
  }
  Run* run = runs_->Add(event.run_id, event.founding);
  LocalReplica* replica = AddReplica(event, run, ReplicaState::kWaiting);
  joining_->ChooseWeights(event, replica);
  replica->NoteMissedStep(missed_step);
  founding_->Start(run, {replica->replica()});
}

// A run of an earlier job under the same run_id does not keep the new job out, once the daemons
// agree that the earlier run is over, or where it never started and nobody waits for it any more.
// Nor do other machines keep the job's first one out. They are refused when they hear of its run.
void Attaching::ForgetStaleRun(const AttachRequested& event) {
  const Run* run = runs_->Find(event.run_id);
  if (run == nullptr) return;
  const bool has_ended = ended_runs_->IsOver(*run) && ended_runs_->EndIsAgreed(*run);
  const bool yields =
      run->digest() != FoundingDigest(event.founding) && !run->started() &&
      !replicas_->HasReplicaOf(*run) &&
      (!context_->HasReachableMember(*run) || job_->DecidesSettings(context_->self().node_id));
  if (has_ended || yields) ended_runs_->Forget(event.run_id);
}

void Attaching::AttachFounder(const AttachRequested& event, bool arena_is_ready) {
  ForgetStaleRun(event);
  Run* run = runs_->Find(event.run_id);
  if (run != nullptr && run->digest() != FoundingDigest(event.founding)) {
    RefuseAttach refusal = RefuseMismatch(event, event.founding, *run, *context_);
    // The trainer may come back with newer weights than the founders had. It can join with these.
    if (run->started()) {
      refusal.code = attach::ReplyCode::kTooLate;
    } else if (job_->MayGetSettings() && !job_->HasSettings(*run) &&
               !replicas_->HasReplicaOf(*run)) {
      AwaitTerms(&refusal);
    }
    return context_->Emit(std::move(refusal));
  }
  if (run != nullptr && run->started()) {
    return Refuse(
        event, attach::ReplyCode::kTooLate,
        absl::StrCat("run ", event.run_id, " has started with its ", run->founders().size(),
                     " replicas; join it (weightmesh_join), which brings the weights of "
                     "the others, or use a new run_id"));
  }
  if (run != nullptr && context_->now() < run->too_many_until) {
    return Refuse(event, attach::ReplyCode::kLimit, DescribeTooManyFounders(*run));
  }
  if (run != nullptr && NameWaits(*run, event)) {
    Refuse(event, attach::ReplyCode::kNameInUse,
           absl::StrCat("a live replica of run ", event.run_id, " is already named ",
                        event.replica_name, "; give every trainer its own replica_name, and ",
                        "every job its own run_id"));
    run->founding_guard().NameRefused(context_->now(), context_->self().node_id,
                                      MakeReplicaId(event.run_id, event.replica_name));
    return founding_->TryStart(run);
  }
  if (!arena_is_ready) return AwaitArena(event);
  if (run == nullptr) run = runs_->Add(event.run_id, event.founding);
  AddReplica(event, run, ReplicaState::kWaiting);
  context_->Inform(absl::StrCat("replica ", event.replica_name, " attached to run ", event.run_id));
  founding_->TellProgress(*run);
  founding_->TryStart(run);
}

// Whether a live replica already waits for the run under the name that the trainer wants.
bool Attaching::NameWaits(const Run& run, const AttachRequested& event) const {
  const auto known = run.members().find(MakeReplicaId(event.run_id, event.replica_name));
  return known != run.members().end() && known->second.info.state == ReplicaState::kWaiting &&
         context_->IsReachable(known->second);
}

LocalReplica* Attaching::AddReplica(const AttachRequested& event, Run* run, ReplicaState state) {
  const ReplicaId replica_id = MakeReplicaId(event.run_id, event.replica_name);
  Member member;
  member.info.replica_id = replica_id;
  member.info.name = event.replica_name;
  member.info.state = state;
  member.info.site = options_.site;
  member.info.takes_shares = event.takes_shares && !options_.equal_shares;
  member.info.share = run->own_link().rule.share();
  // The run for a mean is too short to measure. Its trainer has the same name in its own run.
  for (const auto& [attach, other] : *replicas_) {
    const Member* known = other->gone() ? nullptr : other->run().Find(other->replica());
    if (!run->config().is_transfer || known == nullptr || known->info.name != event.replica_name)
      continue;
    member.info.share.halvings = std::max(member.info.share.halvings, known->info.share.halvings);
  }
  member.info.life = Value(event.attach);
  member.info.weights_tag = event.weights_tag;
  member.info.copies = event.weights_tag != 0;
  member.info.is_foreign = event.step != 0 && event.outside_steps == event.step;
  if (state == ReplicaState::kWaiting)
    member.info.first_step = member.info.record.step = event.step;
  member.node = context_->self().node_id;
  member.session = context_->self().session;
  member.confirmed = run->started();
  run->Put(member);
  auto replica =
      std::make_unique<LocalReplica>(event, replica_id, run, context_, options_.sends_per_peer_max);
  if (state == ReplicaState::kJoining) replica->Join();
  replicas_->Add(std::move(replica));
  context_->SpreadNews();
  replicas_->FreeIdle();
  return replicas_->Find(event.attach);
}

}  // namespace weightmesh
