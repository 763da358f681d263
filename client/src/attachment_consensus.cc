// Rounds without training until all replicas agree: Attachment::Consensus.
#include <bit>
#include <cmath>
#include <limits>
#include <thread>
#include <utility>

#include "client/src/attachment.h"

namespace weightmesh::client {
namespace {

constexpr uint64_t kTimeoutMsDefault = 60'000;
constexpr uint64_t kTimeoutMsMax = 86'400'000;
// After the timeout, the daemon has this many times the longest collect to say whether all agreed.
constexpr int kCollectsWaited = 2;
constexpr std::chrono::milliseconds kCollectPause{1};
constexpr int kExactTriesMax = 3;

// Whether the rounds of a consensus make progress. Data alone is none: it also comes from replicas
// that still train, and will never agree.
class Approach {
 public:
  // Returns whether `round` was progress.
  bool Add(const weightmesh_round& round) {
    const double arrived = round.pulls[WEIGHTMESH_ARRIVED];
    if (arrived == 0) return false;
    rounds_ += arrived / round.segments;
    const double difference = round.difference_squared / arrived;
    if (difference < least_difference_ / 2) {
      least_difference_ = difference;
      rounds_ = 0;
    }
    return rounds_ < kRoundsNoCloserMax;
  }

 private:
  // Enough for the rounds that replicas need to end together, after they have become equal.
  static constexpr double kRoundsNoCloserMax = 16;

  double least_difference_ = std::numeric_limits<double>::infinity();  // of a segment, in the mean
  double rounds_ = 0;  // since then; a round counts as far as it has arrived
};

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
  WaitLimit limit(Clock::now(),
                  std::chrono::milliseconds(timeout_ms != 0 ? timeout_ms : kTimeoutMsDefault),
                  /*is_hard=*/timeout_ms != 0);
  weightmesh_round round = {};
  Weights weights;
  Status status = EnterRound(given, &weights, &round);
  // Pulls that still move are not cut off: if only one side mixed them, the mean would move.
  while (status.ok() && rounds_->HasPendingRound()) {
    const bool lets_run =
        plan_.request.mode != attach::Mode::kLockstep && !limit.IsOver() && !progress().EndsWait();
    status = MixRound(weights, &round, lets_run ? OpenPulls::kLetRun : OpenPulls::kEnd);
    if (round.warning != nullptr) WarnLater(std::exchange(round.warning, nullptr));
    if (RejoinsAtOnce(status, weights, &round)) status = {};
    if (status.ok() && rounds_->HasPendingRound()) std::this_thread::sleep_for(kCollectPause);
  }
  result->joined = result->rejoined = round.rejoined;
  result->healed = round.healed;
  if (!status.ok()) return status;

