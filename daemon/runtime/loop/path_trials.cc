// Tests whether each transport (*path*: RDMA, TCP or the gRPC stream) to another daemon really
// carries data, before weights are sent over it. A path that both daemons offer may still fail, as
// behind a firewall or with a wrong MTU.
//
// A test is called a *trial*. Begin checks the path over the control connection, Pull then requests
// a small buffer over it, and End records the result. Serve answers the trials of other daemons.
// Each link's PathChoice decides when a trial is due, and every change of a link ends in Advance,
// which does what that asks for.
//
// Trials use the transports' ordinary requests, with ids of their own. Take filters their events
// out, so that the daemon's *core*, which pulls the weights, never sees them.
//
// The owner calls Add for each peer, then Settle, then Ask before each pull of weights, and Remove
// at the end. A Link has the peer's *offer* of transports (`theirs`), the last problem of each
// path, the id of each open trial's pull, and the callbacks of Settle that still wait. Its `serial`
// tells it from an earlier link to the same peer. choice.best() is the path in use, and a lower
// DataPath is better. choice.Broke gives a path up. options_.why_blocked says why this daemon
// itself cannot use a path at the moment, and options_.cut ends all transfers with a peer over a
// path.
#include "daemon/runtime/loop/path_trials.h"

#include <algorithm>
#include <utility>
#include <variant>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

// More than three of the largest packets, so that a trial finds a network that drops those.
constexpr uint64_t kTrialBytes = uint64_t{32} << 10;
// A trial's request names a run and a replica that cannot exist.
constexpr RunKey kTrialRun = 0;
constexpr ReplicaId kTrialSource{0, 3};  // `weightmeshctl doctor` uses the lower numbers
constexpr Round kTrialRound{1};
// The ids of trials lie above those of the core, and below those of `weightmeshctl doctor`.
constexpr uint64_t kFirstTrialId = uint64_t{1} << 62;
// A trial's pull may take this long, plus this many round trips, because UCX opens its connection
// first.
constexpr absl::Duration kTrialTimeout = absl::Seconds(3);
constexpr int kTrialRoundTrips = 10;
// The most open trials of one peer over one path, so that it cannot use up the transport's sends.
constexpr int kTrialSendsMax = 16;
// In Link::pulls, for a path whose trial has no open pull.
constexpr RequestId kNoPull{};

bool IsTrialId(uint64_t id) { return id >= kFirstTrialId && id < 2 * kFirstTrialId; }

}  // namespace

absl::StatusOr<std::unique_ptr<PathTrials>> PathTrials::Create(PathTrialsOptions options,
                                                               Executor* executor) {
  std::unique_ptr<PathTrials> trials(new PathTrials(std::move(options), executor));
  auto timer = Timer::Create(executor, [self = trials.get()] { self->OnTimer(); });
  if (!timer.ok()) return timer.status();
  trials->timer_ = *std::move(timer);
  return trials;
}

// The memory has a receive buffer for each path, and then the zeros to send.
PathTrials::PathTrials(PathTrialsOptions options, Executor* executor)
    : options_(std::move(options)),
      executor_(executor),
      memory_((kDataPaths.size() + 1) * kTrialBytes),
      last_id_(kFirstTrialId) {}

// --- links ---

PathTrials::Link* PathTrials::Find(NodeId peer) {
  const auto found = links_.find(peer);
  return found == links_.end() ? nullptr : &found->second;
}

// `problems` says for each path why it may never be used with this peer. Empty: it may.
void PathTrials::Add(const LinkOffer& theirs, const ByPath<std::string>& problems) {
  Remove(theirs.self.node_id);
  ByPath<bool> allowed;
  for (const DataPath path : kDataPaths) allowed[path] = problems[path].empty();
  links_.emplace(theirs.self.node_id, Link{.theirs = theirs,
                                           .choice = PathChoice(allowed),
                                           .serial = ++last_id_,
                                           .problems = problems});
}

void PathTrials::Remove(NodeId peer) {
  auto removed = links_.extract(peer);
  if (removed.empty()) return;
  for (auto& done : removed.mapped().settled) executor_->Post(std::move(done));
}

// Starts the link's trials. `done` is called when its best path is known, or after `timeout`.
void PathTrials::Settle(NodeId peer, absl::Duration timeout, std::function<void()> done) {
  Link* link = Find(peer);
  if (link == nullptr) return done();
  link->choice.Wanted();
  link->settled.push_back(std::move(done));
  link->settle_until = std::min(link->settle_until, Executor::Now() + timeout);
  Advance(peer);
}

