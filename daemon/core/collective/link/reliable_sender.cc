// Sends the messages of `weightmesh run --ddp` collectives to the job's other machines (its
// *members*), and repeats those that fail. Each message is one remote *call*. It carries the
// sender's whole status, and any *notes*, such as the pieces of an all-gather.
//
// Each receiver has a *channel* with a queue of notes. The channels are served in round-robin
// order. Large notes share one send window, so that they cannot starve the daemons' other calls on
// a slow link. A failed call's notes go back to the front of their queue.
//
// Post queues a note, and Announce marks the status as due. Nothing leaves until the owner calls
// Flush, which it does after every event. Ended later reports the outcome of each call.
//
// channels_ is keyed by Address: the receiver's daemon, and the member's id there. A channel's
// `status` says when the status must go out: kNo, kSoon (once no call is in flight) or kNow. calls_
// has the calls in flight, by number. window_ limits the bytes of their large notes. It shrinks
// when calls take long, and grows when they are quick.
#include "daemon/core/collective/link/reliable_sender.h"

#include <algorithm>

#include "proto/invariant.h"

namespace weightmesh::collective {
namespace {

// Calls in flight to one member. Several hide the round trip, and the limit bounds what piles up
// for a member that hangs.
constexpr uint32_t kChannelCallsMax = 8;
// A message holds about this much at most, to stay well below gRPC's limit on its size.
constexpr uint64_t kMessageBytesMax = 1 << 20;
// A smaller note does not wait for the window, so small collectives stay fast on a full link.
constexpr uint64_t kBulkBytesMin = 1 << 10;
// The statistics count this much for the status and the small notes of a message.
constexpr uint64_t kEnvelopeBytes = 256;
// The least timeout of a call. With less, a full link would cause needless repetitions.
constexpr absl::Duration kMessageTimeoutMin = absl::Seconds(5);
// The pause after a failed call, which keeps a refusing peer from causing a busy loop.
constexpr absl::Duration kRetryPause = absl::Milliseconds(200);
// One call counts at most this much in the average delay, so that an outage cannot inflate it.
constexpr absl::Duration kCountedDelayMax = absl::Seconds(1);

// The bytes that a note counts against the window: its size if it is large, and otherwise 0.
uint64_t BulkBytes(const Note& note) {
  const auto* piece = std::get_if<Piece>(&note);
  return piece != nullptr && piece->bytes->size() >= kBulkBytesMin ? piece->bytes->size() : 0;
}

// Such a channel leads to a whole daemon whose members are not known yet, and to no single member.
bool IsGreeting(const Address& address) { return address.second == 0; }

}  // namespace

// A note for a member without a channel is dropped, because that member is absent.
void ReliableSender::Post(const Address& address, Note note) {
  const auto channel = channels_.find(address);
  if (channel != channels_.end()) channel->second.notes.push_back(std::move(note));
}

void ReliableSender::Announce(bool is_urgent) {
  for (auto& [address, channel] : channels_) {
    if (IsGreeting(address)) continue;
    channel.status = std::max(channel.status, is_urgent ? Due::kNow : Due::kSoon);
  }
}

void ReliableSender::Knock(const Address& address) {
  const auto channel = channels_.find(address);
  if (channel != channels_.end())
    channel->second.status = std::max(channel->second.status, Due::kSoon);
}

bool ReliableSender::IsDaemonGone(const Address& address) const {
  const auto channel = channels_.find(address);
  return channel != channels_.end() && channel->second.is_daemon_gone;
}

// The large notes in flight. A message that is stuck at its receiver no longer counts, or it would
// block all other channels.
uint64_t ReliableSender::BytesUnderWay() const {
  uint64_t bytes = 0;
  for (const auto& [number, call] : calls_) {
    if (context_->now() < call.sent_at + kMessageTimeoutMin) bytes += call.bytes;
  }
  return bytes;
}

// Goes round the channels, one message at a time, until a whole pass has sent nothing.
void ReliableSender::Flush(const MemberStatus& status) {
  bytes_under_way_ = BytesUnderWay();
  // last_served_ is the last channel that got room in the window, so the next one goes first.
  auto channel = channels_.upper_bound(last_served_);
  for (size_t idle = 0; idle < channels_.size(); ++channel) {
    if (channel == channels_.end()) channel = channels_.begin();
    const bool has_sent = Send(channel->first, channel->second, status);
    idle = has_sent ? 0 : idle + 1;
  }
}

// Sends one message with the status and as many queued notes as fit. Returns false if nothing is
// due, or the channel must wait.
bool ReliableSender::Send(const Address& address, Channel& channel, const MemberStatus& status) {
  const absl::Time now = context_->now();
  if (channel.calls >= kChannelCallsMax || now < channel.paused_until) return false;
  // A status that is not urgent waits until the channel has no call in flight.
  const bool is_status_due =
      channel.status == Due::kNow || (channel.status == Due::kSoon && channel.calls == 0);
  if (channel.notes.empty() && !is_status_due) return false;
  const auto& [node, to] = address;
  const bool is_local = node == context_->self().node_id;
  const Peer* const peer = context_->mesh().Find(node);
  if (peer == nullptr && !is_local) return false;  // its daemon is unknown

  // One message takes about a quarter of the window at most, so that several can be in flight.
  const bool is_full = bytes_under_way_ >= window_.bytes();
  const uint64_t room = is_full ? 0 : std::min(window_.bytes() / 4, kMessageBytesMax);
  if (is_full) full_at_ = now;
  std::vector<Note> notes;
  uint64_t bytes = 0;
  for (; !channel.notes.empty(); channel.notes.pop_front()) {
    // A message to a member on this daemon uses no link, and so no room in the window.
    const uint64_t more = is_local ? 0 : BulkBytes(channel.notes.front());
    if (more != 0 && bytes >= room) break;
    bytes += more;
    notes.push_back(std::move(channel.notes.front()));
  }
  if (notes.empty() && !is_status_due) return false;

  const auto message = std::make_shared<const MemberMessage>(
      MemberMessage{context_->self(), node, to, status, std::move(notes)});
  ++last_number_;
  calls_[last_number_] = {
      .message = message, .channel = channel.number, .bytes = bytes, .sent_at = now};
  ++channel.calls;
  channel.status = Due::kNo;
  bytes_under_way_ += bytes;
  if (bytes != 0) last_served_ = address;
  // The owner delivers the messages in local_ itself.
  if (is_local) {
    local_->push_back({attach_, last_number_, message});
  } else {
    context_->Emit(SendMemberMessage{attach_, last_number_, message, peer->info.control_address,
                                     std::max(kMessageTimeoutMin, context_->CallTimeout(node))});
  }
  return true;
}

void ReliableSender::Ended(const MemberMessageEnded& outcome) {
  const bool has_arrived = outcome.has_arrived;
  const auto ended = calls_.extract(outcome.call);
  if (ended.empty()) return;
  const auto& [message, channel_number, bytes, sent_at] = ended.mapped();
  const NodeId node = message->meant_for;
  const absl::Duration delay = context_->now() - sent_at;
  if (bytes != 0) {
    // The window may grow only if it was the limit while this call was in flight.
    const bool was_window_full = has_arrived && full_at_ >= sent_at;
    window_.Confirmed(bytes, delay, context_->LeastRoundTrip(node), was_window_full);
  }
  const auto found = channels_.find({node, message->to});
  // The channel may have been closed or reopened since, which has discarded its notes.
  if (found == channels_.end() || found->second.number != channel_number) return;
  Channel& channel = found->second;
  WEIGHTMESH_INVARIANT(channel.calls >= 1 && channel.calls <= kChannelCallsMax);
  --channel.calls;
  channel.is_daemon_gone = outcome.is_daemon_gone;
  if (has_arrived) {
    channel.confirmed_bytes += bytes + kEnvelopeBytes;
    // delay_ is the moving average of a remote call's duration. The new call has a weight of 1/8.
    if (node != context_->self().node_id)
      delay_ += (std::min(delay, kCountedDelayMax) - delay_) / 8;
    return;
  }
  channel.notes.insert(channel.notes.begin(), message->notes.begin(), message->notes.end());
  channel.status = Due::kNow;
  channel.paused_until = context_->now() + kRetryPause;
}

// For the progress report: how much each daemon has confirmed, and whether more is in flight.
std::map<NodeId, Sends> ReliableSender::SendsByNode() const {
  std::map<NodeId, Sends> all;
  for (const auto& [address, channel] : channels_) {
    Sends& sends = all[address.first];
    sends.confirmed_bytes += channel.confirmed_bytes;
    sends.is_busy |= channel.calls != 0;
  }
  return all;
}

// Whether all known members have received everything.
bool ReliableSender::IsDone() const {
  return std::ranges::all_of(channels_, [](const auto& entry) {
    const auto& [address, channel] = entry;
    return IsGreeting(address) ||
           (channel.calls == 0 && channel.status == Due::kNo && channel.notes.empty());
  });
}

}  // namespace weightmesh::collective
