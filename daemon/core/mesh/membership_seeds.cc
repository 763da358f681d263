// Membership: seeds, the addresses that are asked for ever, whichever node answers there.
#include <algorithm>
#include <set>
#include <utility>

#include "daemon/core/mesh/membership.h"

namespace weightmesh {
namespace {

// Syncs that may be open at once with seeds. One name may stand for thousands; they take turns.
constexpr size_t kSeedSyncsMax = 64;
// How often a seed is asked whose node answers this one anyway.
constexpr absl::Duration kSeedAskedAgain = absl::Minutes(1);

}  // namespace

// A seed is left out where a known peer is: it is synced with anyway. A seed is asked seldom if the
// node that answered there last still answers, or is this node. It is asked all the same, because
// one address may stand for several daemons, or for another one than before.
void Membership::AskSeeds(absl::Time now, Actions* actions) {
  std::vector<Seed*> due;
  size_t open = 0;
  for (Seed& seed : seeds_) {
    if (seed.open) ++open;
    if (seed.open || now < seed.next_try) continue;
    seed.next_try = now + options_.sync_interval;
    const Peer* known = Find(seed.node);
    const bool answers =
        seed.node == options_.self.node_id || (known != nullptr && !known->silent());
    if (answers && now < seed.answered_at + kSeedAskedAgain) continue;
    due.push_back(&seed);
  }
  std::erase_if(due, [this](const Seed* seed) { return !At(seed->address).empty(); });
  const size_t room = kSeedSyncsMax - std::min(kSeedSyncsMax, open);
  std::stable_sort(due.begin(), due.end(),
                   [](const Seed* a, const Seed* b) { return a->tried_at < b->tried_at; });
  if (due.size() > room) due.resize(room);
  for (Seed* seed : due) {
    seed->open = true;
    seed->tried_at = now;
    actions->push_back(
        Sync{seed->address, std::max(kFirstCallTimeout, SyncTimeout(options_.sync_interval))});
  }
  next_seed_ = absl::InfiniteFuture();
  for (const Seed& seed : seeds_) WakeForSeed(now, seed);
}

void Membership::AskSuccessor(absl::Time now, NodeId node, bool is_wanted, Actions* actions) {
  Peer* gone = PeerOf(node);
  if (gone == nullptr || !gone->silent()) return;
  const std::string& address = gone->info.control_address;
  if (std::ranges::any_of(At(address), [](const Peer* peer) { return peer->Answers(); })) {
    // The successor is known. Each restart leaves such a node behind, so these are asked seldom.
    gone->next_sync = now + kSeedAskedAgain;
    return SetDue(gone);
  }
  const auto is_there = [&address](const Seed& seed) { return seed.address == address; };
  if (is_wanted || std::ranges::any_of(seeds_, is_there)) {
    actions->push_back(Sync{address, kFirstCallTimeout});
  }
}

void Membership::AddSeed(absl::Time now, const std::string& address, bool is_found) {
  if (address == options_.self.control_address) return;
  Seed seed;
  seed.address = address;
  seed.is_found = is_found;
  seed.next_try = now;
  seeds_.push_back(std::move(seed));
}

void Membership::FindSeeds(absl::Time now, const std::vector<std::string>& addresses) {
  const std::set<absl::string_view> found(addresses.begin(), addresses.end());
  std::erase_if(seeds_, [&found](const Seed& seed) {
    return seed.is_found && !found.contains(seed.address);
  });
  std::set<std::string> known;
  for (const Seed& seed : seeds_) known.insert(seed.address);
  for (const std::string& address : addresses) {
    if (known.insert(address).second) AddSeed(now, address, /*is_found=*/true);
  }
  next_seed_ = std::min(next_seed_, now);
}

}  // namespace weightmesh
