// Chooses the transport (*path*: RDMA, TCP or the gRPC stream, best first) over which this daemon
// *pulls* weights from one other daemon. A path that both offer may still not work, as behind a
// firewall, so it is tested by a *trial*: a check and a small pull, which the caller carries out.
//
// - Pulls take the best path that has passed a trial, or else the last allowed one, which needs
//   none.
// - Paths get their first trials one by one, from the best down, and only while the link is in use.
// - A path that stops answering gets a new trial. One that breaks or fails it is given up.
// - A path that was given up is tried again after a pause that doubles.
//
// The caller reports each pull by Asked, each answer by Answered, and a broken link by Broke. It
// calls Next until that returns nothing, and again at next_deadline(). A trial goes from Next's
// kBeginTrial through TrialPulls, once its check has passed, to TrialEnded. If its pull is late,
// Next returns kGiveUpTrial first.
//
// DataPath values compare with the best one lowest, and last_ is the worst allowed one. In a path's
// State, `works` means that it has passed a trial and not failed since. unanswered_since is the
// time of its oldest pull without an answer, and give_up_at the deadline of its trial's pull. Both
// are InfiniteFuture if there is none. is_wanted_ says that the link is in use.
#include "daemon/core/paths/path_choice.h"

#include <algorithm>

namespace weightmesh {

PathChoice::PathChoice(ByPath<bool> allowed) {
  for (const DataPath path : kDataPaths) {
    states_[path].is_allowed = allowed[path];
    if (allowed[path]) last_ = path;
  }
}

DataPath PathChoice::best() const {
  for (const DataPath path : kDataPaths) {
    if (states_[path].works) return path;
  }
  return last_;
}

// Whether all better paths than the present one have had their first trial.
bool PathChoice::is_settled() const {
  return std::ranges::all_of(kDataPaths, [this](DataPath path) {
    return path >= best() || !states_[path].is_allowed || states_[path].was_tried;
  });
}

void PathChoice::Asked(absl::Time now) {
  is_wanted_ = true;
  State& state = states_[best()];
  state.unanswered_since = std::min(state.unanswered_since, now);
}

void PathChoice::Answered(absl::Time now, DataPath path) {
  State& state = states_[path];
  state.unanswered_since = absl::InfiniteFuture();
  // A trial's pull may be queued behind this answer's data, so its time begins anew.
  if (state.give_up_at != absl::InfiniteFuture()) state.give_up_at = now + state.timeout;
}

// The first break is often the end of a connection, not of the path. So a trial follows at once.
void PathChoice::Broke(absl::Time now, DataPath path) {
  State& state = states_[path];
  if (!state.works) return;
  Fail(now, &state);
  if (state.pause > kTrialPauseMin) return;  // it has failed before
  state.next_trial = now;
  state.was_tried = false;
}

// Gives the path up, and doubles the pause before its next trial. The pause is reset only if the
// path has worked for a long time, so that one which passes trials and then fails is not taken
// every second.
void PathChoice::Fail(absl::Time now, State* state) {
  if (state->works && now - state->works_since >= kTrialPauseMax) state->pause = {};
  state->works = false;
  state->unanswered_since = absl::InfiniteFuture();
  state->pause = std::clamp(2 * state->pause, kTrialPauseMin, kTrialPauseMax);
  state->next_trial = now + state->pause;
}

// The trial's pull begins. It may take `timeout`, counted from the last answer over that path.
void PathChoice::TrialPulls(absl::Time now, DataPath path, absl::Duration timeout) {
  states_[path].timeout = timeout;
  states_[path].give_up_at = now + timeout;
}

void PathChoice::TrialEnded(absl::Time now, DataPath path, Outcome outcome) {
  State& state = states_[path];
  state.is_in_trial = false;
  state.was_tried = true;
  state.give_up_at = state.unanswered_since = absl::InfiniteFuture();
  switch (outcome) {
    case Outcome::kCarried:  // the pull's data has arrived
      if (!state.works) state.works_since = now;
      state.works = true;
      break;
    case Outcome::kFailed:
      Fail(now, &state);
      break;
    case Outcome::kPeerSilent:  // no call was answered, which says nothing about the path
      state.next_trial = now + kTrialPauseMin;
      break;
  }
  if (is_settled()) is_wanted_ = false;  // further trials wait for the next pull
}

// When the path's next trial should begin; InfiniteFuture if none is needed.
absl::Time PathChoice::TrialDueAt(DataPath path) const {
  const State& state = states_[path];
  if (!state.is_allowed || path == last_ || state.is_in_trial) return absl::InfiniteFuture();
  if (state.works) return state.unanswered_since + kPathSilenceMax;
  // No trial is needed while a better path works, or has yet to be tried.
  const bool better_comes_first = std::ranges::any_of(kDataPaths, [&](DataPath better) {
    const State& other = states_[better];
    return better < path && other.is_allowed && (other.works || !other.was_tried);
  });
  return is_wanted_ && !better_comes_first ? state.next_trial : absl::InfiniteFuture();
}

std::optional<PathChoice::Step> PathChoice::Next(absl::Time now) {
  for (const DataPath path : kDataPaths) {
    State& state = states_[path];
    if (now >= state.give_up_at) {
      state.give_up_at = absl::InfiniteFuture();
      return Step{Step::kGiveUpTrial, path};
    }
    if (now >= TrialDueAt(path)) {
      state.is_in_trial = true;
      return Step{Step::kBeginTrial, path};
    }
  }
  return std::nullopt;
}

absl::Time PathChoice::next_deadline() const {
  absl::Time next = absl::InfiniteFuture();
  for (const DataPath path : kDataPaths) {
    next = std::min({next, states_[path].give_up_at, TrialDueAt(path)});
  }
  return next;
}

}  // namespace weightmesh
