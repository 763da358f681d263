// BulkWindow: moves the chunks of large collectives for one rank of `weightmesh run --ddp`. The
// rank *offers* chunks to other ranks' windows and *fetches* chunks from them (proto/bulk.h). It
// runs on the daemon's core thread.
//
// The transports only know *pulls*, in which the receiver asks for data. So a fetch is a pull,
// which the other daemon holds until its rank has made the matching offer. Only senders limit the
// bytes in flight. A chunk that waits for room therefore waits for nothing else, and the limit
// cannot cause a deadlock.
//
// Invariant: each offer and fetch ends with a note for the rank, unless the window fails.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <set>
#include <string>
#include <tuple>

#include "daemon/core/context/node_context.h"
#include "daemon/core/messages/events.h"

namespace weightmesh {

class BulkWindow {
 public:
  // A chunk that both sides are ready for.
  struct Send {
    bulk::Note note;
    PullRequest request;
    absl::Time began = {};
  };

  // Tells the rank its address. `context` must outlive this.
  BulkWindow(const BulkRequested& event, NodeContext* context);

  // The rank offers or fetches a chunk. A note that breaks the protocol fails the window.
  void On(const bulk::Note& note);
  // Another window asks this one for a chunk, or whether it still exists. REQUIRES: is_open().
  void On(const PullRequested& event);
  // From the transport. They return whether the event was for this window.
  bool On(const PullAnswered& event);
  bool On(const PullEnded& event);
  bool On(const SendEnded& event);

  // Starts the pulls that can start.
  void Fetch();
  // The chunks that wait for room on the link, oldest first, and those that are under way.
  const std::deque<Send>& ready() const { return ready_; }
  const std::map<SendId, Send>& sends() const { return sends_; }
  // Sends the first of ready().
  void SendNext();
  // Finds out whether a wait is in vain. Call it several times a second, also after Fail.
  void Tick();
  // Ends the window, and tells the rank why. The memory must stay until is_idle().
  void Fail(const std::string& reason);

  bool is_open() const { return is_open_; }
  // Whether no transport uses the window's memory.
  bool is_idle() const { return pulls_.empty() && sends_.empty(); }

 private:
  using Key = std::tuple<uint64_t, NodeId, uint64_t>;  // the tag, the other daemon and its window
  struct Pull {
    bulk::Note note;  // with the tag 0 it only asks whether the other window exists
    bool has_data = false;
  };

  // Returns false if there is no data link to that daemon yet, and asks for one.
  bool StartPull(const bulk::Note& note);
  void Match(const Key& key);
  void Finish(bulk::Note note, bulk::Note::Kind kind);
  // The windows with which this one has an open offer or fetch.
  std::set<bulk::Address> Awaited() const;
  void AskAfterReaders();
  void CutHungLinks();

  const AttachId attach_;
  const uint32_t slots_;
  NodeContext* const context_;
  bool is_open_ = true;
  uint32_t open_notes_ = 0;
  // When a chunk has last moved, the present wait has begun, or the window has failed.
  absl::Time moved_at_;
  std::deque<bulk::Note> fetches_;  // those without a pull yet
  std::map<RequestId, Pull> pulls_;
  std::map<Key, bulk::Note> offers_;  // that nobody has asked for yet
  std::map<Key, PullRequest> held_;   // requests for chunks that are not offered yet
  std::deque<Send> ready_;
  std::map<SendId, Send> sends_;
};

}  // namespace weightmesh
