// The connections of the *stream transport*, which moves weights between daemons over *pipes*
// (bidirectional gRPC streams). stream_links_frames.cc handles what they carry.
//
// A *link* is all that concerns one other daemon, and an *end* is this daemon's side of one pipe.
// To *pull* (request) weights, a daemon dials its *own* pipes, so that its requests never wait
// behind data. Answers go back over the pipe of the request. A *transfer* is an open pull or send.
// A pipe is closed in one of two ways:
//
// - *Retired*, it gets no new transfers, and closes after its last one. That happens when it is
//   surplus, old, or no longer on the route to its peer.
// - *Dropped*, it is destroyed at once, and its transfers fail.
//
// Each turn of the owner's thread calls Fetch for the pipes that have woken, then the queued
// commands such as Connect, Handle for what it has fetched, and Flush or FlushReplies.
// observer_.Wake schedules a pipe for the next turn. Results go to sink_, the rest of the daemon.
//
// An end's `dialed` is the address that this daemon has dialed, and is empty if the peer has.
// dialed_ counts the first kind, and a link's `own` lists them, the oldest first.
#include "daemon/transport/stream/stream_links.h"

#include <algorithm>

#include "absl/strings/str_cat.h"
#include "daemon/transport/stream/poll_pause.h"

namespace weightmesh {
namespace {

// After this many frames of one pipe the others get their turn.
constexpr size_t kFramesPerFetch = 256;

}  // namespace

StreamLinks::StreamLinks(const StreamOptions* options, TransportSink* sink, Observer* observer)
    : options_(*options), sink_(*sink), observer_(*observer) {}

// --- links ---

// Creates the link, in place of an earlier one. No pipe is dialed until one is needed.
void StreamLinks::Connect(const PeerLink& peer) {
  if (links_.contains(peer.node)) Disconnect(peer.node, /*force=*/true);
  Link& link = links_[peer.node];
  link = Link{.peer = peer};
  ReportPath(link, "not used yet");
}

// Without `force`, the link *drains*: its open transfers may end first.
void StreamLinks::Disconnect(NodeId node, bool force) {
  const auto found = links_.find(node);
  if (found == links_.end()) return;
  observer_.PathChanged(node, std::nullopt);
  found->second.is_draining = true;
  if (!force) return ForgetIfDrained(node);
  links_.erase(found);
  for (const PipeId id : EndsOf(node)) Drop(id);
}

// Once a draining link has no transfer left, erases it and retires its pipes.
void StreamLinks::ForgetIfDrained(NodeId node) {
  const auto found = links_.find(node);
  if (found == links_.end() || !found->second.is_draining) return;
  const std::vector<PipeId> ends = EndsOf(node);
  if (std::ranges::any_of(ends, [this](PipeId id) { return FindEnd(id)->transfers > 0; })) return;
  links_.erase(found);
  for (const PipeId id : ends) Retire(FindEnd(id));
}

void StreamLinks::Stop() {
  links_.clear();
  while (!ends_.empty()) Drop(ends_.begin()->first);
}

StreamLinks::Link* StreamLinks::UsableLink(NodeId node) {
  const auto found = links_.find(node);
  return found == links_.end() || found->second.is_draining ? nullptr : &found->second;
}

// A *detour* is the way to a daemon that cannot be dialed at its address, such as a tunnel.
void StreamLinks::SetDetour(NodeId node, const std::string& address, StreamDetour detour) {
  if (detour.target.empty()) {
    detours_.erase({node, address});
  } else {
    detours_[{node, address}] = std::move(detour);
  }
}

const StreamDetour* StreamLinks::DetourOf(const Link& link) const {
  if (detours_.empty()) return nullptr;
  const auto found = detours_.find({link.peer.node, link.peer.address});
  return found == detours_.end() ? nullptr : &found->second;
}

// Publishes the link's state for operators. It counts as in use only once it has carried something.
void StreamLinks::ReportPath(const Link& link, std::string reason) {
  if (link.is_draining) return;
  PathReport path{
      .peer = link.peer.node, .transport = "", .device = "", .reason = std::move(reason)};
  if (link.has_carried) {
    const StreamDetour* detour = DetourOf(link);
    path.transport = "stream";
    path.device = detour == nullptr ? "direct" : detour->description;
    path.encrypted = options_.encrypted;
  }
  observer_.PathChanged(link.peer.node, std::move(path));
}

// The link has proved to work.
void StreamLinks::MarkCarried(NodeId peer) {
  Link* link = UsableLink(peer);
  if (link != nullptr && !std::exchange(link->has_carried, true)) ReportPath(*link, "");
}

// --- pipes ---

StreamLinks::End* StreamLinks::FindEnd(PipeId id) {
  const auto found = ends_.find(id);
  return found == ends_.end() ? nullptr : &found->second;
}

std::vector<StreamLinks::PipeId> StreamLinks::EndsOf(NodeId peer) const {
  std::vector<PipeId> ids;
  for (const auto& [id, end] : ends_) {
    if (end.peer == peer) ids.push_back(id);
  }
  return ids;
}

StreamLinks::End* StreamLinks::AddEnd(NodeId peer, std::shared_ptr<Pipe> pipe) {
  const PipeId id{++last_pipe_};
  End& end = ends_[id];
  end.id = id;
  end.peer = peer;
  end.pipe = std::move(pipe);
  end.pipe->SetWake([observer = &observer_, id] { observer->Wake(id); });
  observer_.Wake(id);  // frames may have come before the wake was set
  return &end;
}

// Takes over a pipe that `peer` has dialed. At that peer's limit its oldest pipe is dropped, and at
// the limit for all peers the new one.
void StreamLinks::Accept(NodeId peer, std::shared_ptr<Pipe> pipe) {
  std::vector<PipeId> theirs = EndsOf(peer);
  std::erase_if(theirs, [this](PipeId id) { return FindEnd(id)->dialed.has_value(); });
  if (theirs.size() >= options_.accepted_per_peer_max) Drop(theirs.front());
  if (ends_.size() - dialed_ < options_.accepted_max) AddEnd(peer, std::move(pipe));
}

// The pipe for a new pull: the own one with the fewest transfers, or a new one if all are busy and
// the link should have more. Surplus and outdated pipes are retired on the way.
StreamLinks::End* StreamLinks::EndForPull(Link* link) {
  const StreamDetour* detour = DetourOf(*link);
  const std::string& target = detour == nullptr ? link->peer.address : detour->target;
  // link->count finds by measurement how many pipes fill the link.
  // A detour gets only one pipe, because a relay carries few connections. Further pipes are dialed
  // only below half of the limit, which leaves the rest for the first pipes to other peers.
  const size_t wanted = detour == nullptr ? link->count.wanted() : 1;
  const bool may_add = 2 * dialed_ < options_.dialed_max;
  for (;;) {
    std::erase_if(link->own, [this](PipeId id) {
      const End* end = FindEnd(id);
      return end == nullptr || end->is_retired;
    });
    if (link->own.empty()) return Dial(link, target);
    if (link->own.size() > wanted) {
      Retire(FindEnd(link->own.front()));
      continue;
    }
    End* end = FindEnd(
        std::ranges::min(link->own, {}, [this](PipeId id) { return FindEnd(id)->transfers; }));
    // The route has changed, or the pipe is old or was opened with a certificate that has been
    // replaced.
    if (end->dialed != target || end->pipe->is_outdated()) {
      Retire(end);
      continue;
    }
    if (end->transfers > 0 && link->own.size() < wanted && may_add) return Dial(link, target);
    end->last_use = ++uses_;
    return end;
  }
}

StreamLinks::End* StreamLinks::Dial(Link* link, const std::string& target) {
  MakeRoomToDial();
  End* end = AddEnd(link->peer.node, options_.dial(link->peer.node, target));
  end->dialed = target;
  end->last_use = ++uses_;
  ++dialed_;
  // With no other own pipe, the link is not known to work until MarkCarried says so again.
  if (link->own.empty()) link->has_carried = false;
  link->own.push_back(end->id);
  return end;
}

// The pipe for an answer: that of the request, or else the newest that has brought any request
// (newest_request_pipe), or else an own one. `is_last`: no other answer follows, so the request is
// forgotten.
StreamLinks::End* StreamLinks::EndForAnswer(Link* link, RequestId request_id, bool is_last) {
  // requests_ has the pipe of each open request of a peer.
  const auto asked = requests_.find(std::pair(link->peer.node, request_id));
  if (asked != requests_.end()) {
    End* end = FindEnd(asked->second.pipe);
    if (is_last) requests_.erase(asked);
    if (end != nullptr && !end->is_retired) return end;
  }
  End* end = FindEnd(link->newest_request_pipe);
  return end != nullptr && !end->is_closing ? end : EndForPull(link);
}

// At the limit, retires the idle pipe that was used longest ago. If all are busy the limit is
// exceeded, but that of the open pulls still bounds their number.
void StreamLinks::MakeRoomToDial() {
  if (dialed_ < options_.dialed_max) return;
  End* oldest = nullptr;
  for (auto& [id, end] : ends_) {
    if (!end.dialed.has_value() || end.is_retired || end.transfers > 0) continue;
    if (oldest == nullptr || end.last_use < oldest->last_use) oldest = &end;
  }
  if (oldest != nullptr) Retire(oldest);
}

void StreamLinks::Retire(End* end) {
  end->is_retired = true;
  CloseIfDone(end);
}

void StreamLinks::CloseIfDone(End* end) {
  if (!end->is_retired || end->transfers > 0 || end->is_closing) return;
  end->is_closing = true;
  end->pipe->Close(absl::OkStatus());
}

// Destroys the pipe, and ends its transfers as failed. Returns whether it had pulls.
bool StreamLinks::Drop(PipeId id) {
  const auto dropped = ends_.extract(id);
  if (dropped.mapped().dialed.has_value()) --dialed_;
  absl::erase_if(requests_, [id](const auto& request) { return request.second.pipe == id; });
  if (dropped.mapped().transfers == 0) return false;
  std::vector<RequestId> pulls;
  for (const auto& [request_id, pull] : pulls_) {
    if (pull.pipe == id) pulls.push_back(request_id);
  }
  std::ranges::sort(pulls);
  for (const RequestId request_id : pulls) EndPull(request_id, PullEnd::kFailed);
  std::vector<uint64_t> sends;
  for (const auto& [push_id, send] : sends_) {
    if (send.pipe == id) sends.push_back(push_id);
  }
  for (const uint64_t push_id : sends) EndSend(push_id, /*sent=*/false);
  ForgetIfDrained(dropped.mapped().peer);
  return !pulls.empty();
}

// A pipe has ended. The link counts as broken only if that has cost pulls. Otherwise the next pull
// just dials another.
void StreamLinks::OnEnded(PipeId id, const std::string& reason) {
  const NodeId peer = FindEnd(id)->peer;
  const bool had_pulls = Drop(id);
  Link* link = UsableLink(peer);
  if (link == nullptr || !had_pulls) return;
  link->has_carried = false;
  link->count.GiveUp();  // back to one pipe
  ReportPath(*link, absl::StrCat("the stream broke: ", reason));
  sink_.OnLinkDown(peer, reason);
}

// Takes the frames that have arrived on a pipe. Handle then acts on them.
StreamLinks::Arrival StreamLinks::Fetch(PipeId id) {
  Arrival arrival{.pipe = id, .frames = {}, .end = std::nullopt};
  const End* end = FindEnd(id);
  if (end == nullptr) return arrival;
  while (std::optional<PipeFrame> frame = end->pipe->Read()) {
    arrival.frames.push_back(*std::move(frame));
    if (arrival.frames.size() < kFramesPerFetch) continue;
    observer_.Wake(id);  // to come back for the rest
    break;
  }
  arrival.end = end->pipe->end();
  return arrival;
}

void StreamLinks::Handle(Arrival arrival) {
  End* end = FindEnd(arrival.pipe);
  if (end == nullptr) return;
  // A pipe may outlive a certificate. Its open transfers may end, but it gets no new ones.
  if (!arrival.frames.empty() && !end->is_retired && !end->pipe->is_trusted()) Retire(end);
  for (const PipeFrame& frame : arrival.frames) OnFrame(end, frame);  // in stream_links_frames.cc
  // is_overrun: too much is queued in the pipe.
  if (end->is_overrun) return OnEnded(arrival.pipe, "the other daemon does not read");
  if (arrival.end.has_value()) return OnEnded(arrival.pipe, *arrival.end);
  ContinuePushes(end);  // the pipe may have woken because it has room again
}

// Sends the queued frames, except on pipes that have only confirmations (replying_).
void StreamLinks::Flush() {
  for (const PipeId id : std::exchange(written_, {})) {
    if (const End* end = FindEnd(id)) end->pipe->Flush();
  }
}

// Also sends the confirmations of arrived data, which Flush holds back for the next request.
void StreamLinks::FlushReplies() {
  written_.merge(std::exchange(replying_, {}));
  Flush();
}

// How long gRPC may pause between reads of its sockets, given the bytes that are due and their
// rate. Longer pauses save processor time.
absl::Duration StreamLinks::poll_pause() const {
  return PollPauseFor(expected_bytes_, expected_.rate());
}

// Called every few seconds. Drops the pipes that have been closing since the last sweep, and
// retires the outdated ones.
void StreamLinks::Sweep() {
  std::vector<PipeId> stuck;
  for (auto& [id, end] : ends_) {
    if (end.is_closing) {
      if (end.was_swept_closing) stuck.push_back(id);
      end.was_swept_closing = true;
    }
    if (end.dialed.has_value() && end.pipe->is_outdated()) Retire(&end);
  }
  for (const PipeId id : stuck) Drop(id);
}

}  // namespace weightmesh
