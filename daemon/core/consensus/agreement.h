// Agreement: a local replica's part in an exchange without training, which goes on until all
// replicas agree (weightmesh_consensus). Core thread.
//
// A replica that is near enough to the others is *content*. It then announces a round after which
// it may stop. That round is so far ahead that all others hear of it before they reach it. Once all
// replicas are content, they all stop after the last of the announced rounds.
//
// A replica stops before the others only when it gives up, or when it hears of an announcement too
// late. Then the others have one LATE round, and nothing worse happens.
//
// In a round that follows sites, a replica may see only its own site. So such rounds make nobody
// content. Each replica announces a round from which it is ready for uniformly random sources, and
// from the last of these rounds on all ignore the sites.
#pragma once

#include <array>
#include <cstdint>
#include <optional>

#include "absl/time/time.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

class Agreement {
 public:
  struct End {
    Round round{};        // all replicas stop after it
    double distance = 0;  // (1/n)·Σ‖xᵢ − x̄‖²: the mean of what the replicas announced
    uint32_t replicas = 0;  // that stop there
  };

  // `run` must outlive this. All methods below require that `replica` is a member of the run.
  Agreement(ReplicaId replica, Run* run) : replica_(replica), run_(run) {}

  // The trainer publishes `round` next, and exchanges it to agree within `distance`. With an
  // infinite distance it gives up: it stops after the round that it announces, even if the others
  // go on.
  void Want(Round round, double distance, bool first);
  // The replica publishes `round`. Any other round than that of Want means that the trainer trains
  // again, so the agreement ends.
  void Publish(absl::Time now, Round round);
  // The rounds so far say nothing about the time of the next ones.
  void ForgetPace();
  // Ends the agreement, and takes back what this replica has announced.
  void Close();
  // The replica has mixed `round`. `distance` is its estimate of the consensus distance, if every
  // segment has arrived for a new one. Returns true when the replica has just announced its last
  // round, so that all others must hear of it now.
  bool Mixed(Round round, std::optional<double> distance);

  // The replica has mixed a round that follows sites. Returns true when it has just announced that
  // it is ready to ignore them, so that all others must hear of it now.
  bool AskForUniformSources();
  // Whether all replicas ignore the sites in `round`.
  bool HasUniformSources(Round round) const;

  bool is_wanted() const { return wanted_ != kNoRound; }
  bool gives_up() const;
  // Whether `round` is exchanged without training.
  bool Covers(Round round) const { return is_wanted() && round == wanted_; }
  // Where all stop, once that is known.
  std::optional<End> end() const;

 private:
  ReplicaInfo& info() const { return run_->Find(replica_)->info; }
  bool IsContent(const ReplicaInfo& info) const { return info.content_at > trained_; }
  bool IsAlone() const;
  void Forget();

  const ReplicaId replica_;
  Run* const run_;
  Round wanted_{};  // the round of the last Want; kNoRound: the trainer trains
  double distance_ = 0;
  Round trained_{};  // the last round before the agreement
  Round mixed_{};
  double estimate_ = 0;
  // The time of a round, as the shortest mean over kRoundsTimed rounds in a row. Rounds are longer
  // while some replicas still train, and single rounds may be short by chance.
  static constexpr size_t kRoundsTimed = 4;
  absl::Duration pace_ = absl::InfiniteDuration();
  std::array<absl::Time, kRoundsTimed> published_at_{};  // a ring, indexed by publishes_
  uint64_t publishes_ = 0;
};

}  // namespace weightmesh
