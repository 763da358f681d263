// Chooses whose initial weights a new run takes, and from whom each other replica pulls each
// segment of them (first_weights.h). Replicas that lack the weights pass segments on to each other,
// so no link carries more than one model.
#include "daemon/core/run/first_weights.h"

#include <algorithm>
#include <map>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// After this many passes the own site has failed, and any holder will do.
constexpr uint32_t kPassesBySite = 3;

// Those of one site.
struct Founders {
  std::vector<uint32_t> holders;
  std::vector<uint32_t> takers;

  // The taker by which `segment` enters the site.
  uint32_t EntryOf(uint32_t segment) const { return takers[segment % takers.size()]; }
};

uint32_t SourceAmong(const std::vector<uint32_t>& holders, const std::vector<uint32_t>& takers,
                     uint32_t own, uint32_t segment, uint32_t pass) {
  // The segments that a pass has left are evenly spaced. In turns they might all get one holder.
  if (pass > 0) return holders[(Hash64({segment, own}) + pass) % holders.size()];
  if (holders.size() >= takers.size()) return holders[(segment + own) % holders.size()];
  // Each relay has one holder. So a slow holder delays only some sources, which become stragglers.
  const size_t relay = segment % takers.size();
  return takers[relay] == own ? holders[relay % holders.size()] : takers[relay];
}

// A checkpoint of the run itself goes before one of another run, if all daemons know of that.
bool Precedes(const ReplicaInfo& a, const ReplicaInfo& b, bool knows_foreign) {
  if (knows_foreign && a.is_foreign != b.is_foreign && a.first_step != 0 && b.first_step != 0) {
    return b.is_foreign;
  }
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

bool AreForeign(const Run& run, uint64_t tag) {
  return std::any_of(run.members().begin(), run.members().end(), [tag](const auto& entry) {
    return entry.second.info.weights_tag == tag && entry.second.info.is_foreign;
  });
}

FirstWeights ChooseFirstWeights(const Run& run, const Member& own) {
  using Action = FirstWeights::Action;
  std::vector<const Member*> present;
  size_t lost = 0;
  const Member* winner = &own;
  const Member* first_of_all = &own;  // the lost ones included
  bool all_equal = true;
  bool others_train = false;
  const bool knows_foreign =
      std::all_of(run.members().begin(), run.members().end(),
                  [](const auto& entry) { return entry.second.info.knows_tree; });
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    if (!IsLive(info.state) || info.state == ReplicaState::kJoining) continue;
    const bool is_equal = info.weights_tag == own.info.weights_tag;
    all_equal &= is_equal;
    if (Precedes(info, first_of_all->info, knows_foreign)) first_of_all = &member;
    if (member.host_gone || member.node.IsZero()) {
      ++lost;
    } else if (info.copies) {
      present.push_back(&member);
      if (Precedes(info, winner->info, knows_foreign)) winner = &member;
    } else if (is_equal) {
      return {Action::kEqual, info.weights_tag, {}, {}};
    } else {
      others_train = true;
    }
  }
  FirstWeights weights{
      others_train ? Action::kJoin : Action::kWait, winner->info.weights_tag, {}, {}};
  // Of two parts of a mesh only one may choose, or two different models would train as one run.
  const bool may_choose =
      present.size() > lost || (present.size() == lost && winner == first_of_all);
  if (others_train || !(may_choose || all_equal)) return weights;
  for (const Member* member : present) {
    const bool holds = member->info.weights_tag == weights.tag;
    (holds ? weights.holders : weights.takers).push_back(member->number);
  }
  weights.action = weights.takers.empty() ? Action::kEqual : Action::kCopy;
  return weights;
}

std::vector<uint32_t> FirstWeightsSources(const FirstWeights& weights, const RoundView& view,
                                          uint32_t own, uint32_t segments, uint32_t pass) {
  const auto site_of = [&view, pass](uint32_t number) -> uint64_t {
    const bool by_site = pass < kPassesBySite && view.SiteOf(number, number) == SourceSite::kOwn;
    return by_site ? view.view().site_hashes()[view.RankOf(number)] : 0;
  };
  std::map<uint64_t, Founders> sites;
  for (uint32_t holder : weights.holders) sites[site_of(holder)].holders.push_back(holder);
  for (uint32_t taker : weights.takers) sites[site_of(taker)].takers.push_back(taker);
  const Founders& here = sites[site_of(own)];
  std::vector<uint32_t> sources;
  for (uint32_t segment = 0; segment < segments; ++segment) {
    if (!here.holders.empty()) {
      sources.push_back(SourceAmong(here.holders, here.takers, own, segment, pass));
    } else if (here.EntryOf(segment) != own) {
      sources.push_back(here.EntryOf(segment));
    } else {
      std::vector<uint32_t> entries;
      for (const auto& [hash, site] : sites) {
        if (site.holders.empty()) entries.push_back(site.EntryOf(segment));
      }
      sources.push_back(SourceAmong(weights.holders, entries, own, segment, pass));
    }
  }
  return sources;
}

}  // namespace weightmesh
