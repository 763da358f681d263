// RoundRules: the strategy by which a replica pulls weights in one kind of round. In every round,
// replicas *publish* their weights, and a ReplicaSink *pulls* the segments (slices of the model)
// from other replicas, its *sources*. The trainer then *mixes* them into its own. The rules say
// which sources are asked, how long they are awaited, and what happens if one fails. A ReplicaSink
// has one object of each subclass below. Used only on the event loop's thread.
//
// In each round the sink calls Begin, then Choose for each row, and PassesOver and OldestWanted
// before it asks a source. Landed follows for each pull that arrives. When the trainer asks for the
// result, EndOfWait limits its wait, and Overhear runs before the result is handed over. Mixed
// comes last. A *view* is the list of a round's replicas. A *global model* is kept as in DiLoCo.
#pragma once

#include <cstdint>
#include <optional>
#include <set>

#include "absl/types/span.h"
#include "daemon/core/round/catch_up_progress.h"
#include "daemon/core/round/round_plan.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/sink/distance_sweep.h"
#include "daemon/core/sink/segment_pull.h"

namespace weightmesh {

// A *row* is one pull of a round. Replicas are named by their numbers in the run's list of members.
class RoundRules {
 public:
  // The replica that pulls. The pointers must outlive the rules.
  struct Reader {
    uint32_t own;  // its number
    Run* run;
    StepContext* context;  // the clock, and what the daemon knows of its peers
  };
  // What follows when a source fails: ask another one, ask the same one again, or give up.
  enum class Fallback : uint8_t { kNextSource, kRepeat, kNone };
  struct Traits {
    bool trains = false;              // a round of training; other kinds wait for every pull
    bool is_in_step = false;          // the sources publish this very round, so they can be late
    bool needs_every_source = false;  // so even very slow sources are awaited
    Fallback fallback = Fallback::kNextSource;
  };
  struct Choice {
    uint32_t source;
    bool goes_first = false;  // the row is requested before the others
  };
  using Pulls = absl::Span<const SegmentPull>;
  using Results = absl::Span<const MixedSegmentResult>;

  RoundRules(Reader reader, Traits traits) : reader_(reader), traits_(traits) {}
  virtual ~RoundRules() = default;

  const Traits& traits() const { return traits_; }

  virtual void Begin(const RoundPlan& /*plan*/) {}
  // From whom to pull `row`, for which the schedule names `planned`. Nothing: it is not pulled.
  virtual std::optional<Choice> Choose(uint32_t /*row*/, uint32_t planned) const {
    return Choice{planned};
  }
  // The oldest published round that will do for a pull of `round`. kNoRound: the run's mode
  // decides.
  virtual Round OldestWanted(Round /*round*/) const { return kNoRound; }
  // Whether the pull goes on to the next source without asking this one. By default that holds for
  // a source that has trained on while the run waited in an average.
  virtual bool PassesOver(const SegmentPull& pull, Round round) const;
  // When the open pulls count as late, for a trainer that has waited `since` then. Nothing: when
  // they stop making progress.
  virtual std::optional<absl::Time> EndOfWait(Pulls /*pulls*/, absl::Time /*since*/,
                                              const DerivedTimes& /*times*/) const {
    return std::nullopt;
  }
  // The data of a pull has arrived.
  virtual void Landed(const SegmentPull& /*pull*/, Round /*round*/, uint64_t /*bytes*/) {}
  // Called when the trainer asks for the round's result. Adds to `heard`, the run's progress as the
  // trainer is told it, what has come in other ways than with the pulled weights.
  virtual void Overhear(const RoundView& /*view*/, Round /*round*/, StepRecord* /*heard*/) const {}
  // The trainer has mixed the round, with one result for each row.
  virtual void Mixed(const RoundView& /*view*/, Pulls /*pulls*/, Results /*results*/,
                     MixSummary* /*summary*/) {}

 protected:
  uint32_t own() const { return reader_.own; }
  Run& run() const { return *reader_.run; }
  StepContext& context() const { return *reader_.context; }

 private:
  const Reader reader_;
  const Traits traits_;
};

// An ordinary gossip round between training steps. A failed pull goes to another source.
class TrainingRound : public RoundRules {
 public:
  explicit TrainingRound(Reader reader)
      : RoundRules(reader, {.trains = true, .is_in_step = true}) {}

