// When a request is answered, and with what.
#include "daemon/core/collective/seat.h"

#include <algorithm>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_format.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh::collective {
namespace {

// That of init_process_group. The others wait there for a machine that is being fixed.
constexpr Key kFirstKey = {};
constexpr absl::Duration kStartPatience = absl::Minutes(10);
// A broadcast has no estimate, so it outlasts a longer outage of its source.
constexpr absl::Duration kSourceAwaited = absl::Seconds(30);
constexpr absl::Duration kExitBarrierMax = absl::Minutes(5);  // as torchrun's
constexpr absl::Duration kQuietWait = absl::Minutes(2);
constexpr absl::Duration kJudgedStepMin = absl::Milliseconds(20);
// A script that waits for weights within a step peeks once a second.
constexpr absl::Duration kPeekPauseMax = absl::Seconds(3);
// A machine is named if its steps are so much longer than usual, and have cost that time.
constexpr double kSlowFactor = 1.5;
constexpr absl::Duration kSlowLossMin = absl::Seconds(3);

bool Trains(const SeatStatus& status) { return !status.has_finished && !status.hangs; }

std::string NameOf(const SeatStatus& status) {
  const uint64_t first = status.place.seat * status.place.ranks;
  if (status.place.ranks == 1) return absl::StrCat(status.name, " (rank ", first, ")");
  return absl::StrCat(status.name, " (ranks ", first, " to ", first + status.place.ranks - 1, ")");
}

}  // namespace

Seat::Seat(AttachId attach, const Request& entry, NodeContext* context,
           std::deque<SendLetter>* local)
    : attach_(attach),
      context_(context),
      status_{.place = entry.place,
              .name = CleanText(entry.value, kNameBytesMax),
              .saved_step = entry.terms.saved_step},
      courier_(attach, context, local),
      terms_(entry.terms) {
  if (place().is_seated()) roster_.Expect(entry.present);
}

std::string Seat::FindFault(const Request& request) const {
  const Ask ask = request.terms.ask;
  if (is_open_ || ask == Ask::kEnter || status_.waits.size() >= kWaitsMax) {
    return "the request is not due now; install the same release of the daemon and the package";
  }
  const size_t most = ask == Ask::kBegin
                          ? kMemoBytesMax
                          : std::min(kValueBytesMax, kGatherBytesMax / place().machines);
  if (request.value.size() <= most) return "";
  return absl::StrCat("a value of ", request.value.size(), " bytes is beyond the limit of ", most);
}

void Seat::Take(const Request& request) {
  if (status_.has_left) return;
  if (std::string fault = FindFault(request); !fault.empty()) {
    Say({.reply = Reply::kRefused, .text = std::move(fault)});
    return Leave();
  }
  if (request.terms.ask != Ask::kPeek || !IsPeeking()) waits_since_ = context_->now();
  terms_ = request.terms;
  is_open_ = true;
  asked_at_ = unawaited_at_ = context_->now();
  has_named_awaited_ = false;
  status_.place.step = terms_.step;
  status_.step_us = terms_.step_us;
  bool has_news = std::exchange(status_.hangs, false);
  has_news |= std::exchange(status_.saved_step, terms_.saved_step) != terms_.saved_step;
  if (terms_.ask == Ask::kBegin) {
    seating_.memo = request.value;
    const Loop unmovable = terms_.restarts != 0 ? Loop::kRestartable : Loop::kPlain;
    status_.loop = request.value.empty() ? unmovable : Loop::kMovable;
    has_news = true;
  } else if (terms_.ask == Ask::kGate) {
    status_.place.count = terms_.key.count;
    status_.place.reached_gate = terms_.step + 1;
    has_news |= has_met_;
  } else if (terms_.ask == Ask::kGather) {
    status_.place.count = std::max(place().count, terms_.key.count);  // it skips those between
    has_met_ |= terms_.key.purpose == Purpose::kMeeting;
    gathers_.Give(terms_.key, request.value);
  } else if (terms_.ask == Ask::kJoin) {
    AskForWelcome();
  } else if (terms_.ask == Ask::kFinish) {
    status_.has_finished = has_news = true;
  }
  if (has_news) courier_.Announce(/*is_urgent=*/true);
  Advance();
}

void Seat::Take(const Letter& letter) {
  const Place& sender = letter.status.place;
  if (sender.world != place().world || sender.id == place().id) return;
  if (letter.to != 0 && letter.to != place().id) return;
  const Other* const from = roster_.Hear(letter);
  for (const Note& note : letter.notes) {
    if (from == nullptr || status_.has_left || !sender.is_seated()) break;
    if (const auto* grant = std::get_if<Grant>(&note)) seating_.Take(*from, *grant);
    if (sender.generation == place().generation) gathers_.Take(*from, note);
  }
  Advance();
}

