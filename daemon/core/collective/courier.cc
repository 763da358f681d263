// The lines take turns, and share one send window.
#include "daemon/core/collective/courier.h"

#include <algorithm>

namespace weightmesh::collective {
namespace {

constexpr uint32_t kLineCallsMax = 8;
constexpr uint64_t kLetterBytesMax = 1 << 20;
// A smaller note does not wait for the window.
constexpr uint64_t kBulkBytesMin = 1 << 10;
// The statistics count this much for the status and the small notes of a letter.
constexpr uint64_t kEnvelopeBytes = 256;
constexpr absl::Duration kLetterTimeoutMin = absl::Seconds(5);
constexpr absl::Duration kRetryPause = absl::Milliseconds(200);
constexpr absl::Duration kCountedDelayMax = absl::Seconds(1);

uint64_t BulkBytes(const Note& note) {
  const auto* piece = std::get_if<Piece>(&note);
  return piece != nullptr && piece->bytes->size() >= kBulkBytesMin ? piece->bytes->size() : 0;
}

}  // namespace

void Courier::Post(const Address& address, Note note) {
  const auto line = lines_.find(address);
  if (line != lines_.end()) line->second.notes.push_back(std::move(note));
}

void Courier::Announce(bool is_urgent) {
  for (auto& [address, line] : lines_) {
    if (address.second != 0)
      line.status = std::max(line.status, is_urgent ? Due::kNow : Due::kSoon);
  }
}

// A letter that is held up at its other end leaves the window.
uint64_t Courier::BytesUnderWay() const {
  uint64_t bytes = 0;
  for (const auto& [number, call] : calls_) {
    if (context_->now() < call.sent_at + kLetterTimeoutMin) bytes += call.bytes;
  }
  return bytes;
}

void Courier::Flush(const SeatStatus& status) {
  bytes_under_way_ = BytesUnderWay();
  auto line = lines_.upper_bound(last_served_);
  for (size_t idle = 0; idle < lines_.size(); ++line) {
    if (line == lines_.end()) line = lines_.begin();
    idle = Send(line->first, line->second, status) ? 0 : idle + 1;
  }
}

bool Courier::Send(const Address& address, Line& line, const SeatStatus& status) {
  const absl::Time now = context_->now();
  if (line.calls >= kLineCallsMax || now < line.paused_until) return false;
  const bool is_status_due = line.status >= (line.calls == 0 ? Due::kSoon : Due::kNow);
  if (line.notes.empty() && !is_status_due) return false;
  const auto& [node, to] = address;
  const bool is_local = node == context_->self().node_id;
  const Peer* const peer = context_->mesh().Find(node);
  if (peer == nullptr && !is_local) return false;

  const bool is_full = bytes_under_way_ >= window_.bytes();
  const uint64_t room = is_full ? 0 : std::min(window_.bytes() / 4, kLetterBytesMax);
  if (is_full) full_at_ = now;
  std::vector<Note> notes;
  uint64_t bytes = 0;
  for (; !line.notes.empty(); line.notes.pop_front()) {
    const uint64_t more = is_local ? 0 : BulkBytes(line.notes.front());
    if (more != 0 && bytes >= room) break;
    bytes += more;
    notes.push_back(std::move(line.notes.front()));
  }
  if (notes.empty() && !is_status_due) return false;

  const auto letter =
      std::make_shared<const Letter>(Letter{context_->self(), node, to, status, std::move(notes)});
  calls_[++last_number_] = {letter, line.number, bytes, now};
  ++line.calls;
  line.status = Due::kNo;
  bytes_under_way_ += bytes;
  if (bytes != 0) last_served_ = address;
  if (is_local) {
    local_->push_back({attach_, last_number_, letter});
  } else {
    context_->Emit(SendLetter{attach_, last_number_, letter, peer->info.control_address,
                              std::max(kLetterTimeoutMin, context_->CallTimeout(node))});
  }
  return true;
}

void Courier::Ended(uint64_t call, bool has_arrived) {
  const auto ended = calls_.extract(call);
  if (ended.empty()) return;
  const auto& [letter, number, bytes, sent_at] = ended.mapped();
  const NodeId node = letter->meant_for;
  const absl::Duration delay = context_->now() - sent_at;
  if (bytes != 0) {
    window_.Confirmed(bytes, delay, context_->LeastRoundTrip(node),
                      has_arrived && full_at_ >= sent_at);
  }
  const auto found = lines_.find({node, letter->to});
  if (found == lines_.end() || found->second.number != number) return;
  Line& line = found->second;
  --line.calls;
  if (has_arrived) {
    line.confirmed_bytes += bytes + kEnvelopeBytes;
    if (node != context_->self().node_id)
      delay_ += (std::min(delay, kCountedDelayMax) - delay_) / 8;
    return;
  }
  line.notes.insert(line.notes.begin(), letter->notes.begin(), letter->notes.end());
  line.status = Due::kNow;
  line.paused_until = context_->now() + kRetryPause;
}

std::map<NodeId, Sends> Courier::SendsByNode() const {
  std::map<NodeId, Sends> all;
  for (const auto& [address, line] : lines_) {
    Sends& sends = all[address.first];
    sends.confirmed_bytes += line.confirmed_bytes;
    sends.is_busy |= line.calls != 0;
  }
  return all;
}

bool Courier::IsDone() const {
  return std::ranges::all_of(lines_, [](const auto& entry) {
    const auto& [address, line] = entry;
    return address.second == 0 ||
           (line.calls == 0 && line.status == Due::kNo && line.notes.empty());
  });
}

}  // namespace weightmesh::collective
