// Chooses which *segments* (slices) of the model send their update next during a *consensus*, an
// exact average of all replicas' weights. Each update goes to the replica that *owns* the segment,
// which answers with the result.
#include "client/src/sync/global/updater/consensus_window.h"

#include <algorithm>

namespace weightmesh::client::global {
namespace {

// A consensus sends only a window of its updates at a time. The window has one byte for this many
// parameters, within the next two limits. A smaller one leaves the link idle, and a larger one only
// takes memory.
constexpr size_t kConsensusWindowParts = 32;
constexpr size_t kConsensusWindowBytesMin = 4 << 20;
constexpr size_t kConsensusWindowBytesMax = 32 << 20;
// Each owner gets at least this many segments at a time, so that none is idle.
constexpr size_t kConsensusSegmentsPerOwner = 4;

}  // namespace

std::vector<uint32_t> ConsensusWindow::TakeDue(Protocol& protocol, uint32_t bits) {
  const Context& context = protocol.context();
  ConsensusExchange& consensus = protocol.consensus();
  std::vector<uint32_t> due;
  size_t bytes = 0;
  size_t open = 0;
  const size_t bytes_max = std::clamp<size_t>(layout_.parameters / kConsensusWindowParts,
                                              kConsensusWindowBytesMin, kConsensusWindowBytesMax);
  // The window is the first segments that have no result yet.
  for (const uint32_t k : consensus.missing()) {
    if (consensus.state() != ConsensusExchange::State::kOpen) break;
    bytes += layout_.segments[k].CodeBytes(std::max(bits, 2U));
    ++open;
    const bool are_owners_busy =
        open > kConsensusSegmentsPerOwner * context.membership.peers().size();
    if (are_owners_busy && bytes > bytes_max) break;
    // A segment is not ready while its last update is unanswered, or while it lacks outer steps.
    if (!protocol.IsReady(k)) continue;
    if (has_sent_[k]) {
      // Its update has been answered, but a later version has overwritten the result.
      consensus.Fail();
    } else {
      has_sent_[k] = true;
      due.push_back(k);
    }
  }
  return due;
}

}  // namespace weightmesh::client::global
