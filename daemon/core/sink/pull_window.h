// PullWindow: flow control for one replica's pulls in a gossip round. The replica must *pull*
// (request) every segment of the model from some peer, its *source*. A *row* is one such pull. The
// window decides which rows are requested now, and which are queued. Used only on the event loop's
// thread.
//
// A replica that asks for everything at once overflows the queues of the network. So it keeps one
// window in bytes over all sources (RateMeter::WindowBytes), and fills it in the order of the
// round. No source can hold up the others:
//
// - Each may have one pull even if the window is full, unless that would miss the deadline.
// - None gets more than its own link carries.
// - A pull whose source has not published its weights yet takes no room from other sources.
//
// It also times the round. For that it tells *near* sources from *far* ones, which are in another
// site, behind a shared uplink.
//
// Each round starts with Begin, and then Admit for each row. The owner reports every change of a
// pull's state by Change, and its success by Landed. Whenever room may have come free, it calls
// TakeNext until that returns nothing. A row's segment is the row modulo the number of segments.
#pragma once

#include <cstdint>
#include <limits>
#include <optional>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/rate_meter.h"
#include "daemon/core/round/step_context.h"
#include "daemon/core/run/run.h"

namespace weightmesh {

// The segment with which all replicas begin their pulls in `round`. It varies, so that every
// segment is exchanged equally often even if only a part of each round arrives.
uint32_t FirstSegmentOf(Round round, uint32_t segments);

// Sources are named by their numbers in the run's list of members.
class PullWindow {
 public:
  // What a pull takes of the window.
  enum class Use : uint8_t {
    kNone,      // it is not requested yet, or has ended
    kWaiting,   // its source has not published yet
    kInFlight,  // it is asked for, queued at its source, or moving
  };

  // All pointers must outlive the window.
  PullWindow(const Run* run, StepContext* context, const std::vector<uint64_t>* segment_bytes);

  // A round begins. Pulls that cannot end by `hard_deadline` are held back. `view` lists the
  // round's replicas with their sites, and must live until the next Begin. `own` is this replica's
  // number. REQUIRES: no pull of the round before is queued or uses the window.
  void Begin(absl::Time hard_deadline, const RoundView* view, uint32_t own);
  // Returns true if `row` may be asked of `source` at once. Otherwise it is queued.
  bool Admit(uint32_t row, uint32_t source);
  // Takes the next row out of the queues for which there is room.
  std::optional<uint32_t> TakeNext();
  // Takes the next row out of one source's queue, whether there is room or not.
  std::optional<uint32_t> TakeQueued(uint32_t source);
  // Call it whenever a pull's use of the window changes.
  void Change(uint32_t row, uint32_t source, Use before, Use after);

  // Data begins to move into `buffer` of `row`, or the transport lets go of that buffer. A row has
  // two buffers, 0 and 1, because a late transfer may outlive its round. These two calls measure
  // the rates, over all sources and on the source's `link`.
  void TransferBegan(uint32_t row, uint32_t buffer, LinkStatistics* link);
  void TransferEnded(uint32_t row, uint32_t buffer, bool landed, LinkStatistics* link);
  // A pull of this round has *landed*: all its data has arrived. It no longer uses the window.
  void Landed(uint32_t source);

  // The sources of this round.
  const std::vector<uint32_t>& sources() const { return active_; }
  bool HasPulls(uint32_t source) const { return sources_[source].pulls > 0; }
  bool IsWaitingFor(uint32_t source) const { return sources_[source].waiting > 0; }
  // When a pull of this round last landed from the source; InfinitePast if none has.
  absl::Time LandedAt(uint32_t source) const { return sources_[source].landed_at; }
  bool has_pulls_in_flight() const { return in_flight_ > 0; }
  bool is_receiving() const { return meter_.is_busy(); }  // data moves now
  // When half of the sources had sent all their segments; InfiniteFuture until then. Much slower
  // sources then count as stragglers. With sites, half of the far sources must have ended, too,
  // because the uplink sets the pace of a round.
  absl::Time median_source_ended_at() const;
  // For how long pulls of this round were in flight. Waits for a publish do not count.
  absl::Duration busy_time() const { return busy_time_; }
  // The same for the pulls from other sites.
  absl::Duration far_busy_time() const { return far_.busy_time; }
  // Of all sources together, in bytes a second; 0: not measured yet.
  double rate() const { return meter_.rate(); }

 private:
  static constexpr uint32_t kNoRow = std::numeric_limits<uint32_t>::max();
  struct Source {
    uint32_t first = kNoRow;  // its queue of rows, a linked list within queued_
    uint32_t last = kNoRow;
    uint32_t pulls = 0;      // that use the window
    uint32_t waiting = 0;    // those of them in Use::kWaiting
    uint64_t bytes = 0;      // of `pulls`
    bool is_active = false;  // it is a source in this round
    bool is_far = false;     // at another site
    absl::Time landed_at = absl::InfinitePast();
  };
  // The near sources, or the far ones.
  struct Group {
    uint32_t active = 0;                                  // sources in this round
    uint32_t with_pulls = 0;                              // sources whose pulls use the window now
    uint32_t ended = 0;                                   // sources that have sent everything
    absl::Time median_ended_at = absl::InfiniteFuture();  // when half of them had
    uint32_t in_flight = 0;                               // pulls
    absl::Time busy_since;                                // while in_flight is above 0
    absl::Duration busy_time;
  };
  struct QueuedRow {
    uint32_t next = kNoRow;  // in its source's queue
    uint32_t place = 0;      // in the order of the round
  };

  uint64_t BytesOf(uint32_t row) const { return (*segment_bytes_)[row % segment_bytes_->size()]; }
  Group& GroupOf(const Source& source) { return source.is_far ? far_ : near_; }
  bool HasRoom(uint32_t row, uint32_t source);
  absl::Duration LongestRoundTrip();

  const Run* const run_;
  StepContext* const context_;
  const std::vector<uint64_t>* const segment_bytes_;
  RateMeter meter_;                 // the rate over all sources, which sizes the window
  std::vector<uint8_t> is_moving_;  // for both buffers of each row

  // The round.
  const RoundView* view_ = nullptr;
  uint32_t own_ = 0;
  bool has_sites_ = false;
  std::vector<Source> sources_;    // by number
  std::vector<uint32_t> active_;   // the numbers of this round's sources
  std::vector<QueuedRow> queued_;  // by row
  uint32_t rows_queued_ = 0;
  uint32_t next_place_ = 0;  // for the next QueuedRow
  uint32_t in_flight_ = 0;   // pulls in Use::kInFlight
  uint64_t bytes_in_flight_ = 0;
  Group near_;
  Group far_;
  std::optional<absl::Duration> longest_round_trip_;  // among active_
  absl::Time busy_since_;                             // while pulls are in flight
  absl::Duration busy_time_;
  absl::Time hard_deadline_;
};

}  // namespace weightmesh
