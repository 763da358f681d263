// BulkWindows: the daemon's entry point for the data of large collectives under `weightmesh run
// --ddp` (proto/bulk.h). It owns the BulkWindow of each local rank, and passes the events of ranks
// and transports to the right one. All windows share this machine's link, so it also decides when a
// chunk may leave. It runs on the daemon's core thread.
#pragma once

#include <map>

#include "daemon/core/bulk/bulk_window.h"
#include "daemon/core/mail/lanes.h"

namespace weightmesh {

class BulkWindows {
 public:
  // `context` must outlive this.
  explicit BulkWindows(NodeContext* context) : context_(context) {}

  // A rank opens a window, or offers and fetches chunks.
  void On(const BulkRequested& event);
  void On(const BulkNoted& event);
  // A client's connection has closed. Returns whether it was that of a window.
  bool On(const TrainerGone& event);
  // REQUIRES: IsAboutBulk(event.request).
  void On(const PullRequested& event);
  // These return whether the event of the transport was for a window.
  bool On(const PullAnswered& event);
  bool On(const PullEnded& event);
  bool On(const SendEnded& event);

  // Starts what can start, and frees the windows that have ended. Call it when a link is ready.
  void Advance();
  // Call it several times a second.
  void Tick();

  // How long the slowest recent chunk has taken, or zero while none is under way. The daemons' own
  // calls wait in the same queues.
  absl::Duration longest_delay() const;

 private:
  void SendReady();
  Lanes::Reader* ReaderAt(NodeId node);

  NodeContext* const context_;
  std::map<AttachId, BulkWindow> windows_;
  AttachId last_served_{};  // the next window sends first
  Lanes lanes_;
  std::map<NodeId, Lanes::Reader> readers_;  // emptied with the last window
};

}  // namespace weightmesh
