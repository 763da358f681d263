// Lets a replica on a slow link take part in only some gossip exchanges, so that it does not delay
// the others. The fraction in which it takes part is its *share*, 1 / 2^halvings. This file decides
// for which rounds and segments (slices of the model) such a replica has its *turn*. It also
// collects the link measurements from which ShareRule chooses this machine's share.
//
// A *view* lists the replicas of one round, and a *rank* is an index into it. A *site* is a group
// of machines that share an uplink.
//
// MeterTransfer records each transfer that ends, and JudgeLink runs at each publish. The resulting
// share reaches the other daemons in the replica's report. SharesToFollow puts all shares into a
// view, and HasTurn applies them. A *number* names a replica in the run's list of members.
// IsPresent means that a replica is in the run, and its daemon is not known to be dead.
#include "daemon/core/run/shares.h"

#include <algorithm>
#include <set>
#include <utility>

#include "absl/strings/str_cat.h"
#include "proto/shortfall.h"

namespace weightmesh {
namespace {

// The link is judged over windows of at least this many rounds and this time. Shorter ones would
// react to single bursts.
constexpr uint64_t kShareWindowRounds = 2;
constexpr absl::Duration kShareWindowTime = absl::Seconds(1);

// Whether the replica's site has at most a quarter of the replicas, or only this one.
bool IsAtSmallSite(const View& view, uint32_t rank) {
  return view.SiteSize(rank) <= std::max(view.size() / 4, 1U);
}

// One entry for each other machine. Empty if some replica takes no shares.
std::vector<LinkShare> SharesOfOtherMachines(const Run& run, NodeId own) {
  std::vector<LinkShare> shares;
  std::set<NodeId> nodes = {own};
  for (const auto& [replica, member] : run.members()) {
    if (!IsPresent(member)) continue;
    if (!member.info.takes_shares) return {};
    if (nodes.insert(member.node).second) shares.push_back(member.info.share);
  }
  return shares;
}

std::string MegabitsOf(uint64_t rate) { return RoundedNumber(8e-6 * static_cast<double>(rate)); }

}  // namespace

// The halvings of the members `numbers` in `round`. Empty if the round ignores shares, as it must
// if a replica's software does not know them, or has them turned off.
std::vector<uint8_t> SharesToFollow(const Run& run, absl::Span<const uint32_t> numbers,
                                    Round round) {
  std::vector<uint8_t> halvings;
  for (uint32_t number : numbers) {
    const Member& member = run.MemberAt(number);
    if (!member.info.takes_shares && IsPresent(member)) return {};
    halvings.push_back(static_cast<uint8_t>(member.info.share.HalvingsIn(round)));
  }
  // Shares apply only if some are reduced, and at least two replicas are left in every exchange.
  const auto full = static_cast<size_t>(std::count(halvings.begin(), halvings.end(), 0));
  if (full < 2 || full == halvings.size()) return {};
  return halvings;
}

// A replica has its turn for every `period`-th segment. The turns shift by one segment with each
// exchange of the model. So all rounds have the same load, and all segments the same gaps. The
// replicas of a site have the same turns, which keeps the other segments off their uplink.
bool HasTurn(const Run& run, const View& view, Round round, SegmentId segment, uint32_t rank) {
  const uint32_t halvings = view.HalvingsOf(rank);
  if (halvings == 0) return true;
  const uint32_t segments = run.founding().segments;
  // A large model is exchanged in fragments, one in each round.
  const uint64_t fragments = run.config().cycle_rounds();
  const uint64_t model_exchanges = Value(round) / fragments;
  const uint64_t segment_in_model = Value(round) % fragments * segments + Value(segment);
  // The hash gives different sites, or replicas, different turns.
  const uint64_t hash = (view.has_sites() ? view.site_hashes() : view.replica_hashes())[rank];
  const uint32_t period = SharePeriod(halvings, segments);  // 2^halvings, but at most `segments`
  const uint64_t phase = ((hash >> 32) + model_exchanges + segment_in_model) % period;
  // Every 16th round is a *probe*. It tests whether the link could carry twice the share, so it has
  // a second turn.
  return phase == 0 || (IsProbe(round) && phase == period / 2);
}

// Returns `numbers` without the members that have a reduced share, unless all have one.
std::vector<uint32_t> PreferFast(const Run& run, std::vector<uint32_t> numbers) {
  const auto is_slow = [&run](uint32_t number) {
    return run.MemberAt(number).info.share.halvings > 0;
  };
  if (!std::ranges::all_of(numbers, is_slow)) std::erase_if(numbers, is_slow);
  return numbers;
}

// Both ends of a link between two sites measure the same rate, but only one should reduce its
// share. So a large site does not blame its own uplink for a transfer with a small site.
void MeterTransfer(const Run& run, uint32_t own, uint32_t peer, MeteredTransfer transfer,
                   LinkMeter* meter) {
  if (run.MemberAt(own).node == run.MemberAt(peer).node) return;  // no link is involved
  if (run.MemberAt(own).info.site != run.MemberAt(peer).info.site) {
    const auto view = run.ViewOf(transfer.round);
    if (view->SiteOf(peer, own) == SourceSite::kOther) {  // both are in the view
      const bool is_timed = IsAtSmallSite(view->view(), view->RankOf(own)) ||
                            !IsAtSmallSite(view->view(), view->RankOf(peer));
      // Only the duration of a kTimed transfer counts as a measurement of this site's uplink.
      transfer.crossing = is_timed ? Crossing::kTimed : Crossing::kUntimed;
    }
  }
  meter->Add(transfer);
}

// Others may still be pulling the round before `round`, so the window of measurements ends before
// that one.
void JudgeLink(Run* run, uint32_t own, absl::Time now, Round round, uint64_t round_bytes) {
  // The link's meters, the start of the present window, and the rule. All local replicas share
  // them.
  Run::OwnLink& link = run->own_link();
  if (link.window_first == kNoRound) {  // the first call
    link.window_first = round;
    link.window_began_at = now;
  }
  const Round end{Value(round) - 1};
  if (Value(end) < Value(link.window_first) + kShareWindowRounds ||
      now < link.window_began_at + kShareWindowTime) {
    return;
  }
  const Round first = std::exchange(link.window_first, end);
  const absl::Duration time = now - std::exchange(link.window_began_at, now);
  const absl::Duration round_time = time / static_cast<int64_t>(Value(end) - Value(first));
  // AnnouncedRound is the first round by which all others can have heard of a change. This one
  // takes effect a round later, because the news must cross a full link.
  link.rule.Judge({.first = first,
                   .received = link.received.Take(end),
                   .sent = link.sent.Take(end),
                   .others = SharesOfOtherMachines(*run, run->MemberAt(own).node),
                   .round_time = round_time,
                   .round_bytes = round_bytes,
                   .segments = run->founding().segments,
                   .announced = Next(run->AnnouncedRound(round_time))});
}

// A message for the user: why the share is reduced, and what to do if even the smallest one is too
// much. Empty if the link keeps up.
std::string DescribeShare(const Run& run, const LinkShare& share) {
  if (share.halvings == 0 && !share.is_too_slow) return "";
  // Name only the slower direction. The faster one was not saturated, so its rate says little.
  const bool is_sending =
      share.receive_rate == 0 || (share.send_rate != 0 && share.send_rate < share.receive_rate);
  std::string text = absl::StrCat("its link was ", is_sending ? "sending " : "receiving ",
                                  MegabitsOf(is_sending ? share.send_rate : share.receive_rate),
                                  " Mbit/s, and the usual one ", MegabitsOf(share.usual_rate));
  if (!share.is_too_slow) return text;
  absl::StrAppend(&text,
                  ". That is too slow to help: even its smallest share delays the others. Leave "
                  "the machine out");
  if (run.founding().segments < 1U << kHalvingsMax) {
    absl::StrAppend(&text, ", or give all trainers segments=", 1U << kHalvingsMax);
  }
  return text;
}

}  // namespace weightmesh
