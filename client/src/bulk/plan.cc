// Computes one rank's part of a large collective. Every route is a tree of two levels: one among
// the machines, of which each has a *leader*, and one within each machine.
#include "client/src/bulk/plan.h"

#include <algorithm>
#include <map>
#include <numeric>
#include <ranges>
#include <tuple>
#include <utility>

namespace weightmesh::bulk {
namespace {

// A rank reduces or serves at most this many machines, and as many ranks of its own. Larger jobs
// get deeper trees, which cost more round trips but no more bytes.
constexpr size_t kChildrenMax = 16;
static_assert(2 * kChildrenMax + 1 <= kSlotsMin);
// A stream has about this many chunks, so that the links of its route work at the same time. The
// least size of a chunk keeps the cost of its messages small.
constexpr uint64_t kChunksWanted = 16;
constexpr uint64_t kChunkBytesMin = 32 << 10;
// Streams and chunks begin at multiples of this, so that no element is split.
constexpr uint64_t kCutBytes = 64;

using Ranks = std::vector<uint32_t>;
struct Edge {
  uint32_t parent;
  uint32_t child;
};

// Splits ascending ranks into those of each machine.
std::vector<Ranks> ByMachine(const Call& call, const Ranks& ranks) {
  const auto share_machine = [&](uint32_t a, uint32_t b) {
    return call.ranks[a].machine == call.ranks[b].machine;
  };
  return ranks | std::views::chunk_by(share_machine) | std::ranges::to<std::vector<Ranks>>();
}

// How the machines of a tree are linked. Both chains run through the machines in ascending order,
// one from the root and one towards it. So each machine sends to only one other.
enum class Form : uint8_t { kChainFromRoot, kChainToRoot, kStar };

// Links `ranks`, which ascend and include `root`. `turn` picks the leaders, so that the ranks of a
// machine share the work of several streams.
std::vector<Edge> TreeOf(const Call& call, const Ranks& ranks, uint32_t root, Form form,
                         uint64_t turn) {
  std::vector<Ranks> machines = ByMachine(call, ranks);
  std::ranges::rotate(machines, std::ranges::find_if(machines, [root](const Ranks& local) {
                        return std::ranges::contains(local, root);
                      }));
  if (form == Form::kChainToRoot) std::reverse(machines.begin() + 1, machines.end());
  const size_t children = form == Form::kStar ? kChildrenMax : 1;
  std::vector<Edge> edges;
  for (size_t place = 0; place < machines.size(); ++place) {
    Ranks& local = machines[place];
    const uint32_t leader = place == 0 ? root : local[turn % local.size()];
    std::ranges::rotate(local, std::ranges::find(local, leader));
    if (place != 0) edges.push_back({machines[(place - 1) / children][0], leader});
    for (size_t k = 1; k < local.size(); ++k)
      edges.push_back({local[(k - 1) / kChildrenMax], local[k]});
  }
  return edges;
}

class Planner {
 public:
  Planner(const Call& call, uint32_t own) : call_(call), own_(own) {}

  Plan Make() && {
    std::map<std::tuple<uint64_t, uint64_t, uint64_t>, Ranks> readers_by_bytes;
    for (const Want& want : call_.wants) {
      if (want.begin == want.end) continue;
      readers_by_bytes[{want.source, want.begin, want.end}].push_back(want.reader);
    }
    const auto is_wanted_there = [this](const Want& want) {
      return call_.ranks[want.reader].machine == call_.ranks[call_.wants[0].reader].machine;
    };
    has_one_destination_ = std::ranges::all_of(call_.wants, is_wanted_there);
    for (auto& [bytes, readers] : readers_by_bytes) {
      const auto [source, begin, end] = bytes;
      std::ranges::sort(readers);
      const Want want = {own_, source, begin, end};
      call_.reduction.has_value() ? AddReduction(want, readers) : AddCopy(want, readers);
    }
    uint64_t most = kChunkBytesMax;
    if (call_.reduction.has_value())
      most = most / call_.reduction->partial_bytes() * call_.reduction->element_bytes();
    plan_.chunk_bytes =
        std::clamp(longest_ / kChunksWanted, kChunkBytesMin, most) / kCutBytes * kCutBytes;
    return std::move(plan_);
  }

