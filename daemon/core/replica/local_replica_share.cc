// A local replica's share of the exchanges: it follows the link of its machine.
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/core/replica/local_replica.h"
#include "daemon/core/run/shares.h"

namespace weightmesh {

// The share changes only in a round of training. So all members of a tree know the same one.
void LocalReplica::FollowLink() {
  if (plan_.kind != RoundKind::kTraining || run_->config().is_transfer) return;
  const uint64_t peers = plan_.partners.size() / segment_bytes_.size();
  JudgeLink(run_, own_, context_->now(), plan_.round,
            sink_->round_bytes() / run_->config().peers * peers);
  ReplicaInfo& own = run_->MemberAt(own_).info;
  const LinkShare before = std::exchange(own.share, run_->own_link().rule.share());
  const bool warns = own.share.is_too_slow && !std::exchange(warned_too_slow_, true);
  if (own.share.from == before.from && !warns) return;
  run_->MemberChanged();
  context_->TellHosts();
  const uint32_t period = SharePeriod(own.share.halvings, run_->founding().segments);
  const std::string reason = DescribeShare(*run_, own.share);
  context_->Emit(
      Log{warns ? LogLevel::kWarning : LogLevel::kInfo,
          absl::StrCat("replica ", own.name, " of run ", run_->run_id(), " takes part in ",
                       period == 1 ? "all" : absl::StrCat("1 of ", period), " exchanges",
                       reason.empty() ? "" : ": ", reason)});
}

}  // namespace weightmesh
