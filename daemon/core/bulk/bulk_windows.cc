// Routes events to the windows through which the ranks of `weightmesh run --ddp` move the data of
// large collectives, and paces their chunks with the congestion control of datagrams.
#include "daemon/core/bulk/bulk_windows.h"

#include <algorithm>
#include <ranges>
#include <utility>

namespace weightmesh {

void BulkWindows::On(const BulkRequested& event) {
  windows_.try_emplace(event.attach, event, context_);
}

void BulkWindows::On(const BulkNoted& event) {
  const auto found = windows_.find(event.attach);
  if (found == windows_.end()) return;
  for (const bulk::Note& note : event.notes) found->second.On(note);
  Advance();
}

bool BulkWindows::On(const TrainerGone& event) {
  const auto found = windows_.find(event.attach);
  if (found == windows_.end()) return false;
  found->second.Fail("the rank has closed its window");
  Advance();
  return true;
}

void BulkWindows::On(const PullRequested& event) {
  const ReplicaId source = event.request.source;
  const auto found = windows_.find(AttachId{source.low});
  if (source.high != context_->self().session || found == windows_.end() ||
      !found->second.is_open()) {
    return context_->Emit(AnswerPull{AnswerTo(event.request, wire::Verdict::kDead)});
  }
  found->second.On(event);
  SendReady();
}

bool BulkWindows::On(const PullAnswered& event) {
  return std::ranges::any_of(windows_, [&](auto& entry) { return entry.second.On(event); });
}

bool BulkWindows::On(const PullEnded& event) {
  return std::ranges::any_of(windows_, [&](auto& entry) { return entry.second.On(event); });
}

bool BulkWindows::On(const SendEnded& event) {
  for (BulkWindow& window : std::views::values(windows_)) {
    const auto found = window.sends().find(event.send_id);
    if (found == window.sends().end()) continue;
    const auto& [note, request, began] = found->second;
    if (event.sent) lanes_.Confirmed(ReaderAt(request.peer), note.bytes, began, context_->now());
    window.On(event);
    SendReady();
    return true;
  }
  return false;
}

Lanes::Reader* BulkWindows::ReaderAt(NodeId node) {
  Lanes::Reader& reader = readers_[node];
  reader.locality = node == context_->self().node_id ? Lanes::kThisMachine : Lanes::kThisSite;
  reader.round_trip = context_->LeastRoundTrip(node);
  return &reader;
}

// The windows take turns, one chunk at a time, so that one rank cannot keep the link to itself.
void BulkWindows::SendReady() {
  const auto has_ready = [](const auto& entry) { return !entry.second.ready().empty(); };
  if (std::ranges::none_of(windows_, has_ready)) return;
  lanes_.BeginTurn(context_->now());
  for (const BulkWindow& window : std::views::values(windows_)) {
    for (const auto& [note, request, began] : std::views::values(window.sends()))
      lanes_.Count(ReaderAt(request.peer), note.bytes, began);
  }
  for (bool has_sent = true; std::exchange(has_sent, false);) {
    auto next = windows_.upper_bound(last_served_);
    for (size_t left = windows_.size(); left > 0 && !has_sent; --left, ++next) {
      if (next == windows_.end()) next = windows_.begin();
      if (!has_ready(*next)) continue;
      const BulkWindow::Send& send = next->second.ready().front();
      has_sent = lanes_.Admit(ReaderAt(send.request.peer), send.note.bytes);
      if (!has_sent) continue;
      last_served_ = next->first;
      next->second.SendNext();
    }
  }
}

void BulkWindows::Advance() {
  for (BulkWindow& window : std::views::values(windows_)) window.Fetch();
  SendReady();
  std::erase_if(windows_, [this](const auto& entry) {
    const bool is_free = !entry.second.is_open() && entry.second.is_idle();
    if (is_free) context_->Emit(FreeArena{entry.first});
    return is_free;
  });
  if (windows_.empty()) readers_.clear();
}

void BulkWindows::Tick() {
  for (BulkWindow& window : std::views::values(windows_)) window.Tick();
  Advance();
}

absl::Duration BulkWindows::longest_delay() const {
  const auto is_idle = [](const auto& entry) { return entry.second.is_idle(); };
  return std::ranges::all_of(windows_, is_idle) ? absl::ZeroDuration() : lanes_.longest_delay();
}

}  // namespace weightmesh
