// Sends updates, and measures how they fare.
#include "client/src/global/own_updates.h"

namespace weightmesh::client::global {
namespace {

constexpr double kLatencyRate = 0.1;
constexpr double kProbePauseMax = 30;

}  // namespace

void OwnUpdates::Submit(Message update) {
  const uint32_t segment = update.segment;
  update.kind = Message::Kind::kUpdate;
  update.tags = {static_cast<Tag>(Affinity(seed_, ++submitted_))};
  open_[segment] = {std::move(update), context_.now};
  Send(segment);
}

const Message* OwnUpdates::Find(uint32_t segment) const {
  const auto found = open_.find(segment);
  return found == open_.end() ? nullptr : &found->second.update;
}

void OwnUpdates::Send(uint32_t segment) {
  const auto found = open_.find(segment);
  const PeerId to = context_.roster.targets()[segment];
  if (found == open_.end() || to == 0) return;
  Message& update = found->second.update;
  update.version = context_.model.VersionOf(segment);
  found->second.overdue_at = context_.now + context_.Patience();
  to == context_.roster.self() ? (void)owner_.Hold(to, update) : context_.outbox.Post(to, update);
}

void OwnUpdates::Close(uint32_t segment) {
  const auto closed = open_.extract(segment);
  if (closed.empty()) return;
  Change& change = context_.model.changes()[segment];
  if (closed.mapped().is_in_weights) change.own = closed.mapped().update.code;
}

void OwnUpdates::Follow(const Message& step) {
  const auto found = open_.find(step.segment);
  if (found == open_.end()) return;
  Open& open = found->second;
  const bool is_in = step.Has(open.update.tags.front());
  // Only a step of most replicas shows that this one is slower than they are.
  const bool is_of_most = 2 * step.tags.size() > context_.roster.peers().size();
  const bool is_usual = open.update.meeting == 0 && open.update.flags == 0;
  if (is_usual && !open.is_late && (is_in || is_of_most) && !context_.roster.Owns(step.segment)) {
    open.is_late = !is_in;
    judged_ = std::min(judged_ + 1, std::clamp(context_.model.layout().count(), 16U, 256U));
    lateness_ += ((is_in ? 0 : 1) - lateness_) / judged_;
  }
  if (!is_in) return;
  ++context_.counts.updates;
  context_.counts.late_updates += open.is_late ? 1 : 0;
  // A pause of the whole run says little of the next exchange.
  const double latency = std::min(context_.now - open.since, 0.1 + 3 * context_.latency);
  if (is_usual) context_.latency += kLatencyRate * (latency - context_.latency);
  Close(step.segment);
}

void OwnUpdates::Detach() {
  for (auto& [segment, open] : open_) open.is_in_weights = false;
}

void OwnUpdates::LeaveMeeting() {
  for (auto& [segment, open] : open_) {
    if (std::exchange(open.update.meeting, 0) != 0) Send(segment);
  }
}

std::vector<uint32_t> OwnUpdates::TakeOverdue() {
  std::vector<uint32_t> overdue;
  for (auto& [segment, open] : open_) {
    if (context_.now < open.overdue_at) continue;
    open.overdue_at = context_.now + context_.Patience() +
                      std::min((context_.now - open.since) / 4, kProbePauseMax);
    overdue.push_back(segment);
  }
  return overdue;
}

}  // namespace weightmesh::client::global
