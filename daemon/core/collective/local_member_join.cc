// The part of LocalMember that serves a *late* machine, which has got its rank after the training
// began. It needs the others' position in the training loop, the *join state*.
#include <algorithm>
#include <utility>

#include "daemon/core/collective/local_member.h"
#include "daemon/core/collective/member_queries.h"

namespace weightmesh::collective {

// A late machine asks for the others' position in the loop. It names a barrier that nobody can have
// passed yet, and all answer there.
void LocalMember::RequestJoinState() {
  if (position().first_barrier == kNone) barrier_.StartAheadOfOthers();  // sets first_barrier
  request_.key = {.count = 0,
                  .purpose = Purpose::kJoinState,
                  .step = std::max<uint64_t>(position().first_barrier, 1) - 1};
  gathers_.Contribute(request_.key, "");
}

// Only the machines that supply their position contribute a value that is not empty. If none has,
// all had passed the named barrier, and this machine asks again for a later one.
std::optional<Answer> LocalMember::TryAnswerJoin() {
  auto values = gathers_.Result(request_.key);
  if (!values.has_value()) return std::nullopt;
  std::erase_if(*values, [](const auto& each) { return each.second.empty(); });
  if (!values->empty()) return Answer{.key = request_.key, .values = *std::move(values)};
  if (std::optional<Answer> end = EndIfNothingToJoin()) return end;
  status_.position.first_barrier = kNone;
  RequestJoinState();
  return std::nullopt;
}

// A late machine must give its rank back when the others have left, or they could not restart.
std::optional<Answer> LocalMember::EndIfNothingToJoin() const {
  if (assignment_.HasPlainLoop()) return TooLateToJoin();  // nobody can join the others' loop
  const auto is_joinable = [](const auto& each) {
    return Trains(each.second->status) && each.second->status.loop == Loop::kJoinable;
  };
  if (std::ranges::any_of(membership_.ranked(), is_joinable)) return std::nullopt;
  const bool has_ended = std::ranges::any_of(membership_.all(), [this](const auto& each) {
    return each.second.status.has_finished && !each.second.status.was_signalled &&
           each.second.position().generation == position().generation;
  });
  if (position().keeps_size != 0 && !has_ended)
    return JoinAgain("the others have stopped before this machine was ready to train");
  return Answer{.type = AnswerType::kExcluded,
                .text = "the job has ended before this machine was ready to train"};
}

}  // namespace weightmesh::collective
