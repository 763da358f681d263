// Answers the requests of one machine's *agent*, which takes the place of torchrun under
// `weightmesh run --ddp`. The machines of a job are its *members*, and send each other their status
// (`status_`). Each request, message and tick ends with Advance, which answers the open request if
// it can. The requests, in order:
//
// - kEnter waits for a node rank (from assignment_), and kBegin says that the training loop begins.
// - kJoin gets a late machine the others' position in the training loop, the *join state*.
// - kBarrier precedes each step. It waits while another machine is too many steps behind.
// - kGather is an all-gather: a collective of the script, or a call to *average* the weights.
// - kPeek returns at once. It only asks whether another machine needs this one in a gather, or for
//   a late machine whether the others still train.
// - kFinish waits for the machines that end at the same step.
//
// The answer kGatherFirst tells the agent to join another machine's gather, and then to ask again.
// After the loss of a machine, a barrier, an incomplete gather or kFinish gets the answer kLost.
//
// In a position, `count` counts the script's collectives, and barrier n + 1 follows n steps.
// `first_barrier` is where a machine begins: 0, or for a late one kNone until it is ready to train.
//
// request_ is the agent's last request, which is *open* until it is answered. membership_ has the
// other members' statuses: ranked() lists the present ones that have a node rank. sender_.Announce
// marks the own status as due, and sender_.Flush sends it.
#include "daemon/core/collective/local_member.h"

#include <algorithm>
#include <tuple>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_format.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/collective/backup_rules.h"
#include "daemon/core/collective/gather_rules.h"
#include "daemon/core/collective/loss_rules.h"
#include "daemon/core/collective/member_queries.h"
#include "daemon/core/collective/restart_plan.h"
#include "daemon/core/collective/takeover_rules.h"
#include "proto/invariant.h"

