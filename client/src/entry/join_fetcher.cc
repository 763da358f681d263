// Fetches what a replica that joins a running job cannot get from ordinary sync rounds: the
// trainer's state, such as the optimizer's, and the exact weights.
//
// The daemon names a running replica as the *donor*. The joiner *invites* it to a Transfer, which
// the donor notices at its next step. A donor may be slow or die, so each fetch is repeated with
// the one that the daemon names next, as retry_policy.h allows.
//
// The low byte of the transfer's id tells the donor what to send: which part of the weights, or
// whether a shortened (*brief*) state will do. The `page` is memory shared with the daemon, and the
// *lineage* identifies the run's weights.
//
// A joiner calls FetchState, and then FetchWeights if it needs exact weights. Both go through
// Fetch. `state_lineage_` and `state_at_` say for which run and when the state was fetched, and are
// kept until the join has used it. `patience_` is how long a try waits for its donor. It only
// grows, because it reflects how long the donors' steps take. `limit` is the deadline of the whole
// join, which NoteProgress restarts unless the user has fixed it (hard_end).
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

// Fetches the state through the trainer's callbacks, unless a recent attempt has already done so.
Status JoinFetcher::FetchState(WaitLimit* limit, bool is_brief) {
  if (model_.plan.open_state == nullptr) return {};
  const uint64_t lineage = session_.step_page().lineage.load();
  if (lineage != 0 && lineage == state_lineage_ && Clock::now() < state_at_ + kStateAgeMax)
    return {};
  state_lineage_ = 0;
  const auto try_once = [&](Transfer* transfer) {
    Parts parts;
    Status status = OpenState(model_.plan, /*sends=*/false, is_brief, &parts);
    // Without sizes, the trainer has declined to take any state.
    if (!status.ok() || parts.sizes.empty()) return status;
    status = transfer->Run(parts);
    if (status.ok()) state_lineage_ = lineage;
    state_at_ = Clock::now();
    return status;
  };
  return Fetch({.transfer_id = is_brief ? kBriefState : 0,
                .parts = static_cast<uint32_t>(model_.plan.state_parts)},
               /*is_optional=*/false, "waits for the run's state", try_once, limit);
}

// Fetches the model into `stage` in several parts, so that the donor copies only one at a time.
Status JoinFetcher::FetchWeights(WaitLimit* limit, std::span<float> stage, bool is_optional) {
  const uint32_t ranges = JoinStretches(stage.size());
  Status status;
  for (uint32_t k = 0; status.ok() && k < ranges; ++k) {
    const ParameterRange range = model_.flat->Part(k, ranges);
    const auto try_once = [&](Transfer* transfer) {
      // PartInto accepts the donor's part only if it has the expected size, and then sets this.
      bool has_come = false;
      Status ended = transfer->Run(PartInto(stage.subspan(range.first, range.count), &has_come));
      return ended.ok() && !has_come ? Alone("the donor has other weights") : ended;
    };
    status = Fetch({.transfer_id = k, .is_for_weights = 1}, is_optional,
                   "waits for the weights of the other replicas, to join them, part " +
                       std::to_string(k + 1) + " of " + std::to_string(ranges),
                   try_once, limit);
  }
  return status;
}

// Repeats `run` with one donor after the other, until it succeeds or `limit` is over. `waits_for`
// is the progress text for the user.
Status JoinFetcher::Fetch(transfer::Request request, bool is_optional, const std::string& waits_for,
                          const std::function<Status(Transfer*)>& run, WaitLimit* limit) {
  const control_page::ControlPage& page = session_.page();
  const bool is_state = request.is_for_weights == 0;
  const weightmesh_setback reason = is_optional ? WEIGHTMESH_NO_EXACT_WEIGHTS : WEIGHTMESH_NO_DONOR;
  // Polled during the transfer. `progress_text` is empty until data arrives. A transfer of state
  // that has begun survives the end of the session, since the next attempt to join can use its
  // result.
  const auto ends_wait = [&](const std::string& progress_text) {
    session_.progress().SetText(waits_for + progress_text);
    if (!progress_text.empty()) limit->NoteProgress();
    // WasCut says that another thread has ended all waits on purpose.
    const bool outlasts_session =
        is_state && !progress_text.empty() && !session_.channel().WasCut();
    return session_.progress().EndsWait() || Clock::now() >= limit->hard_end() ||
           (!outlasts_session && session_.link().IsGone());
  };
  session_.progress().SetText(waits_for);
  std::random_device random;
  for (FailedTries tries;;) {
    // The run's newest round. If it has changed after the try, the others are training.
    const uint64_t newest_round = page.mesh_newest_round.load();
    patience_ = std::max(patience_, DecideNextTry(reason, tries).patience);
    // A wait for optional weights leaves most of the time for joining without them.
    const std::chrono::milliseconds time_left = limit->Left() / (is_optional ? 4 : 1);
    request.patience_ms = (is_state ? patience_ : std::min(patience_, time_left)).count();
    // Each try gets a new random id, with the same low byte.
    const uint64_t random_bits = uint64_t{random()} << 31 | uint64_t{random()} << 8;
    request.transfer_id = kOfJoiner | random_bits | static_cast<uint8_t>(request.transfer_id);
    request.invitee = page.donor.load();
    // The daemon knows no donor at present, so there is nobody to wait for.
    if (request.invitee == 0) request.patience_ms = 0;
    Transfer transfer(model_.plan, request, ends_wait);
    Status status = run(&transfer);
    if (session_.link().IsGone()) return session_.Gone();
    if (session_.progress().EndsWait()) return Interrupted();
    // As long as the others train, some donor will answer in the end, so the limit is extended.
    const bool do_others_train =
        status.code == WEIGHTMESH_START_TIMEOUT && newest_round != page.mesh_newest_round.load();
    if (status.ok() || do_others_train) limit->NoteProgress();
    if (status.ok() || status.code == WEIGHTMESH_REFUSED || status.code == WEIGHTMESH_INVALID)
      return status;
    // A try without a donor is not counted against a fetch that the join cannot do without.
    if (request.invitee != 0 || is_optional) ++tries.count;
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
