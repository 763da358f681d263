// PathChoice: chooses the transport (*path*: RDMA, TCP or the gRPC stream) over which this daemon
// *pulls* (requests) weights from one other daemon. A path that both offer may still not work, as
// behind a firewall, so this also decides when to test one. The caller reports pulls and failures,
// and carries out the steps that Next returns. It has no clock or I/O.
//
// Pulls take the best path that has passed a test, called a *trial*. The last allowed path needs
// none, since nothing is left to fall back on. A trial has two parts: a check over the control
// connection, which also shows that the daemon lives, and a small pull. A path that has failed is
// tried again ever more rarely, and only while the link is in use.
#pragma once

#include <optional>

#include "absl/time/time.h"
#include "daemon/core/messages/data_path.h"

namespace weightmesh {

// A path that brings no answer for this long gets a new trial, and stays in use meanwhile.
constexpr absl::Duration kPathSilenceMax = absl::Seconds(2);
// The pause between two trials of a path doubles from the first to the second of these.
constexpr absl::Duration kTrialPauseMin = absl::Seconds(1);
constexpr absl::Duration kTrialPauseMax = absl::Seconds(60);

class PathChoice {
 public:
  // Of a trial.
  enum class Outcome {
    kCarried,  // the path works
    kFailed,
    kPeerSilent,  // the daemon answers no call, so the trial says nothing of the path
  };
  // What the caller must do next.
  struct Step {
    enum Kind { kBeginTrial, kGiveUpTrial } kind;
    DataPath path;
  };

  // REQUIRES: at least one path is allowed.
  explicit PathChoice(ByPath<bool> allowed);

  // The path that pulls take now.
  DataPath best() const;
  // Whether no better path than best() waits for the end of its first trial.
  bool is_settled() const;

  // The link will be used soon.
  void Wanted() { is_wanted_ = true; }
  // A pull has been sent over best().
  void Asked(absl::Time now);
  // An answer to a pull, other than a trial's, has come over `path`.
  void Answered(absl::Time now, DataPath path);
  // The link over `path` broke, or was cut.
  void Broke(absl::Time now, DataPath path);

  // The trial's check has passed, and its pull begins. The pull may take `timeout`, counted from
  // the last answer over that path, because it may have to wait behind weights.
  void TrialPulls(absl::Time now, DataPath path, absl::Duration timeout);
  void TrialEnded(absl::Time now, DataPath path, Outcome outcome);

  // Returns a trial to begin, or one whose pull has timed out. Call it until it returns nothing.
  // Each trial must end with one call of TrialEnded.
  std::optional<Step> Next(absl::Time now);
  // When Next must be called again.
  absl::Time next_deadline() const;

 private:
  struct State {
    bool is_allowed = false;
    bool works = false;  // it has passed a trial, and has not failed since
    bool was_tried = false;
    bool is_in_trial = false;
    absl::Time next_trial = absl::InfinitePast();
    absl::Duration pause;  // between its trials; doubles with each failure
    absl::Time works_since;
    absl::Time unanswered_since = absl::InfiniteFuture();  // the oldest pull without an answer
    absl::Time give_up_at = absl::InfiniteFuture();        // of the trial's pull
    absl::Duration timeout;                                // likewise
  };

  absl::Time TrialDueAt(DataPath path) const;
  static void Fail(absl::Time now, State* state);

  ByPath<State> states_;
  DataPath last_ = DataPath::kStream;  // the worst allowed path
  bool is_wanted_ = false;             // the link is in use, so trials are worth their cost
};

}  // namespace weightmesh
