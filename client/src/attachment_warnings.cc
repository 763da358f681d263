// What a round tells the trainer in weightmesh_round.warning.
#include <string>
#include <utility>

#include "client/src/attachment.h"

namespace weightmesh::client {
namespace {

constexpr size_t kUntoldMax = 8;
// An ailment that comes back sooner is not told again.
constexpr std::chrono::seconds kAilmentQuiet{10};

std::string DescribeAilment(Ailment ailment, bool streams) {
  const std::string cure = streams ? "so those of the last exchanges have replaced them"
                                   : "so those of other replicas have replaced them";
  switch (ailment) {
    case Ailment::kNotFinite:
      return "held NaN or infinity, " + cure + ": look for a bad batch or an overflow";
    case Ailment::kJumped:
      return "jumped over 100 times as far as the replicas usually are apart, " + cure +
             ": look for a bad batch, and clip the gradients. If the script has set them on "
             "purpose, call load_state_dict afterwards, in C weightmesh_reset_outer";
    case Ailment::kOtherIsFar:
      return "are suddenly far from those of another replica, which are kept out for now. If that "
             "replica has jumped, its log and its daemon's events name it";
    case Ailment::kNone:
      break;
  }
  return "";
}

}  // namespace

void Attachment::WarnLater(std::string warning) {
  if (!warning.empty() && untold_.size() < kUntoldMax) untold_.push_back(std::move(warning));
}

void Attachment::WarnOfUntold(weightmesh_round* result) {
  if (untold_.empty() || result->warning != nullptr || result->segments == 0) return;
  if (rounds_->is_agreeing()) return;  // a consensus has no place for a warning
  warning_ = std::move(untold_.front());
  untold_.erase(untold_.begin());
  result->warning = warning_.c_str();
}

void Attachment::WarnOfAilment(weightmesh_round* result) {
  const Clock::time_point now = Clock::now();
  const bool is_old = std::exchange(ailment_seen_at_, now) > now - kAilmentQuiet;
  if (std::exchange(told_ailment_, rounds_->ailment()) == rounds_->ailment() && is_old) return;
  warning_ = "in step " + std::to_string(steps_.own().step) + " the weights of replica " +
             plan_.request.replica_name + " " + DescribeAilment(told_ailment_, plan_.streams());
  result->warning = warning_.c_str();
}

void Attachment::WarnOfShortfall(weightmesh_round* result) {
  const Shortfall shortfall = ShortfallOfWord(arena_.page().shortfall.load());
  if (std::exchange(warned_of_, shortfall.cause) == shortfall.cause) return;
  warning_ = DescribeShortfall(shortfall, model_.arena.peers * model_.arena.snapshot_bytes,
                               plan_.request.round_deadline_ms);
  result->warning = warning_.empty() ? nullptr : warning_.c_str();
}

TurnSampler* Attachment::turn_sampler() {
  return same_data_watch_->is_watching() ? turn_sampler_.get() : nullptr;
}

// Weights that were not mixed would look like those of a replica with the same batches.
void Attachment::WatchData(const Weights& weights, const weightmesh_round& round) {
  if (round.round == 0 || round.segments == 0 || rounds_->is_agreeing()) return;
  const bool has_watched = same_data_watch_->is_watching();
  const double mixed = round.pulls[WEIGHTMESH_ARRIVED] * (1 - round.out_of_reach);
  const double mixed_min = (same_data_watch_->is_first_session() ? 0.75 : 0.95) * round.segments;
  if (has_watched && mixed > mixed_min && rounds_->ailment() == Ailment::kNone) {
    turn_sampler_ != nullptr ? turn_sampler_->ShowTurn(weights, same_data_watch_.get())
                             : stream_->ShowTurn(weights, same_data_watch_.get());
  }
  weightmesh_totals totals = {};
  steps_.Describe(&totals);
  const bool is_async = plan_.request.mode == attach::Mode::kAsync;
  const bool has_found =
      same_data_watch_->EndRound({.step = totals.step,
                                  .echo = is_async ? plan_.request.alpha : 0,
                                  .is_ahead = totals.heard_step < totals.shared_step});
  if (!has_watched && turn_sampler() != nullptr) turn_sampler()->Reset(weights);
  if (!has_found) return;
  WarnLater(
      "the replicas take almost equal steps, so they seem to train on the same batches, and gain "
      "nothing from each other: give each its own order of the data. In Python shuffle with "
      "mesh.seed, in C with a seed from the replica's name");
}

}  // namespace weightmesh::client
