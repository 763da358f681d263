// CurveRecorder: records the *curves* of the daemon's web page, such as each local trainer's loss
// over the gossip rounds, and serves them as /api/curves. It takes a sample of the statistics when
// a trainer publishes its weights for a round.
//
// It has no timer and no thread, so it costs an idle daemon nothing.
#pragma once

#include <string>
#include <vector>

#include "absl/base/thread_annotations.h"
#include "absl/status/statusor.h"
#include "absl/time/time.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/core/base/mutex.h"
#include "daemon/web/curve_log.h"

namespace weightmesh {

class CurveRecorder {
 public:
  // The least time between two samples. Each is a query to the daemon's main event loop, which fast
  // rounds must not make in every step.
  static constexpr absl::Duration kSamplePauseMin = absl::Milliseconds(200);

  // `source` supplies the statistics. It must outlive the recorder, and must not answer after the
  // recorder's end.
  explicit CurveRecorder(MeshSource* source) : source_(source) {}

  // A trainer has published a round. Asks for a sample if one is due, and does not wait for it.
  // Always the same thread.
  void OnPublished(absl::Time now);

  // A trainer is about to attach, and the daemon has these replicas. Forgets all others, so that
  // the trainer cannot inherit the curves of an earlier run of the same name. Any thread.
  void BeforeAttach(const std::vector<ReplicaStatsSnapshot>& all);

  // Takes a sample, and returns all curves:
  //   {"curves": [{"run_id": …, "replica_id": …, "name": …, "points": [[round, value], …]}, …]}
  // The empty name is the *consensus distance*, the replicas' mean squared distance from their
  // average. It blocks until the event loop has answered, and fails if that does not. Any thread.
  absl::StatusOr<std::string> Json();

 private:
  MeshSource* const source_;
  absl::Time next_sample_ = absl::InfinitePast();  // used by OnPublished
  Mutex mutex_;
  CurveLog log_ ABSL_GUARDED_BY(mutex_);
};

}  // namespace weightmesh
