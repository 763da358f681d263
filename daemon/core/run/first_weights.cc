// The choice of the winner, and the tree along which its weights spread.
#include "daemon/core/run/first_weights.h"

#include <algorithm>

namespace weightmesh {
namespace {

bool Precedes(const ReplicaInfo& a, const ReplicaInfo& b) {
  return a.first_step != b.first_step ? a.first_step > b.first_step : a.name < b.name;
}

}  // namespace

uint64_t FirstStepOf(const Run& run, uint64_t tag) {
  uint64_t step = 0;
  for (const auto& [replica, member] : run.members()) {
    if (member.info.weights_tag == tag) step = std::max(step, member.info.first_step);
  }
  return step;
}

FirstWeights ChooseFirstWeights(const Run& run, const Member& own) {
  using Verdict = FirstWeights::Verdict;
  std::vector<const Member*> present;
  size_t lost = 0;
  const Member* winner = &own;
  const Member* first_of_all = &own;  // the lost ones included
  bool all_equal = true;
  bool others_train = false;
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    if (!IsLive(info.state) || info.state == ReplicaState::kJoining) continue;
    const bool is_equal = info.weights_tag == own.info.weights_tag;
    all_equal &= is_equal;
    if (Precedes(info, first_of_all->info)) first_of_all = &member;
    if (member.host_gone || member.node.IsZero()) {
      ++lost;
    } else if (info.copies) {
      present.push_back(&member);
      if (Precedes(info, winner->info)) winner = &member;
    } else if (is_equal) {
      return {Verdict::kEqual, info.weights_tag, {}, {}};
    } else {
      others_train = true;
    }
  }
  FirstWeights weights{
      others_train ? Verdict::kJoin : Verdict::kWait, winner->info.weights_tag, {}, {}};
  // Of two parts of a mesh only one may choose, or two different models would train as one run.
  const bool may_choose =
      present.size() > lost || (present.size() == lost && winner == first_of_all);
  if (others_train || !(may_choose || all_equal)) return weights;
  for (const Member* member : present) {
    const bool holds = member->info.weights_tag == weights.tag;
    (holds ? weights.holders : weights.takers).push_back(member->number);
  }
  weights.verdict = weights.takers.empty() ? Verdict::kEqual : Verdict::kCopy;
  return weights;
}

uint32_t FirstWeightsSource(const FirstWeights& weights, uint32_t own, uint32_t segment,
                            uint32_t pass) {
  const size_t takers = weights.takers.size();
  const size_t holders = weights.holders.size();
  if (pass > 0 || holders >= takers) return weights.holders[(segment + own + pass) % holders];
  const uint32_t relay = weights.takers[segment % takers];
  return relay == own ? weights.holders[(segment / takers + own) % holders] : relay;
}

}  // namespace weightmesh