 private:
  void AddCopy(const Want& want, const Ranks& readers) {
    const auto source = static_cast<uint32_t>(want.source);
    Ranks ranks = readers;
    if (!std::ranges::contains(ranks, source))
      ranks.insert(std::ranges::lower_bound(ranks, source), source);
    Step step = NewStream(want.begin, want.end);
    if (!std::ranges::contains(ranks, own_)) return;
    step.inputs = {{own_}};
    if (std::ranges::contains(readers, own_)) step.want = want;
    AddSpreading(TreeOf(call_, ranks, source, Form::kChainFromRoot, turn_), std::move(step));
  }

  void AddReduction(const Want& want, const Ranks& readers) {
    Ranks all(call_.ranks.size());
    std::ranges::iota(all, 0);
    const Reduction& reduction = *call_.reduction;
    const bool is_star =
        reduction.partial_bytes() > reduction.element_bytes() && !has_one_destination_;
    const std::vector<Ranks> owners = ByMachine(call_, readers);
    const auto cut = [&](size_t part) {
      const uint64_t bytes = want.end - want.begin;
      return part == owners.size()
                 ? want.end
                 : want.begin + bytes * part / owners.size() / kCutBytes * kCutBytes;
    };
    for (size_t part = 0; part < owners.size(); ++part) {
      Step spreading = NewStream(cut(part), cut(part + 1));
      const uint32_t owner = owners[part][turn_ % owners[part].size()];
      Step reducing = spreading;
      reducing.input_message = reducing.output_message = plan_.messages++;
      SetOperands(TreeOf(call_, all, owner, is_star ? Form::kStar : Form::kChainToRoot, turn_),
                  &reducing);
      if (owner == own_) {
        spreading.work = Step::Work::kReduce;
        spreading.inputs = reducing.inputs;
        spreading.input_message = reducing.input_message;
      } else {
        plan_.steps.push_back(std::move(reducing));
      }
      if (!std::ranges::contains(readers, own_)) continue;
      spreading.want = want;
      AddSpreading(
          TreeOf(call_, readers, owner, is_star ? Form::kStar : Form::kChainFromRoot, turn_),
          std::move(spreading));
    }
  }

  Step NewStream(uint64_t begin, uint64_t end) {
    ++turn_;
    longest_ = std::max(longest_, end - begin);
    const uint64_t message = plan_.messages++;
    return {.begin = begin, .end = end, .input_message = message, .output_message = message};
  }

  // The step combines the own data with that of the children, for the parent.
  void SetOperands(const std::vector<Edge>& tree, Step* step) const {
    step->inputs = {{own_}};
    for (const auto [parent, child] : tree) {
      if (child == own_) step->readers = {parent};
      if (parent == own_)
        step->inputs.push_back({child, std::ranges::contains(tree, child, &Edge::parent)});
    }
    std::ranges::sort(step->inputs, {}, &Step::Input::rank);
    if (step->inputs.size() > 1) step->work = Step::Work::kReducePartly;
  }

  // The step passes on what the parent sends. At the root it keeps its inputs.
  void AddSpreading(const std::vector<Edge>& tree, Step step) {
    for (const auto [parent, child] : tree) {
      if (child == own_) step.inputs = {{parent}};
      if (parent == own_) step.readers.push_back(child);
    }
    plan_.steps.push_back(std::move(step));
  }

  const Call& call_;
  const uint32_t own_;
  Plan plan_;
  bool has_one_destination_ = false;  // all readers are on one machine
  uint64_t turn_ = 0;                 // counts the streams
  uint64_t longest_ = 0;              // of the streams, in bytes
};

}  // namespace

bool Call::IsValid() const {
  if (reduction.has_value() && !reduction->IsValid()) return false;
  if (ranks.empty() || !std::ranges::is_sorted(ranks, {}, &Rank::machine)) return false;
  const auto [fewest, most] = std::ranges::minmax(ranks | std::views::transform(&Rank::bytes));
  if (reduction.has_value() && fewest != most) return false;
  const uint32_t unit = reduction.has_value() ? reduction->element_bytes() : 1;
  return std::ranges::all_of(wants, [&](const Want& want) {
    return want.reader < ranks.size() && want.source < ranks.size() && want.begin <= want.end &&
           want.end <= ranks[want.source].bytes && want.begin % unit == 0 && want.end % unit == 0;
  });
}

Plan MakePlan(const Call& call, uint32_t own) { return Planner(call, own).Make(); }

}  // namespace weightmesh::bulk