void Seat::Ended(uint64_t call, bool has_arrived) {
  courier_.Ended(call, has_arrived);
  courier_.Flush(status_);
}

void Seat::Tick() {
  roster_.Tick();
  const absl::Time now = context_->now();
  if (is_open_ || terms_.patience_ms == 0 || !IsAwaited()) unawaited_at_ = now;
  if (now > unawaited_at_ + absl::Milliseconds(terms_.patience_ms) &&
      !std::exchange(status_.hangs, true)) {
    courier_.Announce(/*is_urgent=*/true);
  }
  Advance();
  if (is_open_ && now > asked_at_ + kQuietWait && !std::exchange(has_named_awaited_, true)) {
    NameAwaited();
  }
}

void Seat::Leave() {
  if (std::exchange(status_.has_left, true)) return;
  is_open_ = false;
  left_at_ = context_->now();
  gathers_.Clear();
  courier_.Announce(/*is_urgent=*/true);
  Advance();
}

void Seat::Advance() {
  if (!status_.has_left) {
    seating_.Advance(context_->now());
    gathers_.Advance([this](const Wait& wait) { return Skips(wait); },
                     [this](const Key& key) { return Insists(key); });
    ReportGate();
  }
  if (std::optional<Answer> answer = is_open_ ? Conclude() : std::nullopt) {
    const bool is_refused = answer->reply >= Reply::kRefused;
    is_open_ = false;
    status_.awaited_gate = 0;
    answered_at_ = context_->now();
    waited_ += answered_at_ - asked_at_;
    if (terms_.ask == Ask::kGate && answer->reply == Reply::kGo) waited_until_gate_ = waited_;
    Say(*std::move(answer));
    if (is_refused) return Leave();
  }
  ++status_.version;
  courier_.Flush(status_);
}

void Seat::Say(Answer answer) {
  std::set<uint32_t> present = roster_.expected();
  if (place().is_seated()) present.insert(place().seat);
  for (const auto& [id, other] : roster_.all()) {
    const Place& theirs = other.place();
    if (!theirs.is_seated() || theirs.generation != place().generation) continue;
    const bool is_there = other.status.has_finished ? theirs.step >= place().step
                                                    : other.epoch != 0 && !other.status.hangs;
    const bool has_begun = theirs.first_gate <= std::max(place().passed_gate, place().first_gate);
    if (is_there && has_begun) present.insert(theirs.seat);
  }
  answer.place = place();
  // After a new connection, the wish would count as the agent's own.
  if (status_.volunteers) answer.place.seat = kNone;
  answer.may_restart = seating_.MayRestart();
  answer.present.assign(present.begin(), present.end());
  context_->Emit(AnswerSeat{attach_, std::make_shared<const Answer>(std::move(answer))});
}

bool Seat::HasReplica(const std::string& name) const {
  const int digits = static_cast<int>(absl::StrCat(place().machines - 1).size());
  return place().is_seated() && !status_.has_left &&
         name.starts_with(absl::StrFormat("%0*d-%s/", digits, place().seat, status_.name));
}

ScriptState Seat::DescribeScript() const {
  const bool is_waiting = is_open_ || IsPeeking();
  return {.ranks = {.first = static_cast<uint32_t>(place().seat * place().ranks),
                    .count = static_cast<uint32_t>(place().ranks),
                    .step_seconds = 1e-6F * static_cast<float>(status_.step_us),
                    .have_timed_out = status_.hangs},
          .is_waiting = is_waiting,
          .since = is_waiting ? waits_since_ : answered_at_,
          .waited = waited_until_gate_,
          .letters = courier_.SendsByNode()};
}

// --- who waits for whom ---

bool Seat::IsPeeking() const {
  return terms_.ask == Ask::kPeek && context_->now() < asked_at_ + kPeekPauseMax;
}

bool Seat::Skips(const Wait& wait) const {
  if (!Trains(status_) || place().first_gate == kNone) return true;
  if (wait.key.purpose == Purpose::kScript) {
    return wait.key.count < place().count || wait.passed_gate < place().first_gate;
  }
  const uint64_t gate = wait.key.step + 1;
  return wait.key.purpose == Purpose::kWelcome &&
         (gate <= place().passed_gate || gate < place().first_gate);
}

bool Seat::Insists(const Key& key) const {
  if (key != kFirstKey)
    return key == terms_.key && roster_.MayReturn(terms_.source, kSourceAwaited);
  return std::ranges::none_of(roster_.seated(),
                              [](const auto& each) { return each.second->place().count > 0; });
}

