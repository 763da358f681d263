// Chooses the checkpoint from which a job resumes. The replicas that start it (its *founders*) may
// hold different files, or files of another job that used the same folder. Each reports what it
// holds, as a Holder, and all run this code on the same list.
//
// ChooseStart first picks the job that the files point to, or refuses if that is ambiguous. It then
// picks that job's most trained file, and marks the founders that *yield*, which means that they
// give up their own weights.
//
// The daemons know only steps. Before this code runs, they have given all founders the weights with
// the highest step, `run_step`. If the choice here differs from theirs, it sets `enters_again`, and
// the founders enter the run once more without the weights that yield.
//
// A *job* is one training from its first step on, and has a number. Each start of it is a *run*,
// and has a name. A file's `shared_step` is the last step at which its replica was in sync with the
// others. A founder's `entered_step` is the step that it has told its daemon. A file is *quantized*
// if its replica trained from an 8-bit copy of the model, as after a join over a slow link.
//
// A Holder `holds` one of: NOTHING, a CHECKPOINT that the job keeps by itself, a NAMED_FILE that
// the script has asked for, WEIGHTS that the script has loaded from an unknown job, or an UNUSABLE
// file. Its other fields are 0 for "no" or "unknown":
// - `is_first`: the user has started the job on this machine.
// - `is_of_run`: a run with the present name has written the file.
// - `job_is_guessed`: the file is too old to store a job, so that was derived from its run's name.
// - `starts_over`: the number of the user's present --start-over. `started_over`: that of the
//   request which has begun the file's job.
#include "client/src/entry/start_choice.h"

#include <algorithm>
#include <array>
#include <utility>

namespace weightmesh::client {
namespace {

using Holder = weightmesh_holder;
using Holders = std::vector<const Holder*>;

// A replica that was cut off takes steps faster, and learns less from each. But it may also be the
// only survivor, so its steps still count: this many of them as one that was shared with the run.
constexpr uint64_t kLoneStepsPerSharedStep = 4;
// The noise of 8-bit weights can exceed a whole fine-tuning. So they win only against an exact file
// that lacks most of the training, such as that of a machine which was lost long ago.
constexpr uint64_t kQuantizedStepsPerExactStep = 2;

// The steps that count for that holder's weights.
uint64_t Discounted(const Holder& one, uint64_t steps) {
  return one.is_quantized != 0 ? steps / kQuantizedStepsPerExactStep : steps;
}

// Whether the founder has told its daemon a lower step than it has, because its weights are
// quantized. A framework's loaded weights are gone once the daemons have chosen others, so their
// discount must apply before that choice.
bool HasEnteredDiscounted(const Holder& one) {
  return one.is_quantized != 0 && one.entered_step < one.step;
}

template <typename Predicate>
Holders Filter(Holders holders, Predicate holds) {
  std::erase_if(holders, [&](const Holder* one) { return !holds(*one); });
  return holders;
}

// Those that hold `what`. Weights of step 0 count as nothing, but a damaged file always counts.
Holders Holding(const Holders& holders, weightmesh_holding what) {
  return Filter(holders, [what](const Holder& one) {
    return one.holds == what && (one.step > 0 || what == WEIGHTMESH_HOLDS_UNUSABLE);
  });
}

// Those whose file belongs to `job`.
Holders OfJob(const Holders& holders, uint64_t job) {
  return Filter(holders, [job](const Holder& one) { return one.job == job; });
}

// Whether one of them is on the job's first machine.
bool HasFirst(const Holders& holders) {
  return std::ranges::any_of(holders, [](const Holder* one) { return one->is_first != 0; });
}

// Ranks the files of one job. The higher score has more training in it, and of two equal ones the
// later shared step wins.
std::pair<uint64_t, uint64_t> TrainingScore(const Holder* one) {
  const uint64_t shared = std::min(one->shared_step, one->step);
  return {Discounted(*one, kLoneStepsPerSharedStep * shared + (one->step - shared)), shared};
}

// Whether `files` may be earlier ones of the newest file's job. Releases up to 0.5 stored no job
// id, so their resume has left no trace but a later file with a higher step.
bool MayPrecede(const Holders& files, const Holder& newest) {
  return std::ranges::all_of(files, [&](const Holder* one) {
    return one->job_is_guessed != 0 && one->step < newest.step;
  });
}

// Returns the files of the job that has the newest file. It returns none if another job disputes
// that, by having more files, as many, or the first machine's. Damaged files (`unusable`) count as
// votes, too. REQUIRES: `files` is not empty.
Holders Undisputed(const Holders& files, const Holders& unusable) {
  const Holder& newest = **std::ranges::max_element(files, {}, &Holder::saved_at_ms);
  Holders chosen = OfJob(files, newest.job);
  const size_t votes = chosen.size() + OfJob(unusable, newest.job).size();
  // Whether the job of `one` disputes the choice. A rival with more votes always does. One with as
  // many, or with the first machine, does unless it may be the chosen job's own past.
  const auto disputes = [&](const Holder* one) {
    const bool is_job_unknown = one->job == 0;
    if (one->job == newest.job || is_job_unknown) return false;
    const Holders rival = OfJob(files, one->job);
    const size_t rival_votes = rival.size() + OfJob(unusable, one->job).size();
    if (rival_votes > votes) return true;
    return !MayPrecede(rival, newest) && (rival_votes == votes || HasFirst(rival));
  };
  if (std::ranges::any_of(files, disputes) || std::ranges::any_of(unusable, disputes)) return {};
  return chosen;
}

// Like Undisputed, but also considers the files that a run with the present name has written. They
// settle a dispute, and they veto a job that has none of them.
Holders FilesOfJob(const Holders& files, const Holders& unusable) {
  Holders undisputed = Undisputed(files, unusable);
  const Holders of_run = Filter(files, [](const Holder& one) { return one.is_of_run != 0; });
  if (of_run.empty()) return undisputed;
  if (undisputed.empty()) return Undisputed(of_run, {});
  return OfJob(of_run, undisputed.front()->job).empty() ? Holders{} : undisputed;
}

// Serves one call of ChooseStart.
class Chooser {
 public:
  Chooser(std::span<const Holder> founders, uint64_t run_step) : run_step_(run_step) {
    for (const Holder& one : founders) all_.push_back(&one);
  }