  void Begin(const RoundPlan& plan) override;
  bool PassesOver(const SegmentPull& pull, Round round) const override;
  void Landed(const SegmentPull& pull, Round round, uint64_t bytes) override;
  // Whether this is one of the replica's first rounds, which wait for sources that have not
  // published yet, even in the modes that normally do not wait.
  bool IsOpening() const;
  // A transfer whose pull was given up may go on at least this long before its link is cut.
  virtual absl::Duration StuckTimeMin() const { return absl::ZeroDuration(); }

 protected:
  // Whether this is one of the replica's first two rounds.
  bool is_early() const;

 private:
  uint64_t begun_ = 0;                                 // rounds so far
  absl::Time opening_ends_at_ = absl::InfinitePast();  // the time limit of IsOpening
};

// A round of a run that keeps a global model, whose updates travel by other means. It carries no
// weights, and only keeps the replicas at one step. So it waits for their steps, but not for a
// congested link.
class EmptyRound final : public TrainingRound {
 public:
  using TrainingRound::TrainingRound;

  std::optional<absl::Time> EndOfWait(Pulls pulls, absl::Time since,
                                      const DerivedTimes& times) const override;
  absl::Duration StuckTimeMin() const override;
  void Overhear(const RoundView& view, Round round, StepRecord* heard) const override;
  void Mixed(const RoundView& view, Pulls pulls, Results results, MixSummary* summary) override;

 private:
  std::set<uint32_t> congested_;  // sources whose last pull was held up on its way
};

// Gossip without training, by which replicas converge on one model. It also measures how far apart
// they still are.
class AgreementRound final : public RoundRules {
 public:
  explicit AgreementRound(Reader reader)
      : RoundRules(reader, {.is_in_step = true, .needs_every_source = true}) {}

  void Begin(const RoundPlan& plan) override { sweep_.Begin(plan); }
  // Keeps a row at one source until its distance has been measured.
  std::optional<Choice> Choose(uint32_t row, uint32_t planned) const override;
  bool PassesOver(const SegmentPull& /*pull*/, Round /*round*/) const override { return false; }
  void Mixed(const RoundView& view, Pulls pulls, Results results, MixSummary* summary) override;
  void ForgetDistances() { sweep_.Reset(); }  // when a new convergence begins

 private:
  // Whether data comes from more than half of the replicas.
  bool HasPathToMost(const RoundView& view) const;

  DistanceSweep sweep_;  // sums the squared differences, once for each row
};

// A round of an exact mean along a reduction tree. Only the planned source has the right data, so a
// failed pull is repeated.
class ExactRound final : public RoundRules {
 public:
  explicit ExactRound(Reader reader)
      : RoundRules(reader, {.needs_every_source = true, .fallback = Fallback::kRepeat}) {}

  // A source keeps a segment unchanged until it is read, so any later round will do.
  Round OldestWanted(Round round) const override { return round; }
};

// One attempt of a joining replica to copy the run's weights. It pulls only the segments that are
// still missing or too old, and takes any round that a source has.
class CatchUpRound final : public RoundRules {
 public:
  CatchUpRound(Reader reader, size_t segments) : RoundRules(reader, {}), progress_(segments) {}

  void Begin(const RoundPlan& /*plan*/) override { progress_.BeginPass(run().newest_round()); }
  std::optional<Choice> Choose(uint32_t row, uint32_t planned) const override;
  Round OldestWanted(Round /*round*/) const override { return Round{1}; }
  void Mixed(const RoundView& view, Pulls pulls, Results results, MixSummary* summary) override;
  const CatchUpProgress& progress() const { return progress_; }

 private:
  CatchUpProgress progress_;  // which segments have arrived, and from which round
};

// One attempt to copy the initial weights, when a run starts. Its caller plans the next attempt.
class FirstCopyRound final : public RoundRules {
 public:
  explicit FirstCopyRound(Reader reader) : RoundRules(reader, {.fallback = Fallback::kNone}) {}

  // Not a real round: this value marks a request for initial weights.
  Round OldestWanted(Round /*round*/) const override { return Round{wire::kFirstWeights}; }
};

}  // namespace weightmesh