std::optional<Key> Seat::FindSummons() const {
  const Key& own = terms_.key;
  const auto is_due = [&](const Key& key) {
    if (terms_.ask == Ask::kPeek) return key.purpose != Purpose::kScript;
    if (key.purpose == Purpose::kWelcome)
      return terms_.ask == Ask::kGate && key.step == terms_.step;
    if (key.purpose != Purpose::kMeeting) return false;
    if (terms_.ask == Ask::kGather && own.purpose != Purpose::kWelcome) return key < own;
    return terms_.ask == Ask::kJoin || (key.count <= place().count && key.step <= terms_.step);
  };
  std::optional<Key> first;
  for (const auto& [seat, other] : roster_.seated()) {
    for (const Wait& wait : other->status.waits) {
      if (is_due(wait.key) && gathers_.Owes(wait.key))
        first = std::min(first.value_or(wait.key), wait.key);
    }
  }
  return first;
}

bool Seat::IsAwaited() const {
  return std::ranges::any_of(roster_.seated(), [this](const auto& each) {
    const SeatStatus& theirs = each.second->status;
    const auto is_owed = [this](const Wait& wait) { return gathers_.Owes(wait.key); };
    return theirs.awaited_gate > place().reached_gate || std::ranges::any_of(theirs.waits, is_owed);
  });
}

// After a meeting one machine may evaluate for long, and the others wait for it as under torchrun.
uint64_t Seat::Lead() const {
  if (has_met_) return 0;
  const absl::Duration step = std::max(absl::Microseconds(terms_.step_us), kJudgedStepMin);
  return kLeadSteps + 2 * courier_.delay() / step;
}

// A machine with fewer batches in an epoch waits in the script's next collective. A machine may
// also leave a gate out, while its script has perturbed the weights.
bool Seat::IsBehindGate(const Other& other) const {
  const auto is_ahead = [this](const Wait& wait) {
    return wait.key.purpose == Purpose::kScript && wait.key.count >= place().count;
  };
  return std::max(other.place().reached_gate, other.place().step) + Lead() < place().reached_gate &&
         std::ranges::none_of(other.status.waits, is_ahead);
}

std::vector<const Other*> Seat::Awaited() const {
  std::vector<const Other*> awaited;
  for (const auto& [seat, other] : roster_.seated()) {
    const bool trains = Trains(other->status) && other->place().first_gate <= place().passed_gate;
    if (terms_.ask == Ask::kGate     ? trains && IsBehindGate(*other)
        : terms_.ask == Ask::kFinish ? trains && other->place().step <= place().step
                                     : gathers_.Lacks(terms_.key, *other)) {
      awaited.push_back(other);
    }
  }
  return awaited;
}

void Seat::ReportGate() {
  const uint64_t gate = place().reached_gate;
  const bool is_urgent = std::ranges::any_of(roster_.seated(), [&](const auto& each) {
    const uint64_t awaited = each.second->status.awaited_gate;
    return reported_gate_ < awaited && awaited <= gate;
  });
  if (!is_urgent && gate < reported_gate_ + kLeadSteps / 2) return;
  reported_gate_ = gate;
  courier_.Announce(is_urgent);
}

// --- answers ---

std::optional<Answer> Seat::Conclude() {
  if (roster_.is_replaced()) {
    return Answer{.reply = Reply::kNoPlace,
                  .text = "another machine has taken this one's ranks while it was cut off"};
  }
  if (terms_.ask == Ask::kEnter) return ConcludeEntry();
  if (terms_.ask == Ask::kBegin) return Answer{};
  if (terms_.ask == Ask::kGather) {
    if (auto values = gathers_.Result(terms_.key)) {
      if (terms_.key.purpose == Purpose::kScript) status_.place.count = terms_.key.count + 1;
      return Answer{.key = terms_.key, .values = *std::move(values)};
    }
    if (terms_.key == kFirstKey) return ConcludeEntry();
  }
  if (const std::optional<Key> key = FindSummons()) return Answer{Reply::kSummons, *key};
  if (terms_.ask == Ask::kPeek) return Answer{};
  if (terms_.ask == Ask::kGather) return std::nullopt;
  if (terms_.ask == Ask::kJoin) return ConcludeJoin();
  const bool waits = !Awaited().empty();
  if (terms_.ask == Ask::kFinish) {
    const bool is_over =
        (!waits && roster_.expected().empty()) || context_->now() >= asked_at_ + kExitBarrierMax;
    return is_over ? std::optional(Answer{}) : std::nullopt;
  }
  if (waits) {
    const uint64_t gate = place().reached_gate - Lead();
    if (std::exchange(status_.awaited_gate, gate) != gate) courier_.Announce(/*is_urgent=*/true);
    return std::nullopt;
  }
  status_.place.passed_gate = place().reached_gate;
  has_met_ = false;
  NameSlowest();
  return Answer{};
}