  // In order of precedence: a request to start over, weights that the script has loaded,
  // checkpoints, damaged files, and files that the script has named.
  StartChoice Choose() const {
    const Holders asking = Filter(all_, [](const Holder& one) { return one.starts_over != 0; });
    if (!asking.empty()) return FollowRequest(asking);
    const Holders loaded = ChosenByDaemons(Holding(all_, WEIGHTMESH_HOLDS_WEIGHTS));
    const Holders checkpoints = Holding(all_, WEIGHTMESH_HOLDS_CHECKPOINT);
    const auto is_later = [this](const Holder* one) { return one->step > run_step_; };
    // Loaded weights win if the daemons have chosen them, and no checkpoint has a higher step. If
    // they have entered with a lowered step, Resume makes the founders enter again with the true
    // one.
    if (!loaded.empty() && std::ranges::none_of(checkpoints, is_later)) {
      const Holders discounted = Filter(loaded, HasEnteredDiscounted);
      return discounted.empty() ? FollowDaemons(loaded.front()) : Resume(discounted);
    }
    const Holders unusable = Holding(all_, WEIGHTMESH_HOLDS_UNUSABLE);
    if (!checkpoints.empty()) {
      const Holders files = FilesOfJob(checkpoints, unusable);
      return files.empty() ? Refuse(WEIGHTMESH_WHICH_JOB, checkpoints)
                           : Resume(OfJob(checkpoints, files.front()->job));
    }
    // These damaged files suggest that the job has trained before, so a new start would lose that.
    if (HasFirst(unusable) || 2 * unusable.size() >= all_.size()) {
      return Refuse(WEIGHTMESH_NONE_USABLE, unusable);
    }
    const Holders named = Holding(all_, WEIGHTMESH_HOLDS_NAMED_FILE);
    if (named.empty()) {  // at most loaded weights are left, which the daemons have not chosen
      const Holders weights = Holding(all_, WEIGHTMESH_HOLDS_WEIGHTS);
      return weights.empty() ? Begin(WEIGHTMESH_BEGIN, {}) : Resume(weights);
    }
    // The script has asked for each of these files. So in doubt the highest step wins.
    const Holders files = FilesOfJob(named, {});
    if (!files.empty()) return Resume(OfJob(named, files.front()->job));
    const Holders highest = ChosenByDaemons(named);
    return highest.empty() ? Resume(named) : FollowDaemons(highest.front());
  }

 private:
  // Handles the user's --start-over. That holds only until some founder has a model of the job that
  // this request has begun. So repeating the same command resumes that job.
  StartChoice FollowRequest(const Holders& asking) const {
    const uint64_t request = asking.front()->starts_over;
    if (std::ranges::any_of(asking, [&](const auto* one) { return one->starts_over != request; })) {
      return Refuse(WEIGHTMESH_WHICH_REQUEST, asking);
    }
    // The founders whose file, usable or not, is of the job that this request has begun.
    const Holders begun = Filter(all_, [&](const Holder& one) {
      return one.started_over == request && one.holds != WEIGHTMESH_HOLDS_NOTHING &&
             one.holds != WEIGHTMESH_HOLDS_NAMED_FILE;
    });
    if (begun.empty()) return Begin(WEIGHTMESH_START_OVER, asking);
    const Holders usable = Filter(OfJob(all_, begun.front()->job), [](const Holder& one) {
      return one.holds == WEIGHTMESH_HOLDS_CHECKPOINT || one.holds == WEIGHTMESH_HOLDS_WEIGHTS;
    });
    return usable.empty() ? Refuse(WEIGHTMESH_NONE_USABLE, begun) : Resume(usable);
  }

