// Passes an operator's *orders* to checkpoint or stop a run to this daemon's trainers, and records
// their answers for the daemon that the operator has called.
//
// An order becomes a *request* in the memory that a trainer shares with the daemon. Requests have
// rising numbers, called *tickets*, and the trainer sees only the newest. It answers with a report
// that names the ticket, which also answers all earlier ones. A stop is never replaced by a later
// request, and holds until the trainer fails to save for it.
//
// Follow runs whenever orders_, the orders that this daemon knows, may have changed. Take runs for
// each report. Report, Find and AnyStops read the results.
//
// trainers_ has a Trainer for each local replica. `attach` is its present connection, `request`
// what it is shown, `tickets` the ticket under which it was given each order, and `answered` the
// newest ticket that it has answered. is_steerable says that it polls for requests at all, and
// stops() that it does so and was asked to stop. A stop `at_next_save` waits for the script's own
// next checkpoint. IsNewestLife is false for a trainer that a newer one of the same name has
// replaced.
#include "daemon/core/steering/steered_trainers.h"

#include <algorithm>
#include <set>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh {

// Finds or creates the record of the replica's trainer. A new trainer of the same replica gets a
// fresh one, but one that only reconnects with its weights keeps its own.
SteeredTrainers::Trainer& SteeredTrainers::Adopt(const LocalReplica& replica) {
  const auto [entry, is_new] = trainers_.try_emplace(replica.replica());
  Trainer& trainer = entry->second;
  if (is_new || (trainer.attach != replica.attach() && !replica.returns())) {
    trainer = Trainer{.attached_at = replica.waits_since()};
  }
  trainer.attach = replica.attach();
  return trainer;
}

// Gives each local trainer the orders for its run that it has not had yet. `is_stopping` tells
// whether a stop of that run is still under way.
void SteeredTrainers::Follow(absl::FunctionRef<bool(const Run&)> is_stopping) {
  for (const auto& [attach, replica] : replicas_) {
    const Run& run = replica->run();
    if (replica->gone() || run.config().is_transfer) continue;  // detached, or it only copies data
    if (!IsLive(replica->state()) || !replicas_.IsNewestLife(*replica)) continue;
    Trainer& trainer = Adopt(*replica);
    if (!replica->started()) continue;  // it still waits for the run's start
    std::erase_if(trainer.tickets,
                  [this](const auto& entry) { return !orders_.all().contains(entry.first); });
    for (const auto& [id, entry] : orders_.all()) {
      const bool stops = entry.order.kind == OrderKind::kStop;
      // An order names a sharded model's runs without their shard suffix.
      if (entry.order.run_id != WithoutShard(run.run_id()) || trainer.tickets.contains(id))
        continue;
      // An order concerns only the trainers that were there when it was given. The exception is a
      // stop that is still under way, because a later trainer would otherwise train on alone.
      const bool came_later = trainer.attached_at > entry.given_at;
      const bool applies = !came_later || (stops && is_stopping(run));
      if (!applies) continue;
      // A later trainer goes by the newest stop, because an older one may be from before a restart.
      const bool waits_for_next_save =
          came_later ? orders_.NewestStopWaits(entry.order.run_id) : entry.order.at_next_save;
      // A pending stop is not replaced. Its ticket then answers this order, too.
      if (!trainer.request.stops) {
        ++last_ticket_;
        trainer.request = {
            .ticket = last_ticket_, .stops = stops, .at_next_save = stops && waits_for_next_save};
      }
      // A plain stop overrides one that waits, and keeps its ticket.
      if (stops && !waits_for_next_save) trainer.request.at_next_save = false;
      trainer.tickets[id] = trainer.request.ticket;
    }
    ProlongWaitingStop(trainer);
    replica->Ask(trainer.request);  // shows it to the trainer
  }
  std::erase_if(trainers_, [this](const auto& entry) {
    return replicas_.Find(entry.second.attach) == nullptr;
  });
}

// Keeps a stop from expiring while the trainer waits for its script's next checkpoint.
void SteeredTrainers::ProlongWaitingStop(const Trainer& trainer) {
  if (!trainer.stops() || !trainer.request.at_next_save) return;
  for (const auto& [id, ticket] : trainer.tickets) {
    if (ticket > trainer.answered && orders_.all().at(id).order.at_next_save) {
      orders_.Prolong(context_->now(), id);
    }
  }
}

// Takes in a trainer's report, whose texts and numbers are not trusted.
void SteeredTrainers::Take(AttachId attach, const steering::Report& report) {
  LocalReplica* replica = replicas_.FindStarted(attach);
  if (replica == nullptr || !replicas_.IsNewestLife(*replica)) return;
  Trainer& trainer = Adopt(*replica);
  // The other daemons must hear at once when a trainer begins to take requests.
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
  // An answer counts only if it is new, and for a ticket that was really given.
  if (report.answered > trainer.answered && report.answered <= trainer.request.ticket) {
    NoteAnswer(report.answered, replica, &trainer);
  }
  if (is_news) context_->SpreadNews();
}

// Logs the trainer's answer, and sends it at once to the daemons that operators have called. If the
// trainer could not save, its stop is withdrawn.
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
    // Clear the stop, unless a newer request has come meanwhile.
    if (ticket == trainer->request.ticket) trainer->request = {.ticket = ticket};
    replica->Ask(trainer->request);
  }
  context_->mesh().SyncSoon([this] {
    std::set<NodeId> origins;
    for (const auto& [id, entry] : orders_.all()) origins.insert(entry.order.origin);
    return origins;
  });
}

// The trainer's status, as the other daemons are told it.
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
    // A trainer that has never reported is left out.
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
