// Chaos: real daemons and trainers, of which one is killed, paused, drained or started again each
// second, as a seed decides. At the end all come back and must form one mesh.
//
// The trainers do not change their weights, and a trainer that joins begins with NaN. So the final
// weights must equal the initial ones exactly; a torn or wrong segment would show.
//
// WEIGHTMESH_CHAOS_SEED (8) and WEIGHTMESH_CHAOS_SECONDS (10) set the seed and the
// length. The test prints all that happens.
#pragma once

#include <gtest/gtest.h>
#include <signal.h>

#include <algorithm>
#include <cstdio>
#include <string>
#include <vector>

#include "absl/time/clock.h"
#include "daemon/core/base/hash.h"
#include "tests/process/testing/mesh.h"
#include "tests/process/testing/trainers.h"
#include "tests/testing/environment.h"

namespace weightmesh {

class Chaos {
 public:
  static constexpr int kReplicas = 8;

  // Each mode has a seed of its own. The default seeds each give every kind of fault.
  explicit Chaos(attach::Mode mode)
      : seed_(FromEnvironment("WEIGHTMESH_CHAOS_SEED", 8) + static_cast<uint64_t>(mode)),
        run_(&mesh_, Run(mode)) {
    std::printf("plan %llu\n", static_cast<unsigned long long>(seed_));
    EXPECT_TRUE(run_.AwaitRounds(5));
  }

  // Injects a fault (a *strike*) or brings a replica back each second, and at the end brings all
  // back. With `settles`, a replica that comes back trains again before the next strike. Then the
  // seed alone decides what happens, and no daemon dies on a new connection, where UCX before 1.14
  // may abort its peer.
  void StrikeAndHeal(bool settles) {
    const uint64_t seconds = FromEnvironment("WEIGHTMESH_CHAOS_SECONDS", 10);
    for (uint64_t second = 0; second < seconds && !::testing::Test::HasFailure(); ++second) {
      OneSecond(settles);
    }
    for (int k = 0; k < kReplicas; ++k) {
      if (away_[k]) BringBack(k);
    }
    for (int k = 0; k < kReplicas; ++k) {
      EXPECT_TRUE(run_.AwaitState(k, v1::REPLICA_STATE_ACTIVE)) << "replica " << k;
      EXPECT_TRUE(Await([&] { return mesh_.ViewSize(k, "chaos") == kReplicas; })) << "daemon " << k;
    }
    EXPECT_TRUE(run_.AwaitRounds(10));
  }

  // The daemon that is never killed.
  pid_t seed_daemon() const { return mesh_.daemon(0).pid(); }
  GossipRun& run() { return run_; }

 private:
  static constexpr int kAwayMax = 3;  // at once
  static constexpr absl::Duration kPauseMax = absl::Milliseconds(1500);

  // Five rounds a second.
  static GossipOptions Run(attach::Mode mode) {
    GossipOptions options;
    options.run_id = "chaos";
    options.replicas = kReplicas;
    options.steps = 0;
    options.parameters = 20'000;
    options.mode = mode;
    options.staleness_rounds_max = mode == attach::Mode::kAsync ? 8 : 0;
    options.learning = 0;
    options.deadline_ms = 2000;
    options.step_ms = {200};
    return options;
  }

  // A fault of a trainer or its daemon. Replica 0 and its daemon are only paused, because the other
  // daemons find the mesh through that one.
  enum class FaultKind { kKillTrainer, kKillDaemon, kDrain, kPauseTrainer, kPauseDaemon };
  static const char* NameOf(FaultKind fault) {
    switch (fault) {
      case FaultKind::kKillTrainer:
        return "trainer killed";
      case FaultKind::kKillDaemon:
        return "daemon killed";
      case FaultKind::kDrain:
        return "daemon drained";
      case FaultKind::kPauseTrainer:
        return "trainer paused";
      case FaultKind::kPauseDaemon:
        return "daemon paused";
    }
    return "?";
  }

  void Strike(int k, FaultKind fault) {
    std::printf("%6.1f s  replica %d: %s\n", absl::ToDoubleSeconds(absl::Now() - begun_), k,
                NameOf(fault));
    switch (fault) {
      case FaultKind::kKillTrainer:
        run_.trainer(k).Signal(SIGKILL);
        run_.trainer(k).Wait();
        trainer_runs_[k] = false;
        away_[k] = true;
        return;
      case FaultKind::kKillDaemon:  // the trainer trains on, and rejoins when the daemon is back
        mesh_.Kill(k);
        daemon_runs_[k] = false;
        away_[k] = true;
        return;
      case FaultKind::kDrain:
        EXPECT_EQ(mesh_.Kill(k, SIGTERM), 0) << "daemon " << k;
        EXPECT_TRUE(run_.Result(k).drained) << "replica " << k;
        daemon_runs_[k] = trainer_runs_[k] = false;
        away_[k] = true;
        return;
      case FaultKind::kPauseTrainer:
        return Pause(&run_.trainer(k));
      case FaultKind::kPauseDaemon:
        return Pause(&mesh_.daemon(k).child());
    }
  }

  void Pause(Child* child) {
    child->Signal(SIGSTOP);
    absl::SleepFor(kPauseMax * rng_.Unit());
    child->Signal(SIGCONT);
  }

  void BringBack(int k) {
    std::printf("%6.1f s  replica %d: back\n", absl::ToDoubleSeconds(absl::Now() - begun_), k);
    if (!daemon_runs_[k]) mesh_.Restart(k);
    if (!trainer_runs_[k]) run_.Join(k);
    daemon_runs_[k] = trainer_runs_[k] = true;
    away_[k] = false;
  }

  void OneSecond(bool settles) {
    const absl::Time until = absl::Now() + absl::Seconds(1);
    const auto away = std::count(away_.begin(), away_.end(), true);
    const int k = static_cast<int>(rng_.Below(kReplicas));
    if (away_[k]) {
      BringBack(k);
      EXPECT_TRUE(!settles || run_.AwaitRounds(5, {k})) << "replica " << k;
    } else {
      EXPECT_TRUE(!settles || run_.AwaitState(k, v1::REPLICA_STATE_ACTIVE)) << "replica " << k;
      const bool only_pauses = k == 0 || away >= kAwayMax || !IsActive(k);
      // The pauses are the last two of the five kinds.
      Strike(k, static_cast<FaultKind>(only_pauses ? 3 + rng_.Below(2) : rng_.Below(5)));
    }
    absl::SleepFor(until - absl::Now());
  }

  bool IsActive(int k) const { return run_.Stats(k).state() == v1::REPLICA_STATE_ACTIVE; }

  const uint64_t seed_;
  CounterRng rng_{seed_};
  DaemonMesh mesh_{kReplicas};
  GossipRun run_;
  absl::Time begun_ = absl::Now();
  std::vector<bool> away_ = std::vector<bool>(kReplicas, false);
  std::vector<bool> trainer_runs_ = std::vector<bool>(kReplicas, true);
  std::vector<bool> daemon_runs_ = std::vector<bool>(kReplicas, true);
};

}  // namespace weightmesh
