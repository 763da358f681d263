// Fetches a joiner's state and exact weights by transfers from a running replica, the donor
// (join_fetcher.h). A donor answers only at its next step and may die, so each fetch is retried
// with the donor that the daemon names next, as retry_policy.h allows.
#include "client/src/entry/join_fetcher.h"

#include <algorithm>
#include <random>
#include <thread>
#include <utility>

#include "client/src/transfer/donor.h"

namespace weightmesh::client {
namespace {

// A state that was fetched for an interrupted join is reused for this long. An older one would no
// longer fit the weights.
constexpr std::chrono::seconds kStateAgeMax{60};

}  // namespace

Status JoinFetcher::FetchState(WaitLimit* limit, bool is_brief) {
  const uint64_t lineage = session_.step_page().lineage.load();
  if (lineage != 0 && lineage == state_lineage_ && Clock::now() < state_at_ + kStateAgeMax)
    return {};
  state_lineage_ = 0;
  const auto run = [&](Transfer* transfer) {
    Parts parts;
    Status status = OpenState(model_.plan, /*sends=*/false, is_brief, &parts);
    if (!status.ok() || parts.sizes.empty()) return status;
    status = transfer->Run(parts);
    if (status.ok()) state_lineage_ = lineage;
    state_at_ = Clock::now();
    return status;
  };
  return Fetch({.transfer_id = is_brief ? kBriefState : 0,
                .parts = static_cast<uint32_t>(model_.plan.state_parts)},
               "waits for the run's state", run, limit);
}

Status JoinFetcher::FetchWeights(std::span<float> stage, WaitLimit* limit) {
  const uint32_t ranges = JoinStretches(stage.size());
  Status status;
  for (uint32_t k = 0; status.ok() && k < ranges; ++k) {
    const ParameterRange range = model_.flat->Part(k, ranges);
    const auto run = [&](Transfer* transfer) {
      bool has_come = false;
      Status ended = transfer->Run(PartInto(stage.subspan(range.first, range.count), &has_come));
      return ended.ok() && !has_come ? Alone("the donor has other weights") : ended;
    };
    status = Fetch({.transfer_id = k, .is_for_weights = 1},
                   "waits for the weights of the other replicas, to join them, part " +
                       std::to_string(k + 1) + " of " + std::to_string(ranges),
                   run, limit);
  }
  return status;
}

Status JoinFetcher::Fetch(transfer::Request request, const std::string& waits_for,
                          const std::function<Status(Transfer*)>& run, WaitLimit* limit) {
  const control_page::ControlPage& page = session_.page();
  const bool is_state = request.is_for_weights == 0;
  const bool is_optional = !is_state && !model_.plan.streams();  // the rounded weights will do
  const weightmesh_setback reason = is_optional ? WEIGHTMESH_NO_EXACT_WEIGHTS : WEIGHTMESH_NO_DONOR;
  const auto ends_wait = [&](const std::string& done) {
    session_.progress().SetText(waits_for + done);
    if (!done.empty()) limit->NoteProgress();
    const bool outlasts_session = is_state && !done.empty() && !session_.channel().WasCut();
    return session_.progress().EndsWait() || Clock::now() >= limit->hard_end() ||
           (!outlasts_session && session_.link().IsGone());
  };
  session_.progress().SetText(waits_for);
  std::random_device random;
  for (FailedTries tries;;) {
    const uint64_t newest = page.mesh_newest_round.load();
    patience_ = std::max(patience_, DecideNextTry(reason, tries).patience);
    request.patience_ms =
        (is_state ? patience_ : std::min(patience_, limit->Left() / (is_optional ? 4 : 1))).count();
    request.transfer_id = kOfJoiner | uint64_t{random()} << 31 | uint64_t{random()} << 8 |
                          static_cast<uint8_t>(request.transfer_id);
    request.invitee = page.donor.load();
    if (request.invitee == 0) request.patience_ms = 0;
    Transfer transfer(model_.plan, request, ends_wait);
    Status status = run(&transfer);
    if (session_.link().IsGone()) return session_.Gone();
    if (session_.progress().EndsWait()) return Interrupted();
    // While the others train, the next call of a donor will come.
    if (status.ok() ||
        (status.code == WEIGHTMESH_START_TIMEOUT && newest != page.mesh_newest_round.load()))
      limit->NoteProgress();
    if (status.ok() || status.code == WEIGHTMESH_REFUSED || status.code == WEIGHTMESH_INVALID)
      return status;
    tries.count += request.invitee != 0 || is_optional ? 1 : 0;
    const NextTry next = DecideNextTry(reason, tries);
    if (limit->IsOver() || !next.again) {
      return {WEIGHTMESH_START_TIMEOUT,
              std::string("no other replica has sent its ") + (is_state ? "state" : "weights") +
                  ", which it does in its next round (" + status.message +
                  "): look whether they train, or raise start_timeout_ms"};
    }
    std::this_thread::sleep_for(next.pause);
  }
}

}  // namespace weightmesh::client