// Returns the path for a pull of weights. With `expects_answer`, a long silence after this pull
// causes a trial.
std::optional<DataPath> PathTrials::Ask(NodeId peer, bool expects_answer) {
  Link* link = Find(peer);
  if (link == nullptr) return std::nullopt;
  const absl::Time now = Executor::Now();
  // If this daemon can no longer use the present path, the choice falls back to another one.
  if (!options_.why_blocked(link->choice.best()).empty())
    link->choice.Broke(now, link->choice.best());
  if (expects_answer) link->choice.Asked(now);
  WakeAt(link->choice.next_deadline());
  return link->choice.best();
}

// The owner has cut all connections to the peer, so the path in use must prove itself again.
void PathTrials::WasCut(NodeId peer) {
  Link* link = Find(peer);
  if (link != nullptr) link->choice.Broke(Executor::Now(), link->choice.best());
}

// The path in use, and for each better one the reason why it is not.
std::optional<PathTrials::Chosen> PathTrials::ChosenFor(NodeId peer) const {
  const auto found = links_.find(peer);
  if (found == links_.end()) return std::nullopt;
  const Link& link = found->second;
  ByPath<std::string> better;
  for (const DataPath path : kDataPaths) {
    if (path >= link.choice.best()) break;
    better[path] = link.problems[path].empty() ? "it waits for its trial" : link.problems[path];
  }
  return Chosen{link.choice.best(), DescribeProblems(better)};
}

// --- trials ---

// Begins the link's trials that are due, fails those that have timed out, and ends Settle's wait.
void PathTrials::Advance(NodeId peer) {
  Link* link = Find(peer);
  if (link == nullptr) return;
  const absl::Time now = Executor::Now();
  while (const std::optional<PathChoice::Step> step = link->choice.Next(now)) {
    if (step->kind == PathChoice::Step::kBeginTrial) {
      Begin(link, step->path);
    } else {
      End(link, step->path,  // the trial's pull has timed out
          absl::StrCat("calls are answered, but a trial of ", kTrialBytes >> 10,
                       " KiB did not arrive in time; `weightmeshctl doctor` looks for the cause"));
    }
  }
  // Settled: every better path than the one in use has had its first trial.
  if (link->choice.is_settled() || now >= link->settle_until) {
    for (auto& done : std::exchange(link->settled, {})) executor_->Post(std::move(done));
    link->settle_until = absl::InfiniteFuture();
  }
  WakeAt(std::min(link->choice.next_deadline(), link->settle_until));
}

void PathTrials::Begin(Link* link, DataPath path) {
  if (std::string blocked = options_.why_blocked(path); !blocked.empty()) {
    return End(link, path, std::move(blocked));
  }
  if (!options_.hooks.check) return Pull(link, path, kTrialTimeout);
  const NodeId peer = link->theirs.self.node_id;
  options_.hooks.check(link->theirs, path, [=, this, serial = link->serial](CheckedPath checked) {
    // The link may have been removed or replaced during the check.
    Link* current_link = Find(peer);
    if (current_link == nullptr || current_link->serial != serial) return;
    if (!checked.peer_answers) {  // says nothing about the path
      current_link->choice.TrialEnded(Executor::Now(), path, PathChoice::Outcome::kPeerSilent);
    } else if (!checked.problem.empty()) {
      End(current_link, path, std::move(checked.problem));
    } else {
      Pull(current_link, path, kTrialTimeout + kTrialRoundTrips * checked.round_trip);
    }
    Advance(peer);
  });
}

void PathTrials::Pull(Link* link, DataPath path, absl::Duration timeout) {
  PullRequest request;
  request.peer = link->theirs.self.node_id;
  request.request_id = link->pulls[path] = RequestId{++last_id_};
  request.run_key = kTrialRun;
  request.source = kTrialSource;
  request.round = kTrialRound;
  request.takes_push = true;
  pulls_[request.request_id] = Trial{request.peer, path};
  link->choice.TrialPulls(Executor::Now(), path, timeout);
  options_.transports[path]->Pull(
      request, PartOf(memory(), static_cast<uint64_t>(path) * kTrialBytes, kTrialBytes));
}

// Ends a trial, and logs a changed result. `problem` is empty if it has passed.
void PathTrials::End(Link* link, DataPath path, std::string problem) {
  const NodeInfo& peer = link->theirs.self;
  const bool has_open_pull = link->pulls[path] != kNoPull;
  link->pulls[path] = kNoPull;
  const bool failed = !problem.empty();
  // A failed path is cut if a transfer may hang on it: the trial's own pull, or one of weights.
  const bool is_in_use = link->choice.best() == path;
  if (failed && (has_open_pull || is_in_use)) options_.cut(peer.node_id, path);
  link->choice.TrialEnded(Executor::Now(), path,
                          failed ? PathChoice::Outcome::kFailed : PathChoice::Outcome::kCarried);
  if (link->problems[path] == problem) return;
  if (options_.hooks.log) {
    options_.hooks.log(failed, absl::StrCat("segments from node ", peer.node_id.ToString(), " at ",
                                            peer.control_address, failed ? " cannot" : " can now",
                                            " take the path ", std::string(PathName(path)),
                                            failed ? ": " : "", problem));
  }
  link->problems[path] = std::move(problem);
}

