// When a replica is content, and after which round all replicas stop.
#include "daemon/core/consensus/agreement.h"

#include <algorithm>
#include <cmath>

namespace weightmesh {
namespace {

// The distance that a replica announces when it gives up before it had an estimate.
constexpr double kUnknownDistance = kDistanceMax;

// Whether `member` still exchanges in `round`.
bool IsPresentIn(const Member& member, Round round) {
  const ReplicaInfo& info = member.info;
  return IsPresent(member) && info.active_from <= round &&
         (info.left_at == kNoRound || round < info.left_at);
}

}  // namespace

bool Agreement::gives_up() const { return std::isinf(distance_); }

void Agreement::Forget() {
  ReplicaInfo& own = info();
  own.content_at = own.stops_after = own.uniform_from = kNoRound;
  own.consensus_distance = 0;
}

void Agreement::ForgetPace() {
  pace_ = absl::InfiniteDuration();
  publishes_ = 0;
}

void Agreement::Close() {
  wanted_ = kNoRound;
  Forget();
}

void Agreement::Want(Round round, double distance, bool first) {
  if (first || !is_wanted()) {
    Forget();
    trained_ = Round{Value(round) - 1};
    mixed_ = kNoRound;
    estimate_ = kUnknownDistance;
    ForgetPace();
  }
  wanted_ = round;
  distance_ = distance;
}

void Agreement::Publish(absl::Time now, Round round) {
  if (!is_wanted()) return;
  if (round != wanted_) return Close();
  absl::Time& published_at = published_at_[publishes_ % kRoundsTimed];
  if (publishes_ >= kRoundsTimed) pace_ = std::min(pace_, (now - published_at) / kRoundsTimed);
  published_at = now;
  ++publishes_;
}

bool Agreement::IsAlone() const {
  return std::none_of(run_->members().begin(), run_->members().end(), [this](const auto& entry) {
    return entry.first != replica_ && IsPresent(entry.second);
  });
}

bool Agreement::Mixed(Round round, std::optional<double> distance) {
  if (!is_wanted() || round <= trained_) return false;
  mixed_ = round;
  const bool alone = IsAlone();
  if (alone) distance = 0;
  if (distance.has_value()) estimate_ = *distance;
  ReplicaInfo& own = info();
  const bool announced = own.stops_after != kNoRound;
  const bool near = distance.has_value() && *distance <= distance_;
  // The distance only shrinks from here on, so an announced end is never withdrawn.
  if (!announced && !near && !gives_up()) return false;
  own.content_at = round;
  // The announced distance stays as it is. The real one only falls, and the others may have heard
  // an old value.
  if (!announced) own.consensus_distance = estimate_;
  const bool measured = pace_ != absl::InfiniteDuration();
  if (announced || !(measured || alone || gives_up())) return false;
  const bool is_unread = alone || (gives_up() && own.is_outdated);
  own.stops_after =
      is_unread ? round : run_->AnnouncedRound(measured ? pace_ : absl::ZeroDuration());
  return true;
}

bool Agreement::AskForUniformSources() {
  if (!is_wanted() || info().uniform_from != kNoRound || pace_ == absl::InfiniteDuration()) {
    return false;
  }
  info().uniform_from = run_->AnnouncedRound(pace_);
  return true;
}

bool Agreement::HasUniformSources(Round round) const {
  const auto is_ready = [round](const auto& entry) {
    const Round from = entry.second.info.uniform_from;
    return !IsPresentIn(entry.second, round) || (from != kNoRound && from <= round);
  };
  return Covers(round) && std::all_of(run_->members().begin(), run_->members().end(), is_ready);
}

// An announced round counts even if its replica is gone since. Others may have heard the
// announcement, but not yet that the replica is gone.
std::optional<Agreement::End> Agreement::end() const {
  if (!is_wanted()) return std::nullopt;
  const ReplicaInfo& own = info();
  if (own.stops_after == kNoRound) return std::nullopt;
  End end;
  for (const auto& [replica, member] : run_->members()) {
    if (IsContent(member.info)) end.round = std::max(end.round, member.info.stops_after);
  }
  bool all_content = true;
  for (const auto& [replica, member] : run_->members()) {
    if (!IsPresentIn(member, end.round)) continue;
    if (IsContent(member.info) && member.info.stops_after != kNoRound) {
      end.distance += member.info.consensus_distance;
      ++end.replicas;
    } else {
      all_content = false;
    }
  }
  if (end.replicas > 0) end.distance /= end.replicas;
  if (all_content) return end;
  if (!gives_up() || mixed_ < own.stops_after) return std::nullopt;
  end.round = own.stops_after;
  return end;
}

}  // namespace weightmesh