  for (int tries = 1;; ++tries) {
    status = Agree(weights, epsilon, &limit, result);
    if (!status.ok() || !rounds_->agrees_by_roll_call()) break;
    status = AverageExactly(weights, epsilon, &limit, result);
    if (status.ok() || status.code == WEIGHTMESH_GPU_FAILED) break;
    // A replica may have left since the roll call. The next one is without it.
    if (tries < kExactTriesMax && status.code != WEIGHTMESH_NO_CONSENSUS && !limit.IsOver() &&
        !progress().EndsWait()) {
      continue;
    }
    status = {WEIGHTMESH_NO_CONSENSUS,
              "all replicas have called weightmesh_consensus, but their mean in fp32 has failed (" +
                  status.message + "). All must have release 0.2 or later"};
    break;
  }
  if (status.ok() || status.code == WEIGHTMESH_NO_CONSENSUS) {
    if (Status ended = EndConsensus(weights, result->rounds); !ended.ok()) status = ended;
  }
  if (status.code == WEIGHTMESH_GPU_FAILED) HandleFailure(status);
  if (!status.ok() || !IsApart()) return status;
  result->is_partial = 1;
  return {
      WEIGHTMESH_NO_CONSENSUS,
      "only a part of the run has this model, with " + std::to_string(result->replicas) +
          " of its replicas: the others are out of reach, or have trained on and ended. Use their "
          "model. If they are lost for good, keep this one, or start the job again from it"};
}

bool Attachment::IsApart() {
  const control_page::ControlPage& page = arena_.page();
  const bool is_apart = page.is_apart.load(std::memory_order_acquire) != 0;
  if (!plan_.counts_steps()) return is_apart;
  steps_.See(arena_.step_page().lineage.load(), std::max<uint64_t>(page.view_replicas.load(), 1),
             is_apart);
  return steps_.is_apart();
}

void Attachment::WarnOfWaiter(weightmesh_round* result) {
  if (!plan_.counts_steps() || rounds_->is_agreeing() || result->warning != nullptr) return;
  PackedName waiter;
  for (size_t k = 0; k < waiter.size(); ++k) waiter[k] = arena_.step_page().waiter[k].load();
  if (std::exchange(told_waiter_, waiter)[0] != 0 || waiter[0] == 0) return;
  warning_ =
      "replica " + UnpackName(waiter) +
      " waits in a consensus or a save, and this one trains on without it. Call that on all "
      "replicas, in Python when mesh.consensus_is_due is true. To save alone, give average=False";
  result->warning = warning_.c_str();
}

// The weights may have become non-finite since the last publish.
Status Attachment::EndConsensus(const Weights& weights, uint64_t rounds) {
  flat_->Touch(flat_->all(), /*writes=*/false);
  bool finite = false;
  if (Status status = rounds_->AreFinite(weights, &finite); !status.ok()) return status;
  if (finite) return stream_ != nullptr ? stream_->Reset(weights) : Status{};
  return {WEIGHTMESH_NO_CONSENSUS,
          "this replica's weights hold NaN or infinity, and after " + std::to_string(rounds) +
              " rounds no other replica had finite ones to give in their place: go back to the "
              "last checkpoint, and look for the step that made them so"};
}

Status Attachment::Agree(const Weights& weights, double epsilon, WaitLimit* limit,
                         weightmesh_agreement* result) {
  weightmesh_round round = {};
  Status status;
  limit->NoteProgress();
  rounds_->FollowProgressUntil(limit->hard_end());
  Approach approach;
  const auto afterwards =
      kCollectsWaited * std::chrono::microseconds(arena_.page().collect_wait_us.load());
  double wanted = epsilon;
  if (rounds_->Meet(limit->end())) limit->NoteProgress();
  do {
    // A replica that gives up says so, and goes on until the others know.
    const bool gives_up = limit->IsOver() || rounds_->CannotHeal();
    if (gives_up) wanted = std::numeric_limits<double>::infinity();
    rounds_->Agree(wanted);
    status = ExchangeOnce(weights, &round);
    if (RejoinsAtOnce(status, weights, &round)) {
      rounds_->FollowProgressUntil(limit->hard_end());
      rounds_->Agree(wanted);
      status = ExchangeOnce(weights, &round);
    }
    result->joined |= round.rejoined;
    result->healed |= round.healed;
    const bool in_tree = status.ok() && rounds_->all_have_met();
    const bool is_progress = wanted == epsilon && (in_tree || approach.Add(round));
    if (is_progress) limit->NoteProgress();
    WeightsDigest digest;
    if (status.ok() && rounds_->wants_digest()) {
      status = processor_->Digest(weights, plan_.tensor_parameters, &digest);
    }
    // A wait for replicas that have not begun must leave time to give up.
    const bool may_wait_on = in_tree || wanted != epsilon;
    if (status.ok()) rounds_->Meet(limit->end() + (may_wait_on ? 1 : 0) * afterwards, digest.low);
    if (is_progress) limit->NoteProgress();  // the meeting has waited for the others' transfers
    if (round.round == 0) continue;
    ++result->rounds;
    result->last_round = round.round;
  } while (status.ok() && !rounds_->HasAgreed() && Clock::now() < limit->end() + afterwards &&
           !progress().EndsWait());
  const bool has_healed = rounds_ != nullptr && rounds_->has_healed();
  result->rejoined |= has_healed || result->joined != 0 || result->healed != 0 ? 1 : 0;
  if (rounds_ == nullptr) return status;  // the replica is alone
  const bool agreed = status.ok() && rounds_->HasAgreed() && wanted == epsilon;
  rounds_->EndAgreement();
  rounds_->FollowProgressUntil(Clock::time_point::max());
  if (!status.ok()) return status;
  const control_page::ControlPage& page = arena_.page();
  result->replicas = agreed ? page.agreed_replicas.load() : 0;  // an older daemon leaves it 0
  if (result->replicas == 0) result->replicas = page.view_replicas.load(std::memory_order_acquire);
  result->consensus_distance = std::bit_cast<double>(page.agreed_distance_bits.load());
  if (agreed && result->consensus_distance <= epsilon) return {};
  return {WEIGHTMESH_NO_CONSENSUS,
          "after " + std::to_string(result->rounds) +
              " rounds the replicas do not agree, or not all of them have called "
              "weightmesh_consensus: weightmeshctl stats shows the consensus distance of each; "
              "give it more time, or a larger epsilon"};
}

}  // namespace weightmesh::client