std::optional<Answer> Seat::ConcludeEntry() {
  const absl::Time now = context_->now();
  if (terms_.ask == Ask::kEnter) {
    if (place().is_seated()) return Answer{.text = seating_.memo};
    if (auto refusal = seating_.Refusal(now)) return refusal;
    if (seating_.IsRestartable() || seating_.IsLoading()) others_ran_at_ = now;
    if (std::string notice = seating_.TakeNotice(now); !notice.empty()) {
      has_named_awaited_ = true;
      Say({.reply = Reply::kNotice, .text = std::move(notice)});
    }
  }
  const absl::Duration waited = now - std::max(asked_at_, others_ran_at_);
  const bool all_load = place().is_seated() && seating_.Count() >= place().machines;
  if (waited < kStartPatience || all_load) return std::nullopt;
  return Answer{
      .reply = Reply::kRefused,
      .text = absl::StrCat("the job has not started within 10 minutes, with ", seating_.Count(),
                           " of ", place().machines,
                           " machines: start all of them with --ddp, and one as node rank 0")};
}

// The welcome is at a gate that nobody has reached yet.
void Seat::AskForWelcome() {
  Place& own = status_.place;
  if (own.first_gate == kNone) {
    for (const auto& [seat, other] : roster_.seated()) {
      own.reached_gate = std::max(own.reached_gate, other->place().reached_gate);
      terms_.step_us = std::max(terms_.step_us, other->status.step_us);
    }
    has_met_ = false;
    own.reached_gate += Lead();
    own.first_gate = own.reached_gate;
  }
  terms_.key = {0, Purpose::kWelcome, std::max<uint64_t>(own.first_gate, 1) - 1};
  gathers_.Give(terms_.key, "");
}

// Only a machine that gives its position has a value that is not empty.
std::optional<Answer> Seat::ConcludeJoin() {
  auto values = gathers_.Result(terms_.key);
  if (!values.has_value()) return std::nullopt;
  std::erase_if(*values, [](const auto& each) { return each.second.empty(); });
  if (!values->empty()) return Answer{.key = terms_.key, .values = *std::move(values)};
  if (seating_.IsClosed()) return ClosedWorld();
  if (std::ranges::none_of(roster_.seated(), [](const auto& each) {
        return Trains(each.second->status) && each.second->status.loop == Loop::kMovable;
      })) {
    return Answer{.reply = Reply::kNoPlace,
                  .text = "the job has ended before this machine was ready to train"};
  }
  status_.place.first_gate = kNone;
  AskForWelcome();
  return std::nullopt;
}

void Seat::NameSlowest() {
  std::vector<const SeatStatus*> all = {&status_};
  for (const auto& [seat, other] : roster_.seated()) {
    if (seat < place().seat) return;  // one machine says it
    if (Trains(other->status) && other->status.step_us != 0) all.push_back(&other->status);
  }
  std::ranges::stable_sort(all, {}, &SeatStatus::step_us);
  const absl::Duration usual = absl::Microseconds(all[(all.size() - 1) / 2]->step_us);
  const absl::Duration longest = absl::Microseconds(all.back()->step_us);
  const bool is_slow =
      status_.step_us != 0 && longest > kSlowFactor * std::max(usual, kJudgedStepMin);
  lost_to_slowest_ = is_slow ? lost_to_slowest_ + longest - usual : absl::ZeroDuration();
  if (lost_to_slowest_ < kSlowLossMin || !named_slow_.insert(all.back()->place.seat).second) return;
  Say({.reply = Reply::kNotice,
       .text = absl::StrCat(NameOf(*all.back()), " is slow, and sets the pace: its step takes ",
                            absl::ToInt64Milliseconds(longest), " ms, and the others' ",
                            absl::ToInt64Milliseconds(usual),
                            " ms. Replace it, or port the script to mesh.until, in which a slow "
                            "machine skips steps")});
}

// At the end, and after a meeting, a long wait is for a machine that saves or evaluates.
void Seat::NameAwaited() {
  const std::vector<const Other*> awaited = Awaited();
  if (terms_.ask == Ask::kFinish || has_met_) return;
  if (place().is_seated() && !awaited.empty()) {
    Say({.reply = Reply::kNotice,
         .text =
             absl::StrCat("this machine waits for the script of ", NameOf(awaited[0]->status))});
  } else if (place().count == 0) {
    Say({.reply = Reply::kNotice,
         .text = absl::StrCat("this machine waits for the job's start: ", seating_.Count(), " of ",
                              place().machines, " machines are there")});
  }
}

}  // namespace weightmesh::collective
