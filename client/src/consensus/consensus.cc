// The rounds of a consensus, and the exact mean after a barrier.
#include "client/src/consensus/consensus.h"

#include <algorithm>
#include <array>
#include <bit>
#include <charconv>
#include <cmath>
#include <limits>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "proto/segment_seal.h"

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

// Trainers of earlier releases compute the same name.
std::string MeanRunId(const std::string& run_id, uint64_t lineage, uint64_t round) {
  uint64_t hash = XXH3_64bits(run_id.data(), run_id.size());
  for (const uint64_t number : {lineage, round})
    hash = XXH3_64bits_withSeed(&number, sizeof number, hash);
  size_t kept = std::min<size_t>(run_id.size(), 200);
  while (kept > 0 && (run_id[kept] & 0xc0) == 0x80) --kept;  // not within a character
  std::array<char, 16> digits = {};
  char* const end = std::to_chars(digits.begin(), digits.end(), hash, 16).ptr;
  return run_id.substr(0, kept) + "@" + std::string(digits.begin(), end) + "-mean";
}

}  // namespace

Status Consensus::Run(const weightmesh_weights* given, double epsilon, uint64_t timeout_ms,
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
  Status status = replica_.EnterRound(given, &weights, &round);
  // Pulls that still move are not cut off: if only one side mixed them, the mean would move.
  while (status.ok() && rounds()->HasPendingRound()) {
    const bool lets_run = plan_.request.mode != attach::Mode::kLockstep && !limit.IsOver() &&
                          !session_.progress().EndsWait();
    status = replica_.MixRound(weights, &round, lets_run ? OpenPulls::kLetRun : OpenPulls::kEnd);
    if (round.warning != nullptr)
      replica_.watches_->WarnLater(std::exchange(round.warning, nullptr));
    if (participation_.RejoinsAtOnce(status, weights, &round)) status = {};
    if (status.ok() && rounds()->HasPendingRound()) std::this_thread::sleep_for(kCollectPause);
  }
  result->joined = result->rejoined = round.rejoined;
  result->healed = round.healed;
  if (!status.ok()) return status;

  for (int tries = 1;; ++tries) {
    status = Agree(weights, epsilon, &limit, result);
    if (!status.ok() || !rounds()->agrees_after_barrier()) break;
    status = AverageExactly(weights, epsilon, &limit, result);
    if (status.ok() || status.code == WEIGHTMESH_GPU_FAILED) break;
    // A replica may have left since the barrier. The next one is without it.
    if (tries < kExactTriesMax && status.code != WEIGHTMESH_NO_CONSENSUS && !limit.IsOver() &&
        !session_.progress().EndsWait()) {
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
  if (status.code == WEIGHTMESH_GPU_FAILED) participation_.HandleFailure(status);
  if (!status.ok() || !replica_.IsApart()) return status;
  result->is_partial = 1;
  return {
      WEIGHTMESH_NO_CONSENSUS,
      "only a part of the run has this model, with " + std::to_string(result->replicas) +
          " of its replicas: the others are out of reach, or have trained on and ended. Use their "
          "model. If they are lost for good, keep this one, or start the job again from it"};
}

// The weights may have become non-finite since the last publish.
Status Consensus::EndConsensus(const Weights& weights, uint64_t round_count) {
  model_.flat->Touch(model_.flat->all(), /*writes=*/false);
  std::vector<uint8_t> non_finite(model_.segments());
  if (Status status = model_.processor->FindNonFinite(weights, non_finite); !status.ok())
    return status;
  if (std::ranges::count(non_finite, 1) == 0) return model_.ResetOuter(weights);
  return {WEIGHTMESH_NO_CONSENSUS,
          "this replica's weights hold NaN or infinity, and after " + std::to_string(round_count) +
              " rounds no other replica had finite ones to give in their place: go back to the "
              "last checkpoint, and look for the step that made them so"};
}

Status Consensus::Agree(const Weights& weights, double epsilon, WaitLimit* limit,
                        weightmesh_agreement* result) {
  weightmesh_round round = {};
  Status status;
  limit->NoteProgress();
  session_.FollowProgressUntil(limit->hard_end());
  Approach approach;
  const auto afterwards =
      kCollectsWaited * std::chrono::microseconds(session_.page().collect_wait_us.load());
  double wanted = epsilon;
  if (rounds()->Meet(limit->end())) limit->NoteProgress();
  do {
    // A replica that gives up says so, and goes on until the others know.
    const bool gives_up = limit->IsOver() || rounds()->CannotHeal();
    if (gives_up) wanted = std::numeric_limits<double>::infinity();
    rounds()->Agree(wanted);
    status = replica_.ExchangeOnce(weights, &round);
    if (participation_.RejoinsAtOnce(status, weights, &round)) {
      session_.FollowProgressUntil(limit->hard_end());
      rounds()->Agree(wanted);
      status = replica_.ExchangeOnce(weights, &round);
    }
    result->joined |= round.rejoined;
    result->healed |= round.healed;
    const bool in_tree = status.ok() && session_.all_have_met();
    const bool is_progress = wanted == epsilon && (in_tree || approach.Add(round));
    if (is_progress) limit->NoteProgress();
    WeightsDigest digest;
    if (status.ok() && rounds()->wants_digest()) {
      status = model_.processor->Digest(weights, plan_.tensor_parameters, &digest);
    }
    // A wait for replicas that have not begun must leave time to give up.
    const bool may_wait_on = in_tree || wanted != epsilon;
    if (status.ok()) rounds()->Meet(limit->end() + (may_wait_on ? 1 : 0) * afterwards, digest.low);
    if (is_progress) limit->NoteProgress();  // the meeting has waited for the others' transfers
    if (round.round == 0) continue;
    ++result->rounds;
    result->last_round = round.round;
  } while (status.ok() && !rounds()->HasAgreed() && Clock::now() < limit->end() + afterwards &&
           !session_.progress().EndsWait());
  const bool has_healed = rounds() != nullptr && rounds()->has_healed();
  result->rejoined |= has_healed || result->joined != 0 || result->healed != 0 ? 1 : 0;
  if (rounds() == nullptr) return status;  // the replica is alone
  const bool agreed = status.ok() && rounds()->HasAgreed() && wanted == epsilon;
  rounds()->EndAgreement();
  session_.FollowProgressUntil(Clock::time_point::max());
  if (!status.ok()) return status;
  const control_page::ControlPage& page = session_.page();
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

bool Consensus::EndsMeanRun() {
  return session_.progress().EndsWait() || session_.link().IsGone() || Clock::now() >= hard_end_;
}

Status Consensus::OpenMeanRun(const weightmesh_weights& window, uint64_t size,
                              const WaitLimit& limit, Attachment* run) {
  const uint64_t lineage = plan_.counts_steps() ? ReadReceived(session_.step_page()).lineage : 0;
  const std::string run_id =
      MeanRunId(plan_.request.run_id, lineage, session_.page().agreed_at.load());
  auto options = WEIGHTMESH_INIT(weightmesh_options);
  options.socket_path = plan_.socket_path.c_str();
  options.run_id = run_id.c_str();
  options.replica_name = plan_.request.replica_name.c_str();
  options.replicas_min = session_.page().agreed_replicas.load();
  options.segments = WEIGHTMESH_SEGMENTS_AUTO;
  options.slots = kSlotsMin;
  options.start_patience_ms = std::min(kMeetingPatience, limit.Left()).count();
  options.rejoin_timeout_ms = WEIGHTMESH_NEVER_REJOIN;
  options.counts_steps = options.is_transfer = options.allow_different_init = 1;
  options.progress = [](const char*, void* self) {
    return static_cast<Consensus*>(self)->EndsMeanRun() ? 1 : 0;
  };
  options.progress_context = this;
  hard_end_ = limit.hard_end();
  const weightmesh_tensor tensor = {"window", &size, 1, 0, 0, {}};
  weightmesh_joined joined = {};
  return EndsMeanRun() ? Interrupted()
                       : run->Enter(Entry::kFoundOnly, &options, &tensor, &window, &joined);
}

Status Consensus::AverageExactly(const Weights& weights, double epsilon, WaitLimit* limit,
                                 weightmesh_agreement* result) {
  result->consensus_distance = 0;
  if (session_.page().agreed_replicas.load() < 2) return {};
  const FlatWeights& flat = *model_.flat;
  const uint32_t windows =
      std::clamp<uint64_t>(flat.size() / 750'000, 1, 32);  // each costs round trips
  std::vector<float> window(FragmentParameters(flat.size(), windows));
  void* const data = window.data();
  auto given = WEIGHTMESH_INIT(weightmesh_weights);
  given.data = &data;
  given.count = 1;
  Attachment run;
  Status status = OpenMeanRun(given, window.size(), *limit, &run);
  if (status.ok() && rounds()->was_outdated()) run.rounds()->OnlyReceive();
  for (uint32_t k = 0; status.ok() && k < windows; ++k) {
    session_.progress().SetText("waits until all replicas agree, part " + std::to_string(k + 1) +
                                " of " + std::to_string(windows));
    const Stretch part = flat.Part(k, windows);
    const std::span<float> values = std::span(window).first(part.count);
    window.back() = 0;  // a window may be one parameter short
    status = EndsMeanRun() ? Interrupted() : flat.Read(weights, part.first, values);
    if (!status.ok()) break;
    const bool is_hard = hard_end_ != Clock::time_point::max();
    weightmesh_agreement agreed = {};
    run.rounds()->Salt(k);  // so different windows are never mixed
    status = Consensus(&run).Run(&given, epsilon / windows, is_hard ? limit->Left().count() : 0,
                                 &agreed);
    if (!status.ok()) break;
    status = flat.Write(weights, part.first, values);
    result->consensus_distance += agreed.consensus_distance;
    result->rejoined |= agreed.rejoined;
    limit->NoteProgress();
  }
  (void)run.Leave();
  return status;
}

}  // namespace weightmesh::client
