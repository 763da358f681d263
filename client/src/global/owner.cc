// When an exchange closes, and who gets its step.
#include "client/src/global/owner.h"

#include <utility>

namespace weightmesh::client::global {
namespace {

// After most updates have come, the rest get the longest of these times.
constexpr double kGraceSeconds = 0.1;
constexpr double kGraceSteps = 2;
constexpr double kGraceLatencies = 0.6;  // below 1, because the wait adds to the latency
// Weights that were set wait for so many exchanges, until all replicas have come to that step.
constexpr size_t kSetDelayMax = 16;

}  // namespace

bool Owner::Hold(PeerId from, const Message& update) {
  Peer* const peer = context_.roster.Find(from);
  if (peer == nullptr) return false;
  peer->step = update.step + 2 * update.steps;
  peer->is_absent = false;
  const Version& version = context_.model.VersionOf(update.segment);
  if (update.version <= version && !context_.model.Lacks(update)) return false;
  Gather& gather = gathers_[update.segment];
  gather.held[from] = {update, context_.now};
  if (update.version.id == version.id) gather.follows[from] = true;
  candidates_.insert(update.segment);
  return true;
}

bool Owner::Holds(const Message& like) const {
  const auto found = gathers_.find(like.segment);
  return found != gathers_.end() && std::ranges::any_of(found->second.held, [&](const auto& each) {
           return each.second.update.tags == like.tags &&
                  each.second.update.meeting == like.meeting;
         });
}

void Owner::Moved(uint32_t segment) {
  const auto found = gathers_.find(segment);
  if (found == gathers_.end()) return;
  std::erase_if(found->second.held, [&](const auto& each) {
    const Message& update = each.second.update;
    return update.version <= context_.model.VersionOf(segment) && !context_.model.Lacks(update);
  });
  if (!found->second.held.empty()) candidates_.insert(segment);
}

// The earlier owner's last step may be on its way. Another one beside it would cost copies.
void Owner::Reassigned(uint32_t segment, PeerId before) {
  if (!context_.roster.Owns(segment) && !gathers_.contains(segment)) return;
  Gather& gather = gathers_[segment];
  gather.state = {};
  gather.follows.clear();
  if (context_.roster.Find(before) != nullptr) gather.opens_at = context_.now + context_.latency;
  candidates_.insert(segment);
}

void Owner::Forget(PeerId peer) {
  for (auto& [segment, gather] : gathers_) {
    gather.held.erase(peer);
    gather.follows.erase(peer);
  }
}

void Owner::Served(PeerId peer, uint32_t segment) {
  if (context_.roster.Owns(segment)) gathers_[segment].follows[peer] = true;
}

void Owner::Tick() {
  for (const auto& [segment, gather] : gathers_) {
    if (!gather.held.empty()) candidates_.insert(segment);
  }
}

std::optional<uint32_t> Owner::TakeCandidate() {
  if (candidates_.empty()) return std::nullopt;
  return candidates_.extract(candidates_.begin()).value();
}

bool Owner::HasWaitedEnough(const Gather& gather) {
  std::vector<double> arrivals;
  std::vector<Peer*> missing;
  double last = 0;
  for (auto& [id, peer] : context_.roster.peers()) {
    const auto held = gather.held.find(id);
    if (held != gather.held.end()) last = std::max(last, held->second.since);
    if (!context_.roster.IsAwaited(peer)) continue;
    held != gather.held.end() ? arrivals.push_back(held->second.since) : missing.push_back(&peer);
  }
  if (missing.empty()) return true;
  const Tempo& tempo = context_.tempo;
  double end = last + context_.Patience() + 2 * tempo.local_steps * tempo.step_seconds;
  if (arrivals.size() > missing.size()) {
    std::ranges::sort(arrivals);
    end = arrivals[(arrivals.size() + missing.size()) / 2] +
          std::max({kGraceSeconds, kGraceSteps * tempo.step_seconds,
                    kGraceLatencies * context_.latency});
  }
  if (context_.now < end) return false;
  for (Peer* peer : missing) peer->is_absent = true;
  Tick();  // other exchanges may wait for the same replicas
  return true;
}

// If a script sets weights on all replicas, these updates must meet in one exchange. Otherwise each
// would look wild, and the first ones would move the replicas that have the new weights already.
std::vector<PeerId> Owner::ChooseTraining(const Gather& gather) {
  std::vector<PeerId> chosen;
  uint64_t unset_step = UINT64_MAX;
  uint64_t set_step = UINT64_MAX;
  for (const auto& [id, held] : gather.held) {
    const Message& update = held.update;
    if (update.meeting != 0 || !context_.model.Lacks(update)) continue;
    chosen.push_back(id);
    const bool is_set = update.Is(Message::kIsSet);
    const bool is_old =
        is_set && context_.model.StepsSince(update.segment, update.version.id) >= kSetDelayMax;
    uint64_t& step = is_set ? set_step : unset_step;
    step = std::min(step, is_old ? 0 : update.step);
  }
  if (chosen.empty() || !HasWaitedEnough(gather)) return {};
  if (unset_step < set_step) {
    std::erase_if(chosen, [&](PeerId id) { return gather.held.at(id).update.Is(Message::kIsSet); });
  }
  return chosen;
}

std::vector<PeerId> Owner::ChooseMeeting(const Gather& gather) const {
  std::map<uint64_t, std::vector<PeerId>> meetings;
  for (const auto& [id, held] : gather.held) {
    if (held.update.meeting == 0 || !context_.model.Lacks(held.update)) continue;
    std::vector<PeerId>& members = meetings[held.update.meeting];
    members.push_back(id);
    if (members.size() >= held.update.detail) return members;
  }
  return {};
}

std::optional<Reduction> Owner::Close(uint32_t segment) {
  Gather& gather = gathers_[segment];
  GlobalModel& model = context_.model;
  if (!context_.roster.Owns(segment) || gather.is_reducing || context_.now < gather.opens_at)
    return std::nullopt;
  std::vector<PeerId> chosen = ChooseMeeting(gather);
  if (chosen.empty()) chosen = ChooseTraining(gather);
  if (chosen.empty()) return std::nullopt;

  Reduction reduction;
  reduction.segment = &model.layout().segments[segment];
  Message& step = reduction.step = {
      .kind = Message::Kind::kStep, .segment = segment, .version = model.VersionOf(segment)};
  for (const PeerId id : chosen) {
    const Message& update = reduction.updates.emplace_back(gather.held.at(id).update);
    step.tags.push_back(update.tags.front());
    step.step = std::max(step.step, update.step);
    step.steps += update.steps;
    step.meeting = update.meeting;
  }
  if (step.meeting == 0) step.step = std::max(step.step, step.version.step + 1);
  reduction.replicas = std::ranges::count_if(context_.roster.peers(), [&](const auto& each) {
    const Peer& peer = each.second;
    return gather.held.contains(each.first) ||
           (peer.trains() && peer.step + context_.StepsOfPause() >= step.step);
  });
  reduction.momentum_steps = context_.tempo.momentum_steps;
  reduction.given = context_.tempo.given;
  reduction.global.assign(model.ValuesOf(segment).begin(), model.ValuesOf(segment).end());
  for (const Piece& piece : reduction.segment->pieces)
    reduction.peaks.push_back(model.notes()[piece.number]);
  reduction.state = std::move(gather.state);
  gather.is_reducing = true;
  return reduction;
}

bool Owner::Finish(Reduction* reduction) {
  const Message& step = reduction->step;
  Gather& gather = gathers_[step.segment];
  gather.is_reducing = false;
  candidates_.insert(step.segment);
  if (step.version != context_.model.VersionOf(step.segment) || !context_.roster.Owns(step.segment))
    return false;
  gather.state = std::move(reduction->state);
  SendStep(step, &gather);
  return true;
}

// A link that cannot carry all steps gets none until its replica asks.
void Owner::SendStep(const Message& step, Gather* gather) {
  std::optional<Version> version;
  for (const PeerId id : context_.roster.Others()) {
    const Peer& peer = *context_.roster.Find(id);
    bool& follows = gather->follows.try_emplace(id, peer.member.is_joining == 0).first->second;
    if (follows && context_.outbox.Unsent(id, step.segment) < (peer.is_slow ? 2 : 3)) {
      context_.outbox.Post(id, step);
    } else if ((std::exchange(follows, false) && !peer.is_slow) || gather->held.contains(id)) {
      if (!version.has_value()) version = After(step);
      context_.outbox.Post(
          id, {.kind = Message::Kind::kTell, .segment = step.segment, .version = *version});
    }
  }
}

}  // namespace weightmesh::client::global