// The transport has ended a trial's pull. That is ignored if the trial was given up before.
void PathTrials::OnPullEnded(const PullEnded& event) {
  const auto ended = pulls_.extract(event.request_id);
  Link* link = ended.empty() ? nullptr : Find(ended.mapped().peer);
  if (link == nullptr) return;
  const Trial& trial = ended.mapped();
  if (link->pulls[trial.path] != event.request_id) return;
  link->pulls[trial.path] = kNoPull;
  if (event.end == PullEnd::kLanded) {
    End(link, trial.path, /*problem=*/"");
  } else if (trial.is_refused) {
    End(link, trial.path, "the other daemon cannot use it now; its log says why");
  } else if (event.end == PullEnd::kFailed) {
    std::string problem = "its connection broke in the trial";
    // If UCX has given a reason, that says more.
    for (const PathReport& report : options_.transports[trial.path]->Paths()) {
      const bool has_reason = report.peer == trial.peer && absl::StartsWith(report.reason, "UCX");
      // A report without a transport is that of a connection that does not work.
      if (has_reason && report.transport.empty()) problem = report.reason;
    }
    End(link, trial.path, std::move(problem));
  } else {
    // Any other end says nothing about the path, so the trial is simply repeated later.
    link->choice.TrialEnded(Executor::Now(), trial.path, PathChoice::Outcome::kPeerSilent);
  }
  Advance(trial.peer);
}

// Answers a peer's trial with zeros, or refuses it (kDead) if this daemon cannot use the path now.
// If too many earlier answers have not ended, the path is cut instead, which ends them.
void PathTrials::Serve(DataPath path, const PullRequest& request) {
  Link* link = Find(request.peer);
  if (link == nullptr) return;
  PullAnswer answer = AnswerTo(request, wire::Verdict::kData);
  answer.round = kTrialRound;
  Transport& transport = *options_.transports[path];
  if (link->sends[path] >= kTrialSendsMax) return options_.cut(request.peer, path);
  if (!options_.why_blocked(path).empty()) {
    answer.verdict = wire::Verdict::kDead;
    return transport.Answer(answer);
  }
  ++link->sends[path];
  const SendId id{++last_id_};
  sends_[id] = {request.peer, link->serial};
  transport.Send(answer, PartOf(memory(), kDataPaths.size() * kTrialBytes, kTrialBytes), id);
}

// --- events ---

// Handles the events of trials, and tells each link's PathChoice of the answers and breaks in real
// traffic. Returns true if the core must not see the event.
bool PathTrials::Take(DataPath path, const Event& event) {
  if (const auto* asked = std::get_if<PullRequested>(&event)) {
    const PullRequest& request = asked->request;
    if (request.run_key == kTrialRun && request.source == kTrialSource) {
      Serve(path, request);
      return true;
    }
    // A real request over a blocked path is dropped, because no data could follow an answer. The
    // silence makes the peer test the path soon.
    return !options_.why_blocked(path).empty();
  }
  if (const auto* answered = std::get_if<PullAnswered>(&event)) {
    const PullAnswer& answer = answered->answer;
    if (IsTrialId(Value(answer.request_id))) {
      pulls_.at(answer.request_id).is_refused = answer.verdict == wire::Verdict::kDead;
      return true;
    }
    if (Link* link = Find(answer.peer)) link->choice.Answered(Executor::Now(), path);
  } else if (const auto* ended = std::get_if<PullEnded>(&event)) {
    if (!IsTrialId(Value(ended->request_id))) return false;
    OnPullEnded(*ended);
    return true;
  } else if (const auto* sent = std::get_if<SendEnded>(&event)) {
    if (!IsTrialId(Value(sent->send_id))) return false;
    const auto [peer, serial] = sends_.extract(sent->send_id).mapped();
    if (Link* link = Find(peer); link != nullptr && link->serial == serial) --link->sends[path];
    return true;
  } else if (const auto* down = std::get_if<LinkDown>(&event)) {
    Link* link = Find(down->peer);
    if (link == nullptr) return false;
    // The core cares only if the path in use has broken.
    if (path != link->choice.best()) return true;
    link->choice.Broke(Executor::Now(), path);
  }
  return false;
}

// --- time ---

void PathTrials::WakeAt(absl::Time time) {
  if (time >= wake_at_) return;
  wake_at_ = time;
  timer_->Set(time);
}

void PathTrials::OnTimer() {
  wake_at_ = absl::InfiniteFuture();
  for (const auto& [peer, link] : links_) Advance(peer);
}

}  // namespace weightmesh