  // Those whose weights the daemons may have given to all.
  Holders ChosenByDaemons(const Holders& holders) const {
    return Filter(holders, [this](const Holder& one) { return one.entered_step == run_step_; });
  }

  // Keeps the weights that the daemons have chosen.
  StartChoice FollowDaemons(const Holder* best) const {
    return Make(WEIGHTMESH_RESUME, best, [this](const Holder* one) {
      return one->holds == WEIGHTMESH_HOLDS_UNUSABLE || one->entered_step > run_step_ ||
             HasEnteredDiscounted(*one);
    });
  }

  // Resumes from the best of `files`. A worse file yields if its step is so high that the daemons
  // could prefer it, and so does every founder outside of `files`.
  StartChoice Resume(const Holders& files) const {
    const Holder* best = *std::ranges::max_element(files, {}, TrainingScore);
    const auto yields = [&](const Holder* one) {
      const bool is_outdone = one->step >= best->step && TrainingScore(one) < TrainingScore(best);
      return is_outdone || !std::ranges::contains(files, one);
    };
    StartChoice choice = Make(WEIGHTMESH_RESUME, best, yields);
    // The daemons' choice stands only if it had the best file's true step, and no founder that
    // yields could have been chosen in its place.
    choice.enters_again = run_step_ != best->step || best->entered_step != best->step ||
                          std::ranges::any_of(ChosenByDaemons(all_), yields);
    return choice;
  }

  // Begins a new job from the weights of `givers`. All others give up theirs. Without givers, all
  // yield, and `best` is simply the first founder.
  StartChoice Begin(weightmesh_start_verdict verdict, const Holders& givers) const {
    StartChoice choice = Make(verdict, givers.empty() ? all_[0] : givers[0],
                              [&](const auto* one) { return !std::ranges::contains(givers, one); });
    // A step above 0 shows that the daemons have handed out trained weights.
    choice.enters_again = run_step_ != 0;
    return choice;
  }

  // Nothing may start. `best` then names a founder that has caused the refusal.
  StartChoice Refuse(weightmesh_start_verdict verdict, const Holders& causes) const {
    return Make(verdict, causes.front(), [](const Holder*) { return true; });
  }

  // Builds the result. `yields` says for each founder whether it gives up its weights.
  template <typename Predicate>
  StartChoice Make(weightmesh_start_verdict verdict, const Holder* best, Predicate yields) const {
    StartChoice choice{verdict, static_cast<size_t>(best - all_.front())};
    for (const Holder* one : all_) choice.yields.push_back(yields(one));
    return choice;
  }

  const uint64_t run_step_;
  Holders all_;
};

// Whether `other` is a reason not to simply resume from the founder with the highest step.
bool Disagrees(const Holder& highest, const Holder& other, uint64_t run_step) {
  const StartChoice choice = ChooseStart(std::array{highest, other}, run_step);
  if (choice.verdict != WEIGHTMESH_RESUME || choice.best != 0 || choice.enters_again) return true;
  // A file that is dropped, or is of another job, must be known to all founders.
  return other.holds != WEIGHTMESH_HOLDS_NOTHING && (choice.yields[1] || other.job != highest.job);
}

}  // namespace

// The highest step wins the first poll, and one that disagrees the second. If all agree, the polls
// end. Otherwise each remaining founder wins one.
std::optional<uint64_t> NextPoll(std::span<const Holder> heard, const Holder& own, bool is_heard,
                                 size_t count, uint64_t run_step) {
  if (count < 2 || heard.size() >= count) return std::nullopt;
  if (heard.empty()) return own.entered_step;
  if (heard.size() == 2 && !Disagrees(heard[0], heard[1], run_step)) return std::nullopt;
  if (is_heard) return 0;
  return Disagrees(heard[0], own, run_step) ? 2 : 1;
}

StartChoice ChooseStart(std::span<const weightmesh_holder> founders, uint64_t run_step) {
  return Chooser(founders, run_step).Choose();
}

// `run` describes what the run has started from.
uint64_t CountSteps(const weightmesh_holder& joiner, const weightmesh_holder& run) {
  const bool is_checkpoint = joiner.holds == WEIGHTMESH_HOLDS_CHECKPOINT;
  if (!is_checkpoint && joiner.holds != WEIGHTMESH_HOLDS_NAMED_FILE) return 0;
  // A file that the script has named counts only under the same run name. With a new name, the user
  // may be going back to an earlier file on purpose.
  const bool continues = joiner.job == run.job && (is_checkpoint || joiner.is_of_run != 0);
  // A machine that has lost its file may have begun the run again from nothing before the others
  // were back. Their files then still count, unless the user has asked to start over since.
  const bool was_begun_again = joiner.is_of_run != 0 && run.holds == WEIGHTMESH_HOLDS_NOTHING &&
                               (run.started_over == 0 || run.started_over == joiner.started_over);
  return continues || was_begun_again
             ? Discounted(joiner, std::min(joiner.step, joiner.shared_step))
             : 0;
}

}  // namespace weightmesh::client
