// Rounds without training until all replicas agree: Attachment::Consensus.
#include <bit>
#include <cmath>
#include <limits>

#include "client/src/attachment.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kTimeoutMsDefault = 60'000;
constexpr uint64_t kTimeoutMsMax = 86'400'000;
// After the timeout, the daemon has this many times the longest collect to say whether all agreed.
constexpr int kCollectsWaited = 2;

}  // namespace

Status Attachment::Consensus(const weightmesh_weights* given, double epsilon, uint64_t timeout_ms,
                             weightmesh_agreement* result) {
  if (!std::isfinite(epsilon) || epsilon < 0) {
    return Invalid("epsilon is " + std::to_string(epsilon) +
                   ": give the consensus distance that will do, finite and at least 0");
  }
  if (timeout_ms > kTimeoutMsMax) {
    return Invalid("timeout_ms is " + std::to_string(timeout_ms) + ": at most " +
                   std::to_string(kTimeoutMsMax) + ", a day");
  }
  const Clock::time_point deadline =
      Clock::now() + std::chrono::milliseconds(timeout_ms != 0 ? timeout_ms : kTimeoutMsDefault);
  weightmesh_round round = {};
  Weights weights;
  Status status = EnterRound(given, &weights, &round);
  if (status.ok() && rounds_->HasPendingRound()) {
    status = MixRound(weights, &round);
    if (RejoinsAtOnce(status, weights, &round)) status = {};
  }
  result->rejoined = round.rejoined;
  if (!status.ok()) return status;

  const auto last_call =
      deadline + kCollectsWaited * std::chrono::microseconds(arena_.page().collect_wait_us.load());
  double wanted = epsilon;
  rounds_->Meet(deadline);
  do {
    // A replica that gives up says so, and goes on until the others know.
    const bool gives_up = Clock::now() >= deadline || rounds_->CannotHeal();
    if (gives_up) wanted = std::numeric_limits<double>::infinity();
    rounds_->Agree(wanted);
    status = ExchangeOnce(weights, &round);
    if (RejoinsAtOnce(status, weights, &round)) {
      rounds_->Agree(wanted);
      status = ExchangeOnce(weights, &round);
    }
    if (status.ok()) rounds_->Meet(last_call);
    if (round.round == 0) continue;
    ++result->rounds;
    result->last_round = round.round;
  } while (status.ok() && !rounds_->HasAgreed() && Clock::now() < last_call &&
           !progress().EndsWait());
  const bool has_healed = rounds_ != nullptr && rounds_->has_healed();
  result->rejoined = has_healed || round.rejoined != 0 ? 1 : 0;
  if (rounds_ == nullptr) return status;  // the replica is alone
  const bool agreed = status.ok() && rounds_->HasAgreed() && wanted == epsilon;
  rounds_->EndAgreement();
  if (!status.ok()) return status;
  const control_page::ControlPage& page = arena_.page();
  result->replicas = page.view_replicas.load(std::memory_order_acquire);
  result->consensus_distance = std::bit_cast<double>(page.agreed_distance_bits.load());
  // The weights may have become non-finite since the last publish.
  bool finite = false;
  if (status = rounds_->AreFinite(weights, &finite); !status.ok()) {
    HandleFailure(status);
    return status;
  }
  if (!finite) {
    return {WEIGHTMESH_NO_CONSENSUS,
            "this replica's weights hold NaN or infinity, and after " +
                std::to_string(result->rounds) +
                " rounds no other replica had finite ones to give in their place: go back to the "
                "last checkpoint, and look for the step that made them so"};
  }
  if (agreed && result->consensus_distance <= epsilon) return {};
  return {WEIGHTMESH_NO_CONSENSUS,
          "after " + std::to_string(result->rounds) +
              " rounds the replicas do not agree, or not all of them have called "
              "weightmesh_consensus: weightmeshctl stats shows the consensus distance of each; "
              "give it more time, or a larger epsilon"};
}

}  // namespace weightmesh::client
