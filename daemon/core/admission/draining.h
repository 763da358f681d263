// Draining: all replicas of this daemon leave in order, and then, if the daemon ends, it leaves the
// mesh; core thread.
//
// Each replica leaves from a round that is announced ahead. So its last round is as fair as any
// other.
#pragma once

#include <optional>

#include "absl/time/time.h"
#include "daemon/core/admission/attaching.h"
#include "daemon/core/admission/founding.h"
#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/events.h"
#include "daemon/core/replica/local_replicas.h"

namespace weightmesh {

class Draining {
 public:
  // All must outlive this.
  Draining(NodeContext* context, LocalReplicas* replicas, Attaching* attaching, Founding* founding,
           Job* job)
      : context_(context),
        replicas_(replicas),
        attaching_(attaching),
        founding_(founding),
        job_(job) {}

  // Begins to drain, or changes the deadline.
  void Begin(const DrainRequested& event);
  // Trainers may attach again, unless the drain was requested after `begun_by` or the daemon ends.
  // Replicas that have announced their last round still leave, and may then join again.
  void End(absl::Time begun_by);
  // True from Begin until End.
  bool has_begun() const { return drain_.has_value(); }
  Readiness readiness() const;
  // To be called after every event: emits Drained once all replicas have left. While
  // `is_needed` holds, a daemon that ends stays in the mesh.
  void Continue(bool is_needed);
  absl::Time next_deadline() const;

 private:
  struct Drain {
    absl::Time requested_at;
    absl::Time deadline;
    absl::Duration patience;  // after the last transfer; zero: the deadline is a hard limit
    bool leaves_mesh = false;
    absl::Time farewell_ends = absl::InfiniteFuture();  // finite: this daemon says that it leaves
    bool stays_for_job = false;
    bool done = false;
  };

  bool HasReplicas() const;
  void FollowProgress();
  void EndOverdue();
  bool HasLeftMesh(bool is_needed);

  NodeContext* const context_;
  LocalReplicas* const replicas_;
  Attaching* const attaching_;
  Founding* const founding_;
  Job* const job_;
  std::optional<Drain> drain_;
};

}  // namespace weightmesh
