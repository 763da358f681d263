// Who founds a run, and who is refused.
#include "daemon/core/admission/founding.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/admission/founding_mismatch.h"
#include "daemon/core/run/describe_run.h"

namespace weightmesh {
namespace {

// After too many trainers came: how long the other daemons are told, and no trainer may attach.
constexpr absl::Duration kTooManyToldFor = absl::Seconds(2);

}  // namespace

// --- start ---

bool Founding::AllAgree(const Run& run, const std::vector<ReplicaId>& waiting) const {
  const uint64_t digest = ViewDigest(waiting);
  return std::all_of(waiting.begin(), waiting.end(), [&](ReplicaId replica) {
    const NodeId node = run.members().find(replica)->second.node;
    if (node == context_->self().node_id) return true;
    const auto report = run.reports().find(node);
    return report != run.reports().end() && report->second.waiting_digest == digest;
  });
}

bool Founding::HasEnough(const Run& run) const {
  const std::vector<ReplicaId> waiting = run.Waiting();
  return waiting.size() >= job_->FoundersNeeded(run, waiting);
}

bool Founding::WinsOver(const Run& run, NodeId from, const RunState& theirs) const {
  if (run.started() || theirs.started) return run.started();
  if (job_->DecidesSettings(from)) return false;
  return job_->HasSettings(run) ||
         (context_->HasReachableMember(run) && run.digest() < FoundingDigest(theirs.founding));
}

void Founding::TryStart(Run* run) {
  if (run->started()) return;
  const std::vector<ReplicaId> waiting = context_->ReachableWaiting(*run);
  // Only daemons that host a waiting replica decide on the start.
  const bool decides = std::any_of(waiting.begin(), waiting.end(), [&](ReplicaId replica) {
    return run->Find(replica)->node == context_->self().node_id;
  });
  // But a daemon that has refused a trainer may be the only one that knows of that trainer.
  if (!decides && !run->founding_guard().has_refused()) return;
  if (std::string refusal = decides ? job_->Refusal(run->run_id(), run->config()) : "";
      !refusal.empty()) {
    return RefuseAll(*run, {{}, attach::ReplyCode::kLimit, std::move(refusal)});
  }
  const Digest& weights = run->founding().weights_digest;
  const bool settles =
      weights == kWeightsCopied && !context_->mesh().peers().empty() && !run->config().is_transfer;
  const FoundingGuard::Verdict verdict =
      run->founding_guard().Judge(context_->now(), waiting, settles);
  if (verdict == FoundingGuard::Verdict::kTooMany) {
    return RefuseTooMany(run, /*is_told_by_others=*/false);
  }
  if (verdict == FoundingGuard::Verdict::kWait || !decides) return;
  if (waiting.size() < job_->FoundersNeeded(*run, waiting)) return;
  if (const std::string obstacle = job_->Obstacle(*run, waiting); !obstacle.empty()) {
    return Tell(*run, absl::StrCat("run ", run->run_id(), " ", obstacle));
  }
  if (AllAgree(*run, waiting)) Start(run, waiting);
}

void Founding::Start(Run* run, const std::vector<ReplicaId>& founders, uint64_t origin) {
  run->Start(founders, origin);
  run->started_at = context_->now();
  run->LearnAge(context_->now(), absl::ZeroDuration());
  context_->Inform(DescribeStart(*run));
  std::vector<AttachId> late;
  for (const auto& [attach, replica] : *replicas_) {
    if (&replica->run() != run || replica->gone()) continue;
    if (!run->NumberOf(replica->replica()).has_value()) late.push_back(attach);
  }
  for (AttachId attach : late) {
    Refuse({attach, attach::ReplyCode::kTooLate,
            absl::StrCat("run ", run->run_id(), " has started with its ", run->founders().size(),
                         " replicas; join it (weightmesh_join), or use a new run_id")});
  }
  if (replicas_->HasArenaOf(*run)) context_->SpreadNews();
  gate_->StartWhenLinked(run);
}

// --- refusals ---

void Founding::RefuseLate(const Run& run, absl::Duration age) {
  std::vector<AttachId> late;
  for (const auto& [attach, replica] : *replicas_) {
    if (&replica->run() != &run || replica->gone()) continue;
    if (replica->waits_since() > context_->now() - age) late.push_back(attach);
  }
  for (AttachId attach : late) {
    Refuse({attach, attach::ReplyCode::kTooLate,
            absl::StrCat(
                "run ", run.run_id(), " started ",
                absl::FormatDuration(absl::Trunc(age, absl::Milliseconds(1))),
                " ago, before this trainer came; join it (weightmesh_join), or use a new run_id")});
  }
}

// The other daemons are told, for they may count fewer trainers by now.
void Founding::RefuseTooMany(Run* run, bool is_told_by_others) {
  const absl::Time now = context_->now();
  if (!is_told_by_others && now >= run->too_many_until) {
    context_->Warn(absl::StrCat(DescribeTooManyFounders(*run), " (",
                                DescribeReplicas(*run, context_->ReachableWaiting(*run)), ")"));
  }
  run->too_many_until = now + kTooManyToldFor;
  if (!is_told_by_others) run->tells_too_many_until = run->too_many_until;
  RefuseAttach refusal;
  refusal.code = attach::ReplyCode::kLimit;
  refusal.message = DescribeTooManyFounders(*run);
  RefuseAll(*run, std::move(refusal));
  if (!is_told_by_others) context_->TellHosts();
}

void Founding::Refuse(const RefuseAttach& refusal) {
  const LocalReplica* replica = replicas_->Find(refusal.attach);
  if (replica == nullptr) return;
  if (!replica->gone()) context_->Emit(refusal);
  Forget(refusal.attach);
}

void Founding::RefuseAll(const Run& run, RefuseAttach refusal) {
  std::vector<AttachId> refused;
  for (const auto& [attach, replica] : *replicas_) {
    if (&replica->run() == &run) refused.push_back(attach);
  }
  for (AttachId attach : refused) {
    refusal.attach = attach;
    Refuse(refusal);
  }
}

void Founding::RefuseLosers(const Run& run, const NodeInfo& from, const RunState& winner) {
  RefuseAttach refusal = RefuseLosingRecord(run, from, winner.founding);
  if (winner.started) {
    refusal.code = attach::ReplyCode::kTooLate;  // the trainers can join it
  } else if (job_->MayGetSettings() && !job_->DecidesSettings(from.node_id)) {
    AwaitTerms(&refusal);
  }
  RefuseAll(run, std::move(refusal));
}

void Founding::RefuseOverdue() {
  std::vector<AttachId> overdue;
  for (const auto& [attach, replica] : *replicas_) {
    const bool waits = replica->state() == ReplicaState::kWaiting && !replica->run().started();
    if (waits && !replica->gone() && context_->now() >= replica->start_deadline()) {
      overdue.push_back(attach);
    }
  }
  for (AttachId attach : overdue) {
    Refuse({attach, attach::ReplyCode::kStartTimeout,
            DescribeWaiting(replicas_->Find(attach)->run())});
  }
}

void Founding::Forget(AttachId attach) {
  if (replicas_->Remove(attach)) context_->SpreadNews();
}

// --- people ---

std::string Founding::DescribeWaiting(const Run& run) const {
  const std::vector<ReplicaId> waiting = context_->ReachableWaiting(run);
  const std::string obstacle = job_->Obstacle(run, waiting);
  if (!obstacle.empty() && waiting.size() >= job_->FoundersNeeded(run, waiting)) {
    return absl::StrCat("run ", run.run_id(), " ", obstacle, ". The job may have ended");
  }
  std::vector<std::string> names;
  names.reserve(waiting.size());
  for (ReplicaId replica : waiting) {
    names.push_back(run.members().find(replica)->second.info.name);
  }
  std::vector<std::string> silent;
  for (const auto& [node, peer] : context_->mesh().peers()) {
    if (peer.silent()) silent.push_back(peer.info.control_address);
  }
  return absl::StrCat(
      "run ", run.run_id(), " has ", names.size(), " of ", run.config().replicas_min, " replicas (",
      absl::StrJoin(names, ", "), ") through ", context_->mesh().peers().size() + 1, " daemons",
      silent.empty() ? "" : absl::StrCat("; silent daemons: ", absl::StrJoin(silent, ", ")),
      "; start the missing trainers, check the daemons' seeds, or lower replicas_min",
      context_->mesh().unread_reports().Describe(run.run_id()));
}

void Founding::TellProgress(const Run& run) {
  if (run.started()) return;
  const size_t waiting = context_->ReachableWaiting(run).size();
  told_.clear();
  Tell(run, absl::StrCat("run ", run.run_id(), " waits for its replicas: ", waiting, " of ",
                         run.config().replicas_min));
}

void Founding::Tell(const Run& run, const std::string& text) {
  if (std::exchange(told_[run.key()], text) == text) return;
  for (const auto& [attach, replica] : *replicas_) {
    if (&replica->run() == &run && !replica->gone()) context_->Emit(ReportProgress{attach, text});
  }
}

}  // namespace weightmesh
