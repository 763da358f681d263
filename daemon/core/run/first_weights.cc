// Chooses the initial weights of a new run, and plans how they spread. The replicas that start a
// run (its *founders*) may come with different weights. Each founder's daemon calls these pure
// functions on the others' reports, and all reach the same choice.
//
// A *tag* is a hash of a founder's weights. The founder that sorts first by Precedes is the
// *winner*. Founders with its tag are *holders*, and the others are *takers*. A taker pulls the
// model segment by segment, in one or more attempts called *passes*. Takers relay segments to each
// other, so that the holders need not send the model to each of them. A segment enters each *site*
// (machines that share an uplink) only once, unless pulls fail.
//
// A founder reports its weights_tag, their training step (first_step, 0 if untrained), and
// `copies`, which is true until it begins to train. Replicas are named by their numbers in the
// run's list.
#include "daemon/core/run/first_weights.h"

#include <algorithm>
#include <map>

#include "daemon/core/base/hash.h"

namespace weightmesh {
namespace {

// If a taker still lacks segments after this many passes, its own site cannot supply them. From
// then on it ignores sites, and pulls from any holder.
constexpr uint32_t kPassesBySite = 3;

// The founders of one site.
struct Founders {
  std::vector<uint32_t> holders;
  std::vector<uint32_t> takers;

  // The taker by which `segment` enters the site.
  uint32_t EntryOf(uint32_t segment) const { return takers[segment % takers.size()]; }
};

// From whom the taker `own` pulls `segment`. In the first pass, if takers outnumber holders, one
// taker pulls the segment from a holder and relays it to the others. Otherwise it is a holder.
uint32_t SourceAmong(const std::vector<uint32_t>& holders, const std::vector<uint32_t>& takers,
                     uint32_t own, uint32_t segment, uint32_t pass) {
  // The segments that a failed source has left are evenly spaced, so round robin might give them
  // all to one holder. A hash spreads them.
  if (pass > 0) return holders[(Hash64({segment, own}) + pass) % holders.size()];
  if (holders.size() >= takers.size()) return holders[(segment + own) % holders.size()];
  // Each relay pulls from only one holder, so that a slow holder delays only some of the relays.
  const size_t relay = segment % takers.size();
  return takers[relay] == own ? holders[relay % holders.size()] : takers[relay];
}

// Whether the weights of `a` are preferred to those of `b`. A checkpoint of this run goes before a
// *foreign* one, from another run. Then the higher step wins, and then the lower name.
bool Precedes(const ReplicaInfo& a, const ReplicaInfo& b) {
  if (a.is_foreign != b.is_foreign && a.first_step != 0 && b.first_step != 0) {
    return b.is_foreign;
  }
  return a.first_step != b.first_step ? a.first_step > b.first_step : a.name < b.name;
}

}  // namespace

// The highest training step that any founder reports for the weights `tag`.
uint64_t FirstStepOf(const Run& run, uint64_t tag) {
  uint64_t step = 0;
  for (const auto& [replica, member] : run.members()) {
    if (member.info.weights_tag == tag) step = std::max(step, member.info.first_step);
  }
  return step;
}

// Whether a founder has brought the weights `tag` from another run's checkpoint.
bool AreForeign(const Run& run, uint64_t tag) {
  return std::any_of(run.members().begin(), run.members().end(), [tag](const auto& entry) {
    return entry.second.info.weights_tag == tag && entry.second.info.is_foreign;
  });
}

// Returns what the founder `own` does next:
//
// - kEqual: train, because it has the run's weights.
// - kCopy: serve or pull the winner's weights.
// - kJoin: join as a late replica, because others already train from other weights.
// - kWait: nothing, because the founders that cannot be reached may be choosing other weights.
FirstWeights ChooseFirstWeights(const Run& run, const Member& own) {
  using Action = FirstWeights::Action;
  // The reachable founders that have not begun to train, and so still take part in the copy.
  std::vector<const Member*> present;
  size_t lost = 0;  // founders whose daemons cannot be reached
  const Member* winner = &own;
  const Member* first_of_all = &own;  // the winner if the lost founders counted, too
  bool all_equal = true;
  bool others_train = false;  // from other weights than this founder's
  for (const auto& [replica, member] : run.members()) {
    const ReplicaInfo& info = member.info;
    if (!IsLive(info.state) || info.state == ReplicaState::kJoining) continue;
    const bool is_equal = info.weights_tag == own.info.weights_tag;
    all_equal &= is_equal;
    if (Precedes(info, first_of_all->info)) first_of_all = &member;
    if (member.host_gone || member.node.IsZero()) {  // its daemon is dead, or was never heard from
      ++lost;
    } else if (info.copies) {
      present.push_back(&member);
      if (Precedes(info, winner->info)) winner = &member;
    } else if (is_equal) {
      // That founder already trains from the same weights as this one has.
      return {.action = Action::kEqual, .tag = info.weights_tag, .holders = {}, .takers = {}};
    } else {
      others_train = true;
    }
  }
  FirstWeights weights;
  weights.action = others_train ? Action::kJoin : Action::kWait;
  weights.tag = winner->info.weights_tag;
  // After a partition only one side may choose, or two different models would train as one run.
  // That is the larger side, or of equal sides the one with the overall winner.
  const bool may_choose =
      present.size() > lost || (present.size() == lost && winner == first_of_all);
  // If all founders have the same weights, both sides of a partition would choose alike.
  const bool must_wait = !may_choose && !all_equal;
  if (others_train || must_wait) return weights;
  for (const Member* member : present) {
    const bool holds = member->info.weights_tag == weights.tag;
    (holds ? weights.holders : weights.takers).push_back(member->number);
  }
  weights.action = weights.takers.empty() ? Action::kEqual : Action::kCopy;
  return weights;
}

// Returns, for each segment, the replica from which the taker `own` pulls it in this pass. `view`
// lists the run's replicas with their sites.
std::vector<uint32_t> FirstWeightsSources(const FirstWeights& weights, const RoundView& view,
                                          uint32_t own, uint32_t segments, uint32_t pass) {
  // Where sites are ignored, all replicas count as one site, 0.
  const auto site_of = [&view, pass](uint32_t number) -> uint64_t {
    // SiteOf a replica relative to itself is kOwn only if the view has sites, and contains that
    // replica.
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
      // This taker fetches the segment for its site. It and the entries of the other sites without
      // a holder relay among themselves, as the takers within a site do.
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
