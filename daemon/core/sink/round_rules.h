// RoundRules: the strategy by which a replica pulls weights in one kind of round, such as training,
// a consensus or a joiner's catch-up. It says which sources are asked, how long they are awaited,
// and what happens if one fails. A ReplicaSink has one object of each kind. Core thread.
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

// Rows are those of RoundPlan, and sources are numbers in the run's list of members.
class RoundRules {
 public:
  // The pointers must outlive the rules.
  struct Reader {
    uint32_t own;
    Run* run;
    StepContext* context;
  };
  // What follows when a source fails.
  enum class Fallback : uint8_t { kNextSource, kRepeat, kNone };
  struct Traits {
    bool trains = false;              // other rounds wait for every pull, in any mode
    bool is_in_step = false;          // the sources publish this very round, so they can be late
    bool needs_every_source = false;  // so there are no stragglers
    Fallback fallback = Fallback::kNextSource;
  };
  struct Choice {
    uint32_t source;
    bool goes_first = false;
  };
  using Pulls = absl::Span<const SegmentPull>;
  using Results = absl::Span<const MixedSegmentResult>;

  RoundRules(Reader reader, Traits traits) : reader_(reader), traits_(traits) {}
  virtual ~RoundRules() = default;

  const Traits& traits() const { return traits_; }

  virtual void Begin(const RoundPlan& /*plan*/) {}
  // Nothing if the row is not pulled.
  virtual std::optional<Choice> Choose(uint32_t /*row*/, uint32_t planned) const {
    return Choice{planned};
  }
  // PullRequest::oldest_round.
  virtual Round OldestWanted(Round /*round*/) const { return kNoRound; }
  // Whether the pull goes on to the next source without asking this one.
  virtual bool PassesOver(const SegmentPull& pull, Round round) const;
  // When the open pulls are LATE. Nothing: when their progress ends.
  virtual std::optional<absl::Time> EndOfWait(Pulls /*pulls*/, absl::Time /*since*/,
                                              const DerivedTimes& /*times*/) const {
    return std::nullopt;
  }
  virtual void Landed(const SegmentPull& /*pull*/, Round /*round*/, uint64_t /*bytes*/) {}
  // At the collect: adds to `heard` what has come in other ways than by the round's pulls.
  virtual void Overhear(const RoundView& /*view*/, Round /*round*/, StepRecord* /*heard*/) const {}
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

class TrainingRound : public RoundRules {
 public:
  explicit TrainingRound(Reader reader)
      : RoundRules(reader, {.trains = true, .is_in_step = true}) {}

  void Begin(const RoundPlan& plan) override;
  bool PassesOver(const SegmentPull& pull, Round round) const override;
  void Landed(const SegmentPull& pull, Round round, uint64_t bytes) override;
  // Overlap, async: whether the round also waits for a source that has not published yet.
  bool IsOpening() const;
  // A transfer may stay in quarantine at least so long before its link is cut.
  virtual absl::Duration StuckTimeMin() const { return absl::ZeroDuration(); }

 protected:
  bool is_early() const;

 private:
  uint64_t begun_ = 0;
  absl::Time opening_ends_at_ = absl::InfinitePast();
};

// Of a global model. It only keeps the replicas at one step, so it waits for their steps, and not
// for a full link.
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

class AgreementRound final : public RoundRules {
 public:
  explicit AgreementRound(Reader reader)
      : RoundRules(reader, {.is_in_step = true, .needs_every_source = true}) {}

  void Begin(const RoundPlan& plan) override { sweep_.Begin(plan); }
  std::optional<Choice> Choose(uint32_t row, uint32_t planned) const override;
  bool PassesOver(const SegmentPull& /*pull*/, Round /*round*/) const override { return false; }
  void Mixed(const RoundView& view, Pulls pulls, Results results, MixSummary* summary) override;
  void ForgetDistances() { sweep_.Reset(); }

 private:
  bool HasPathToMost(const RoundView& view) const;

  DistanceSweep sweep_;
};

class ExactRound final : public RoundRules {
 public:
  explicit ExactRound(Reader reader)
      : RoundRules(reader, {.needs_every_source = true, .fallback = Fallback::kRepeat}) {}

  Round OldestWanted(Round round) const override { return round; }
};

class CatchUpRound final : public RoundRules {
 public:
  CatchUpRound(Reader reader, size_t segments) : RoundRules(reader, {}), progress_(segments) {}

  void Begin(const RoundPlan& /*plan*/) override { progress_.BeginPass(run().newest_round()); }
  std::optional<Choice> Choose(uint32_t row, uint32_t planned) const override;
  Round OldestWanted(Round /*round*/) const override { return Round{1}; }
  void Mixed(const RoundView& view, Pulls pulls, Results results, MixSummary* summary) override;
  const CatchUpProgress& progress() const { return progress_; }

 private:
  CatchUpProgress progress_;
};

class FirstCopyRound final : public RoundRules {
 public:
  explicit FirstCopyRound(Reader reader) : RoundRules(reader, {.fallback = Fallback::kNone}) {}

  Round OldestWanted(Round /*round*/) const override { return Round{wire::kFirstWeights}; }
};

}  // namespace weightmesh
