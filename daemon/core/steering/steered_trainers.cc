// Passes operators' orders to checkpoint or stop to this daemon's trainers, and records their
// answers (steered_trainers.h). Each order becomes a request with a rising ticket number in the
// trainer's control page, and the trainer's report names the ticket that it has served.
#include "daemon/core/steering/steered_trainers.h"

#include <algorithm>
#include <set>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh {

SteeredTrainers::Trainer& SteeredTrainers::Adopt(const LocalReplica& replica) {
  const auto [entry, is_new] = trainers_.try_emplace(replica.replica());
  Trainer& trainer = entry->second;
  if (is_new || (trainer.attach != replica.attach() && !replica.returns())) {
    trainer = Trainer{.attached_at = replica.waits_since()};
  }
  trainer.attach = replica.attach();
  return trainer;
}

void SteeredTrainers::Follow(absl::FunctionRef<bool(const Run&)> is_stopping) {
  for (const auto& [attach, replica] : replicas_) {
    const Run& run = replica->run();
    if (replica->gone() || run.config().is_transfer) continue;
    if (!IsLive(replica->state()) || !replicas_.IsNewestLife(*replica)) continue;
    Trainer& trainer = Adopt(*replica);
    if (!replica->started()) continue;
    std::erase_if(trainer.tickets,
                  [this](const auto& entry) { return !orders_.all().contains(entry.first); });
    for (const auto& [id, entry] : orders_.all()) {
      const bool stops = entry.order.kind == OrderKind::kStop;
      if (entry.order.run_id != WithoutShard(run.run_id()) || trainer.tickets.contains(id))
        continue;
      const bool came_later = trainer.attached_at > entry.given_at;
      if (came_later && !(stops && is_stopping(run))) continue;
      // A stop from before the run has resumed must not override the present one.
      const bool waits =
          came_later ? orders_.NewestStopWaits(entry.order.run_id) : entry.order.at_next_save;
      if (!trainer.request.stops) trainer.request = {++last_ticket_, stops, stops && waits};
      if (stops && !waits) trainer.request.at_next_save = false;
      trainer.tickets[id] = trainer.request.ticket;
    }
    ProlongWaitingStop(trainer);
    replica->Ask(trainer.request);
  }
  std::erase_if(trainers_, [this](const auto& entry) {
    return replicas_.Find(entry.second.attach) == nullptr;
  });
}

void SteeredTrainers::ProlongWaitingStop(const Trainer& trainer) {
  if (!trainer.stops() || !trainer.request.at_next_save) return;
  for (const auto& [id, ticket] : trainer.tickets) {
    if (ticket > trainer.answered && orders_.all().at(id).order.at_next_save) {
      orders_.Prolong(context_->now(), id);
    }
  }
}

void SteeredTrainers::Take(AttachId attach, const steering::Report& report) {
  LocalReplica* replica = replicas_.FindStarted(attach);
  if (replica == nullptr || !replicas_.IsNewestLife(*replica)) return;
  Trainer& trainer = Adopt(*replica);
  const bool is_news = report.is_steerable != trainer.status.is_steerable;
  trainer.status = {.is_steerable = report.is_steerable,
                    .run_steps = report.run_steps,
                    .local_steps = report.local_steps,
                    .checkpoint_path = CleanText(report.path, steering::kPathBytesMax),
                    .checkpoint_step = report.step,
                    .checkpoint_error = CleanText(report.error, steering::kErrorBytesMax),
                    .resume_step = report.resume_step};
  trainer.saved_at = context_->now() -
                     std::min(absl::Milliseconds(static_cast<double>(report.age_ms)), kRunAgeMax);
  if (report.answered > trainer.answered && report.answered <= trainer.request.ticket) {
    NoteAnswer(report.answered, replica, &trainer);
  }
  if (is_news) context_->SpreadNews();
}

void SteeredTrainers::NoteAnswer(uint64_t ticket, LocalReplica* replica, Trainer* trainer) {
  trainer->answered = ticket;
  const TrainerStatus& status = trainer->status;
  const std::string who =
      absl::StrCat("replica ", replica->run().Find(replica->replica())->info.name, " of run ",
                   replica->run().run_id());
  if (status.checkpoint_error.empty()) {
    context_->Inform(absl::StrCat(who, " has saved step ", status.checkpoint_step, " to ",
                                  status.checkpoint_path));
  } else {
    context_->Warn(absl::StrCat(who, " could not save, and trains on: ", status.checkpoint_error));
    if (ticket == trainer->request.ticket) trainer->request = {.ticket = ticket};
    replica->Ask(trainer->request);
  }
  context_->mesh().SyncSoon([this] {
    std::set<NodeId> origins;
    for (const auto& [id, entry] : orders_.all()) origins.insert(entry.order.origin);
    return origins;
  });
}

TrainerRow SteeredTrainers::RowOf(ReplicaId replica, const Trainer& trainer) const {
  TrainerRow row{replica, trainer.status};
  row.status.stops = trainer.stops();
  row.status.stops_at_next_save = trainer.stops() && trainer.request.at_next_save;
  if (!row.status.checkpoint_path.empty()) {
    row.status.checkpoint_age = context_->now() - trainer.saved_at;
  }
  row.has_stopped = trainer.stops() && trainer.answered == trainer.request.ticket;
  for (const auto& [id, ticket] : trainer.tickets) {
    if (ticket <= trainer.answered) row.answered.push_back(id);
  }
  return row;
}

std::vector<TrainerRow> SteeredTrainers::Report() const {
  std::vector<TrainerRow> rows;
  for (const auto& [replica, trainer] : trainers_) {
    if (trainer.status != TrainerStatus{}) rows.push_back(RowOf(replica, trainer));
  }
  return rows;
}

std::optional<TrainerRow> SteeredTrainers::Find(ReplicaId replica) const {
  const auto found = trainers_.find(replica);
  if (found == trainers_.end()) return std::nullopt;
  return RowOf(replica, found->second);
}

bool SteeredTrainers::AnyStops() const {
  return std::ranges::any_of(trainers_, [](const auto& entry) { return entry.second.stops(); });
}

}  // namespace weightmesh