namespace weightmesh::collective {
namespace {

// How long machines wait for each other in the first gather, that of init_process_group. That
// leaves the user time to fix and restart a machine that has failed.
constexpr absl::Duration kStartTimeout = absl::Minutes(10);
// An elastic job waits only this long there, and then starts without the missing machine.
constexpr absl::Duration kElasticStartTimeout = absl::Seconds(30);
constexpr absl::Duration kExitBarrierMax = absl::Minutes(5);  // as long as torchrun's exit barrier
// After this time the user is told what a request waits for. Sooner, ordinary loading would cause
// notices.
constexpr absl::Duration kWaitNoticeDelay = absl::Minutes(2);
// A script that waits for weights within a step peeks once a second. A longer pause ends that wait.
constexpr absl::Duration kPeekPauseMax = absl::Seconds(3);

}  // namespace

LocalMember::LocalMember(AttachId attach, const Request& entry, NodeContext* context,
                         std::deque<SendMemberMessage>* local)
    : attach_(attach),
      context_(context),
      status_{.position = entry.position, .name = CleanText(entry.value, kNameBytesMax)},
      sender_(attach, context, local),
      request_(entry.options) {
  NoteReport(entry.options);
  if (position().has_rank()) membership_.Expect(entry.present);  // it has reconnected
}

bool LocalMember::NoteReport(const RequestOptions& options) {
  const auto steps = [this] {
    return std::tuple(status_.saved_step, status_.stored_step, status_.offered_step);
  };
  const auto before = steps();
  status_.first_rank = options.first_rank;
  status_.ranks = options.ranks;
  status_.saved_step = options.saved_step;
  status_.stored_step = options.stored_step;
  status_.offered_step = options.offered_step;
  status_.was_signalled = options.was_signalled != 0;
  status_.has_succeeded = options.has_succeeded != 0;
  status_.work = options.work;
  return steps() != before;
}

// Returns why the request is refused, or an empty string. An agent makes one request at a time, and
// only its first, which the constructor takes, is kEnter.
std::string LocalMember::ValidateRequest(const Request& request) const {
  const RequestType type = request.options.type;
  if (has_open_request_ || type == RequestType::kEnter || status_.waits.size() >= kWaitsMax) {
    return "the request is not due now; install the same release of the daemon and the package";
  }
  const size_t most = type == RequestType::kBegin
                          ? kJoinInfoBytesMax
                          : std::min(kValueBytesMax, kGatherBytesMax / position().machines);
  if (request.value.size() <= most) return "";
  return absl::StrCat("a value of ", request.value.size(), " bytes is beyond the limit of ", most);
}

void LocalMember::Take(const Request& request) {
  if (status_.has_left) return;
  if (std::string fault = ValidateRequest(request); !fault.empty()) {
    SendAnswer({.type = AnswerType::kRefused, .text = std::move(fault)});
    return Leave();
  }
  // A series of peeks counts as one wait, and so does a large collective.
  const bool has_moved_data = request.options.has_moved_data != 0;
  const bool continues_wait = request.options.type == RequestType::kPeek && IsPeeking();
  if (!continues_wait && !has_moved_data) waits_since_ = context_->now();
  if (has_moved_data) waited_ += context_->now() - answered_at_;
  request_ = request.options;
  has_open_request_ = true;
  requested_at_ = unawaited_at_ = context_->now();
  has_reported_awaited_ = false;
  status_.position.step = request_.step;
  status_.step_us = request_.step_us;
  barrier_.set_step_us(request_.step_us);
  bool has_news = NoteReport(request_);
  has_news |= std::exchange(status_.hangs, false);
  if (request_.type == RequestType::kBegin) {
    BeginLoop(request);
    has_news = true;
  } else if (request_.type == RequestType::kBarrier) {
    status_.position.count = request_.key.count;
    barrier_.Reach(request_.step);
    has_news |= barrier_.is_strict();  // after an average, the others wait for this very barrier
  } else if (request_.type == RequestType::kGather) {
    // The count may jump, and this member then skips the collectives in between.
    status_.position.count = std::max(position().count, request_.key.count);
    if (request_.key.purpose == Purpose::kAverage) barrier_.MakeStrict();
    gathers_.Contribute(request_.key, request.value);
  } else if (request_.type == RequestType::kJoin) {
    RequestJoinState();
  } else if (request_.type == RequestType::kFinish) {
    status_.position.count = std::max(position().count, request_.key.count);
    status_.has_finished = true;
    has_news = true;
  }
  if (has_news) sender_.Announce(/*is_urgent=*/true);
  Advance();
}

// A late machine can join the loop if the script has left it the information for that. Otherwise it
// makes all machines restart, if the job allows that or deals, or is refused.
void LocalMember::BeginLoop(const Request& request) {
  assignment_.join_info = request.value;
  status_.keeps_going = request_.keeps_going != 0;
  status_.deals = request_.deals != 0;
  restarts_ = request_.restarts != 0;
  const Loop unjoinable = restarts_ || status_.deals ? Loop::kRestartable : Loop::kPlain;
  status_.loop = request.value.empty() ? unjoinable : Loop::kJoinable;
  MemberPosition& own = status_.position;
  own.is_joinable = status_.deals && status_.loop == Loop::kJoinable ? 1 : 0;
  if (status_.deals) {
    own.keeps_size = 1;
    own.machines_needed = 0;
  } else if (request_.needs_all != 0 || own.keeps_size != 0) {
    own.machines_needed = own.machines_max;
  }
}

void LocalMember::Take(const MemberMessage& message) {
  const MemberPosition& sender = message.status.position;
  // Ignore the messages of other jobs (`world`), and the own ones.
  if (sender.world != position().world || sender.id == position().id) return;
  if (message.to != 0 && message.to != position().id) return;     // 0: to all members
  const RemoteMember* const from = membership_.Receive(message);  // null if the table is full
  // Besides the status, a message may carry *notes*: the grant of a node rank, or gather data.
  for (const Note& note : message.notes) {
    if (from == nullptr || status_.has_left || !sender.has_rank()) break;
    if (const auto* grant = std::get_if<Grant>(&note)) assignment_.Take(*from, *grant);
    // Each restart of all machines begins a new generation. Their gathers must not mix.
    if (sender.generation == position().generation) gathers_.Take(*from, note);
  }
  Advance();
}

void LocalMember::Ended(const MemberMessageEnded& outcome) {
  sender_.Ended(outcome);
  if (has_open_request_ && status_.has_finished) return Advance();  // kFinish waits for this
  sender_.Flush(status_);
}

void LocalMember::Tick() {
  membership_.Tick();
  const absl::Time now = context_->now();
  // The script hangs if others have waited for it beyond its timeout. They then go on without it.
  // That clock runs only between the script's requests, and a timeout of 0 means none.
  const bool keeps_others_waiting = !has_open_request_ && request_.timeout_ms != 0 && IsAwaited();
  if (!keeps_others_waiting) unawaited_at_ = now;
  if (now > unawaited_at_ + absl::Milliseconds(request_.timeout_ms) && !status_.hangs) {
    status_.hangs = true;
    sender_.Announce(/*is_urgent=*/true);
  }
  Advance();
  if (has_open_request_ && now > requested_at_ + kWaitNoticeDelay && !has_reported_awaited_) {
    has_reported_awaited_ = true;
    ReportAwaited();
  }
}

void LocalMember::Leave() {
  if (std::exchange(status_.has_left, true)) return;
  has_open_request_ = false;
  left_at_ = context_->now();
  gathers_.Clear();
  sender_.Announce(/*is_urgent=*/true);
  Advance();
}

void LocalMember::Advance() {
  if (!status_.has_left) {
    assignment_.Advance(context_->now());
    const bool may_shrink = (position().is_elastic() || position().keeps_size != 0) &&
                            context_->now() > requested_at_ + kElasticStartTimeout;
    gathers_.Advance([this](const Wait& wait) { return SkipsGather(status_, wait); },
                     [&](const Key& key) {
                       return !(may_shrink && key == kFirstKey) &&
                              MustWaitForAll(key, request_, position(), membership_);
                     });
    barrier_.AnnounceProgress();
  }
  if (std::optional<Answer> answer = has_open_request_ ? TryAnswer() : std::nullopt) {
    const bool is_refused =
        answer->type == AnswerType::kRefused || answer->type == AnswerType::kExcluded;
    has_open_request_ = false;
    status_.awaited_barrier = 0;  // it no longer waits for the others to reach a barrier
    answered_at_ = context_->now();
    waited_ += answered_at_ - requested_at_;
    if (request_.type == RequestType::kBarrier && answer->type == AnswerType::kGo)
      waited_until_barrier_ = waited_;
    SendAnswer(*std::move(answer));
    if (is_refused) return Leave();
  }
  WEIGHTMESH_INVARIANT(!status_.has_left || (!has_open_request_ && status_.waits.empty()));
  WEIGHTMESH_INVARIANT(has_open_request_ || status_.has_left || status_.awaited_barrier == 0);
  ++status_.version;
  sender_.Flush(status_);
}

// Completes the answer with this member's position and the node ranks that train, and emits it.
void LocalMember::SendAnswer(Answer answer) {
  // The agent starts again if a machine is missing before the training. After a partition, only one
  // side may do so.
  if (position().keeps_size != 0 && position().has_rank() && status_.loop == Loop::kNotBegun)
    status_.position.machines_needed =
        HasQuorum(status_, membership_) ? 0 : position().machines / 2 + 1;
  answer.position = position();
  answer.may_restart = MayRestart(status_, membership_);
  answer.backup = OrderBackup(status_, membership_);
  answer.present = TrainingRanks(position(), membership_);
  if (status_.deals) answer.machines = DescribeMachines(status_, membership_);
  context_->Emit(AnswerAgent{attach_, std::make_shared<const Answer>(std::move(answer))});
}

// Whether `name` is that of this machine's replica, which begins with "RANK-NAME/".
bool LocalMember::HasReplica(const std::string& name) const {
  const int digits = static_cast<int>(absl::StrCat(position().machines - 1).size());
  return position().has_rank() && !status_.has_left &&
         name.starts_with(absl::StrFormat("%0*d-%s/", digits, position().node_rank, status_.name));
}

ScriptState LocalMember::DescribeScript() const {
  const bool is_waiting = has_open_request_ || IsPeeking();
  return {.ranks = {.first = static_cast<uint32_t>(status_.first_rank),
                    .count = static_cast<uint32_t>(status_.ranks),
                    .step_seconds = 1e-6F * static_cast<float>(status_.step_us),
                    .have_timed_out = status_.hangs,
                    .stored_step = status_.stored_step,
                    .samples = request_.samples},
          .is_waiting = is_waiting,
          .since = is_waiting ? waits_since_ : answered_at_,
          .waited = waited_until_barrier_,
          .messages = sender_.SendsByNode()};
}

// --- who waits for whom ---

bool LocalMember::IsPeeking() const {
  return request_.type == RequestType::kPeek && context_->now() < requested_at_ + kPeekPauseMax;
}

// Whether another machine waits for this one: at a barrier, in a gather, or for a restart.
bool LocalMember::IsAwaited() const {
  if (FindLoss(status_, membership_).has_value()) return true;
  return std::ranges::any_of(membership_.ranked(), [this](const auto& each) {
    const MemberStatus& theirs = each.second->status;
    const auto is_owed = [this](const Wait& wait) { return gathers_.Owes(wait.key); };
    return theirs.awaited_barrier > position().reached_barrier ||
           std::ranges::any_of(theirs.waits, is_owed);
  });
}

// The members for which the open request waits.
std::vector<const RemoteMember*> LocalMember::Awaited() const {
  std::vector<const RemoteMember*> awaited;
  for (const auto& [node_rank, other] : membership_.ranked()) {
    // A late machine is awaited only after this one has passed the barrier at which it begins.
    const bool trains =
        Trains(other->status) && other->position().first_barrier <= position().passed_barrier;
    bool is_awaited = false;
    if (request_.type == RequestType::kBarrier) {
      is_awaited = trains && barrier_.MustWaitFor(*other);
    } else if (request_.type == RequestType::kFinish) {
      const bool may_fail = status_.has_succeeded && (NeedsAllMachines(status_) || status_.deals) &&
                            IsExiting(other->status);
      const bool has_gone_on = other->position().step > position().step ||
                               (trains && other->position().count > position().count);
      is_awaited = (trains || may_fail) && !has_gone_on;
    } else {
      is_awaited = gathers_.Lacks(request_.key, *other);
    }
    if (is_awaited) awaited.push_back(other);
  }
  return awaited;
}

// --- answers ---

// Returns the answer to the open request, or nothing while it must wait. An empty Answer means go.
std::optional<Answer> LocalMember::TryAnswer() {
  if (membership_.is_replaced() || membership_.is_dropped()) {
    const char* const text = "the others have given this machine's ranks up while it was silent";
    if (position().keeps_size != 0 && !status_.has_finished) return JoinAgain(text);
    return Answer{.type = AnswerType::kExcluded, .text = text};
  }
  if (request_.type == RequestType::kEnter) return TryAnswerEnter();
  if (request_.type == RequestType::kBegin) return AnswerBegin();
  if (request_.type == RequestType::kGather) {
    if (auto values = gathers_.Result(request_.key)) return TryAnswerGather(*std::move(values));
    // The gather of init_process_group belongs to the job's start, and has its timeout.
    if (request_.key == kFirstKey) return TryAnswerEnter();
  }
  // The request cannot end while others wait for this machine in an earlier gather.
  if (const std::optional<Key> key =
          FindGatherToJoinFirst(request_, position(), membership_, gathers_))
    return Answer{AnswerType::kGatherFirst, *key};
  if (request_.type == RequestType::kPeek)
    return position().first_barrier == kNone ? EndIfNothingToJoin().value_or(Answer{}) : Answer{};
  if (request_.type == RequestType::kGather) return std::nullopt;
  if (request_.type == RequestType::kJoin) return TryAnswerJoin();
  return request_.type == RequestType::kFinish ? TryAnswerFinish() : TryAnswerBarrier();
}

// A complete result is right whatever has happened since, such as an operator's stop. If a machine
// has skipped the script's collective at its exit, its exit code tells whether it is lost.
std::optional<Answer> LocalMember::TryAnswerGather(std::map<uint32_t, std::string> values) {
  const bool is_of_script = request_.key.purpose == Purpose::kScript;
  const bool has_news = is_of_script && position().count <= request_.key.count;
  if (is_of_script) status_.position.count = request_.key.count + 1;
  if (values.size() < position().machines) {
    if (std::optional<Answer> end = EndForLoss()) return end;
    const auto is_exiting = [](const auto& each) { return IsExiting(each.second->status); };
    if (is_of_script && NeedsAllMachines(status_) &&
        std::ranges::any_of(membership_.ranked(), is_exiting)) {
      if (has_news) sender_.Announce(/*is_urgent=*/true);  // so that it stops waiting for this one
      return std::nullopt;
    }
  }
  return Answer{.key = request_.key, .values = std::move(values)};
}

// A framework that resumed with another world size would repeat or skip data in silence. Its
// machine learns only here that the script has one, so a small world has to start again.
Answer LocalMember::AnswerBegin() {
  const MemberPosition& own = position();
  const uint64_t filled =
      own.keeps_size != 0 ? TrainingRanks(own, membership_).size() : own.machines;
  if (status_.deals ? own.machines == own.machines_max : filled >= own.machines_needed) return {};
  return {.type = AnswerType::kLost,
          .text = status_.deals
                      ? absl::StrCat("the script's Trainer cannot change its world size later, so "
                                     "it gets the ranks of all ",
                                     own.machines_max, " machines")
                      : absl::StrCat("the script's work cannot be dealt to other machines, so it "
                                     "needs all ",
                                     own.machines_needed, " machines"),
          .recovery =
              own.step == 0 ? Recovery::kRestart : ChooseRecovery(status_, membership_, restarts_)};
}

std::optional<Answer> LocalMember::EndForLoss() {
  std::optional<Loss> loss = FindLoss(status_, membership_);
  if (!loss.has_value()) return std::nullopt;
  if (!HasQuorum(status_, membership_)) {
    // More than half of all node ranks cannot be on the other side, too.
    const uint64_t needed = status_.deals ? position().machines / 2 + 1 : position().machines;
    status_.position.machines_needed = std::max(position().machines_needed, needed);
  }
  status_.lost_rank = loss->node_rank;
  sender_.Announce(/*is_urgent=*/true);
  return Answer{.type = AnswerType::kLost,
                .text = std::move(loss->text),
                .recovery = ChooseRecovery(status_, membership_, restarts_)};
}

std::optional<Answer> LocalMember::TryAnswerBarrier() {
  if (std::optional<Answer> end = EndForLoss()) return end;
  if (!Awaited().empty()) {
    barrier_.AnnounceWait();
    return std::nullopt;
  }
  barrier_.Pass();
  if (std::string warning = stragglers_.CheckStep(status_, membership_); !warning.empty())
    SendAnswer({.type = AnswerType::kNotice, .text = std::move(warning)});
  return Answer{};
}

// kFinish waits for the machines that still train and have not passed this one's last step. It also
// waits for the `expected` ranks, which are taken by machines that have not been heard from yet.
// And the others must have heard that this one has finished, or they would take it for lost.
std::optional<Answer> LocalMember::TryAnswerFinish() {
  if (std::optional<Answer> end = EndForLoss()) return end;
  const bool have_all_finished =
      Awaited().empty() && membership_.expected().empty() && sender_.IsDone();
  if (have_all_finished || context_->now() >= requested_at_ + kExitBarrierMax) return Answer{};
  return std::nullopt;
}

// Handles the job's start, for kEnter and for the first gather. It refuses the machine if the
// others have not all come within kStartTimeout.
std::optional<Answer> LocalMember::TryAnswerEnter() {
  const absl::Time now = context_->now();
  if (request_.type == RequestType::kEnter) {
    if (position().has_rank()) return Answer{.text = assignment_.join_info};
    if (auto refusal = assignment_.Refusal(now)) return refusal;
    // The start does not time out while the others' scripts run.
    if (assignment_.IsRestartable() || assignment_.IsLoading()) others_ran_at_ = now;
    if (std::string notice = assignment_.TakeNotice(now); !notice.empty()) {
      has_reported_awaited_ = true;
      SendAnswer({.type = AnswerType::kNotice, .text = std::move(notice)});
    }
  }
  const absl::Duration waited = now - std::max(requested_at_, others_ran_at_);
  const bool all_have_entered =
      position().has_rank() && assignment_.Count() >= position().founders();
  if (waited < kStartTimeout || all_have_entered) return std::nullopt;
  return Answer{
      .type = AnswerType::kRefused,
      .text = absl::StrCat("the job has not started within 10 minutes, with ", assignment_.Count(),
                           " of ", PlanNextWorld(status_, membership_).needed,
                           " machines: start all of them with --ddp, and one as node rank 0")};
}

// Tells the user what a long request waits for. At the end and after an average a long wait is
// normal, because another machine saves or evaluates, so nothing is said then.
void LocalMember::ReportAwaited() {
  const std::vector<const RemoteMember*> awaited = Awaited();
  if (request_.type == RequestType::kFinish || barrier_.is_strict()) return;
  if (position().has_rank() && !awaited.empty()) {
    SendAnswer({.type = AnswerType::kNotice,
                .text = absl::StrCat("this machine waits for the script of ",
                                     NameOf(awaited[0]->status))});
  } else if (position().count == 0) {
    SendAnswer({.type = AnswerType::kNotice,
                .text = absl::StrCat(
                    "this machine waits for the job's start: ", assignment_.Count(), " of ",
                    PlanNextWorld(status_, membership_).needed, " machines are there")});
  }
}

}  // namespace weightmesh::collective
