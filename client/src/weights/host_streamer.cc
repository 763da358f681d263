// HostStreamer: the CPU arithmetic of a run that syncs one fragment of the model per round.
//
// Background: with `fragments`, the model is split into equal parts, and each sync *round* carries
// one of them while the training continues, as in streaming DiLoCo. A replica *publishes* its
// fragment in shared memory, the daemon fetches the peers' copies, and an *outer step* then moves
// the weights to their average and, by momentum, a little beyond.
//
// The threads of a pool share the blocks. Each finishes one range before the next, so that the
// range is still in the cache for all its loops. The StreamLedger holds the tables and the
// decisions that this class shares with the GPU version.
//
// Terms:
// - x is the trainer's weights, y the fragment as it was published, and s the *outer buffer*: the
//   outer optimizer's state, one value per weight, which trails the average.
// - For the transfer, a fragment is cut into *segments*, each fetched separately, and those into
//   *blocks*, each with a checksum. A *range* is up to 2,048 values of a block that share one
//   quantization header, and a *piece* is the part of one tensor in a range.
// - The *wire* is the number format on the network. The *modulo* wires (mod8, mod4) send only the
//   low bits of each quantized weight, and the receiver takes the high bits from its own. That
//   works only if the two are within a distance called the *reach*.
// - A *pull* is the sum over the peers of Q(y) - Q(y_peer), where Q is the wire's rounding. The
//   replicas' average is y - alpha · pull. A modulo wire computes half of it, to avoid overflow.
// - A Delivery points to one peer's data for one segment, and its `snapshot` is null if none came.
//   A SegmentMix receives the outcome.
//
// Restart comes first, and sets s = x. Each round then calls Publish, and later Apply. Sample may
// be called in between and afterwards. Restore sets x = s, when the weights have become unusable.
// `ledger_.plan()` has the tables of the fragment that was published last.
#include "client/src/weights/host_streamer.h"

#include <sys/mman.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <string>

#include "client/src/weights/stream_ledger.h"

namespace weightmesh::client {
namespace {

// Floats whose pages cost nothing until they are written.
class LazyFloats {
 public:
  LazyFloats() = default;
  ~LazyFloats() {
    if (values_ != nullptr) munmap(values_, bytes_);
  }
  LazyFloats(const LazyFloats&) = delete;
  LazyFloats& operator=(const LazyFloats&) = delete;

  // Call it once.
  Status Allocate(uint64_t count) {
    bytes_ = count * sizeof(float);
    void* const address =
        mmap(nullptr, bytes_, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (address == MAP_FAILED) {
      return Resources("there are no " + std::to_string(bytes_) +
                       " bytes of memory for the outer step: " + ErrnoText(errno) +
                       "; raise the trainer's limit on memory");
    }
    // Both are only advice. A forked data loader would otherwise keep a copy of every page.
    madvise(address, bytes_, MADV_WIPEONFORK);
    madvise(address, bytes_, MADV_HUGEPAGE);
    values_ = static_cast<float*>(address);
    return {};
  }

  float* get() const { return values_; }

 private:
  float* values_ = nullptr;
  size_t bytes_ = 0;
};

// One peer's data for the range that is being averaged.
struct PeerRange {
  const std::byte* data = nullptr;  // the start of its block; null: this peer is left out
  RangeHeader header = {};
};

// The arguments of one Apply. `deliveries` and `results` have a row for each peer and segment.
struct RoundEnd {
  std::span<const Delivery> deliveries;
  std::span<const SegmentMix> results;
  StepFactors factors;
  std::span<const OuterStep> outer;
  float* const* weights;
};

// The buffers that a thread needs for one range.
struct alignas(64) RangeScratch {
  float pulls[kStreamRangeParameters];
  uint16_t own_wire[kStreamRangeParameters];
};
alignas(64) constexpr float kNoPull[kStreamRangeParameters] = {};

class HostStreamer : public Streamer {
 public:
  HostStreamer(const FragmentedModel* model, const Kernels* kernels, MixPool* pool)
      : model_(model),
        bits_(WireBits(model->wire)),
        kernels_(kernels),
        pool_(pool),
        ledger_(model) {}

  Status Prepare() {
    if (Status status = s_.Allocate(model_->parameters); !status.ok()) return status;
    return y_.Allocate(FragmentParameters(model_->parameters, model_->fragments));
  }

  Status Restart(const Weights& weights) override { return CopyAll(weights, /*to_outer=*/true); }
  Status Restore(const Weights& weights) override { return CopyAll(weights, /*to_outer=*/false); }
  float* outer_buffer() override { return s_.get(); }
  void SetDistantHalvings(uint32_t halvings) override { ledger_.set_distant_halvings(halvings); }
  Status Publish(uint32_t fragment, const SealKey& key, const Weights& weights, std::byte* slot,
                 Move* move) override;
  Status Sample(const Weights& weights, float* samples) override;
  Status Apply(std::span<const Delivery> deliveries, float alpha, std::span<const OuterStep> outer,
               const Weights& weights, std::span<SegmentMix> results, ReachCount* reach) override;

 private:
  // int8 and the modulo wires have a quantization header for each range. fp32 and bf16 have none.
  bool has_headers() const { return bits_ <= 8; }
  // y and s of the first parameter of a block.
  float* YOf(const Block& block) const { return y_.get() + block.first; }
  float* SOf(const Block& block) const { return s_.get() + ledger_.plan().begin + block.first; }
  // Describes one range of y for the modulo loops, with the quantization step from its header.
  ModuloRun ModuloRunOf(const Block& block, const StreamRange& range, const OwnRange& own) const {
    return {YOf(block) + range.first,     bits_, range.first, range.parameters, block.parameters,
            GridOfScale(own.header.scale)};
  }

  Status CopyAll(const Weights& weights, bool to_outer);
  void MeasureBlock(const Block& block, const float* const* weights);
  void EncodeBlock(const Block& block, SealKey key, std::byte* slot);
  void ApplyBlock(size_t number, const RoundEnd& end);
  // Both return the pull for the range with that `number`, and enter what they find in the ledger.
  const float* PullModulo(uint32_t number, const float* x, std::span<PeerRange> peers,
                          RangeScratch* scratch);
  const float* PullPlain(uint32_t number, std::span<const PeerRange> peers, RangeScratch* scratch);
  // The wire data of one parameter of the block at `data`.
  uint32_t CodeOf(const Block& block, const std::byte* data, uint32_t parameter) const;
  void StepStatistics(const StreamPiece& piece, std::span<const PeerRange> peers, float alpha,
                      float* x);

  const FragmentedModel* const model_;
  const uint32_t bits_;
  const Kernels* const kernels_;
  MixPool* const pool_;
  StreamLedger ledger_;
  LazyFloats s_;
  LazyFloats y_;
};

// Copies the whole model from x to s, or from s to x.
Status HostStreamer::CopyAll(const Weights& weights, bool to_outer) {
  auto copy = [&](size_t fragment) {
    const FragmentPlan& plan = ledger_.plans()[fragment];
    for (const StreamPiece& piece : plan.pieces) {
      float* const x = weights.data[piece.tensor] + piece.offset;
      float* const s = s_.get() + plan.begin + plan.blocks[piece.block].first + piece.first;
      std::memcpy(to_outer ? s : x, to_outer ? x : s, piece.parameters * sizeof(float));
    }
  };
  pool_->Run(model_->fragments, copy);
  ledger_.Forget();
  return {};
}

// Copies one block of x to y, and measures its extremes and its distance from s.
void HostStreamer::MeasureBlock(const Block& block, const float* const* weights) {
  const FragmentPlan& plan = ledger_.plan();
  for (const StreamRange& range : std::span(plan.ranges).subspan(block.first_range, block.ranges)) {
    for (uint32_t k = range.first_piece; k < range.first_piece + range.pieces; ++k) {
      const StreamPiece& piece = plan.pieces[k];
      float* const y = YOf(block) + piece.first;
      PieceMeasure& measure = ledger_.measures()[k];
      measure = kernels_->measure(weights[piece.tensor] + piece.offset, SOf(block) + piece.first,
                                  piece.parameters, y);
      // int8 needs the extremes of the finite values, so a piece with NaN or infinity is measured
      // again. `largest` holds the bits of a float, which sort like its magnitude.
      const bool is_finite = measure.largest < kOrderedInfinity;
      if (model_->wire != WireFormat::kInt8 || is_finite) continue;
      measure.extent = Int8ExtentOfNone();
      kernels_->measure_int8(y, piece.parameters, &measure.extent);
    }
  }
}

// Writes one block of y into `slot` in the wire's format, with its headers and its checksum.
void HostStreamer::EncodeBlock(const Block& block, SealKey key, std::byte* slot) {
  std::byte* const data = slot + block.data;
  ledger_.ChooseHeaders(block);
  // Padding must be 0. A modulo wire ORs its bits into place, so there the whole block is cleared.
  const size_t written = IsModulo(model_->wire) ? 0 : size_t{block.parameters} * bits_ / 8;
  std::memset(data + written, 0, block.bytes - written);
  if (!has_headers()) kernels_->encode(model_->wire, YOf(block), block.parameters, data);
  for (uint32_t k = 0; has_headers() && k < block.ranges; ++k) {
    const StreamRange& range = ledger_.plan().ranges[block.first_range + k];
    OwnRange& own = ledger_.own_ranges()[block.first_range + k];
    if (model_->wire == WireFormat::kInt8) {
      kernels_->encode_int8(Int8RangeOf(own.header), YOf(block) + range.first, range.parameters,
                            reinterpret_cast<int8_t*>(data) + range.first);
    } else if (own.is_finite != 0) {
      // The *check* sums the high bits, by which a peer finds out whether it has guessed them.
      own.header.check = kernels_->encode_modulo(ModuloRunOf(block, range, own), data);
    }
    std::memcpy(data + block.headers + k * sizeof own.header, &own.header, sizeof own.header);
  }
  key.segment = block.segment;
  // The checksum's seed names the replica, the round and the segment.
  SealBlock(block, *kernels_, SegmentSeed(key), slot);
}

// Writes a fragment into `slot`, where the peers read it, and reports how far it has moved from s.
Status HostStreamer::Publish(uint32_t fragment, const SealKey& key, const Weights& weights,
                             std::byte* slot, Move* move) {
  ledger_.Begin(fragment);
  const std::vector<Block>& blocks = ledger_.plan().blocks;
  // A modulo wire's step size depends on how far the whole tensor has moved in the segment. So it
  // encodes in a second pass, after all blocks have been measured.
  auto measure = [&](size_t k) {
    MeasureBlock(blocks[k], weights.data);
    if (!IsModulo(model_->wire)) EncodeBlock(blocks[k], key, slot);
  };
  pool_->Run(blocks.size(), measure);
  *move = ledger_.SumMeasures();
  // Backwards, because the last blocks are still in cache.
  auto encode = [&](size_t k) { EncodeBlock(blocks[blocks.size() - 1 - k], key, slot); };
  if (IsModulo(model_->wire)) pool_->Run(blocks.size(), encode);
  // Each segment's *seal word* names its replica and round, and says whether its values are finite.
  for (size_t k = 0; k < model_->arena.segments.size(); ++k) {
    const uint64_t word = ledger_.SealWord({key.replica_high, key.replica_low, key.round, k});
    std::memcpy(slot + model_->arena.segments[k].seal_offset, &word, sizeof word);
  }
  return {};
}

// Copies the few hundred values of each tensor by which the outer step is chosen.
Status HostStreamer::Sample(const Weights& weights, float* samples) {
  for (const StreamPart& part : ledger_.plan().parts) {
    CopySamples(weights.data[part.tensor] + part.offset, part.parameters,
                samples + part.first_sample);
  }
  return {};
}

// Computes the pull of one range on a modulo wire. A peer whose values cannot be used, as when they
// are out of reach, is removed from `peers`.
const float* HostStreamer::PullModulo(uint32_t number, const float* x, std::span<PeerRange> peers,
                                      RangeScratch* scratch) {
  const StreamRange& range = ledger_.plan().ranges[number];
  const Block& block = ledger_.plan().blocks[range.block];
  const ModuloRun run = ModuloRunOf(block, range, ledger_.own_ranges()[number]);
  // The outer step will need s and x next, so the comparison prefetches them.
  const FetchAhead ahead = {reinterpret_cast<uintptr_t>(SOf(block) + range.first),
                            reinterpret_cast<uintptr_t>(x)};
  // The sum includes all compared peers. So if one is taken out, the others are compared again.
  for (bool is_sum_good = false; !is_sum_good;) {
    ModuloPeer compared[kPeersMax];
    size_t count = 0;
    for (const PeerRange& peer : peers) {
      if (peer.data != nullptr) compared[count++] = {peer.data, GridOfScale(peer.header.scale)};
    }
    if (count == 0) return kNoPull;
    ModuloDifferences found[kPeersMax];
    kernels_->compare(run, compared, count, ahead, scratch->pulls, found);
    is_sum_good = true;
    for (size_t nth = 0, k = 0; nth < peers.size(); ++nth) {
      if (peers[nth].data == nullptr) continue;
      const RangeComparison comparison = CompareModulo(run.own, peers[nth].header, found[k++]);
      ledger_.comparisons()[size_t{number} * model_->arena.peers + nth] = comparison;
      // Any other verdict means that the peer is out of reach, or differs only by the rounding.
      if (comparison.verdict == RangeVerdict::kMixed) continue;
      peers[nth].data = nullptr;
      is_sum_good = false;
    }
  }
  return scratch->pulls;
}

// Computes the pull of one range in fp32, bf16 or int8. The replica's own values are rounded like
// the peers', so that the averaging preserves the replicas' mean.
const float* HostStreamer::PullPlain(uint32_t number, std::span<const PeerRange> peers,
                                     RangeScratch* scratch) {
  const auto is_there = [](const PeerRange& peer) { return peer.data != nullptr; };
  if (std::none_of(peers.begin(), peers.end(), is_there)) return kNoPull;
  const StreamRange& range = ledger_.plan().ranges[number];
  const float* const y = YOf(ledger_.plan().blocks[range.block]) + range.first;
  MixRun run = {scratch->pulls, scratch->own_wire, nullptr, range.parameters};
  if (model_->wire == WireFormat::kInt8) {
    run.own_range = Int8RangeOf(ledger_.own_ranges()[number].header);
    kernels_->encode_int8(run.own_range, y, run.count,
                          reinterpret_cast<int8_t*>(scratch->own_wire));
  } else if (model_->wire == WireFormat::kBf16) {
    kernels_->encode(model_->wire, y, run.count, scratch->own_wire);
  } else {
    run.own = y;
  }
  // The mix kernel adds alpha·(peer - own) to `run.weights`. From 0 and with alpha = -1, that is
  // the pull.
  std::fill_n(run.weights, run.count, 0.0f);
  for (size_t nth = 0; nth < peers.size(); ++nth) {
    if (!is_there(peers[nth])) continue;
    run.peer = peers[nth].data + size_t{range.first} * bits_ / 8;
    run.peer_range = Int8RangeOf(peers[nth].header);
    DifferenceLanes lanes;
    kernels_->mix(model_->wire, run, /*alpha=*/-1, &lanes);
    ledger_.comparisons()[size_t{number} * model_->arena.peers + nth] = {
        .verdict = RangeVerdict::kMixed,
        .scale = 0,
        .largest = 0,
        .squared = static_cast<float>(lanes.Total())};
  }
  return run.weights;
}

// Extracts one weight's bits from a block. A modulo wire interleaves them, and CodePlace knows how.
uint32_t HostStreamer::CodeOf(const Block& block, const std::byte* data, uint32_t parameter) const {
  const uint32_t place =
      IsModulo(model_->wire) ? CodePlace(bits_, parameter, block.parameters) : parameter * bits_;
  const auto word = ReadAt<uint32_t>(data + place / 32 * sizeof(uint32_t));
  const uint32_t mask = ~0u >> (32 - bits_);
  return (word >> (place % 32)) & mask;
}

// Averages a buffer such as BatchNorm's running variance, which gets no outer step. Each peer
// counts with the value nearest to y that its rounded data allows, so a small variance stays
// positive.
void HostStreamer::StepStatistics(const StreamPiece& piece, std::span<const PeerRange> peers,
                                  float alpha, float* x) {
  const Block& block = ledger_.plan().blocks[piece.block];
  const float* const y = YOf(block);
  float* const s = SOf(block);
  for (uint32_t i = piece.first; i < piece.first + piece.parameters; ++i) {
    StatisticStep step(y[i], alpha);
    for (const PeerRange& peer : peers) {
      if (peer.data == nullptr) continue;
      step.Add(IntervalOfCode(bits_, IsModulo(model_->wire), peer.header,
                              CodeOf(block, peer.data, i), y[i]));
    }
    step.Finish(s + i, x + (i - piece.first));
  }
}

// Verifies the peers' copies of one block by their checksums, and takes the outer step in each of
// its ranges. A peer whose copy is missing or damaged is left out of the average.
void HostStreamer::ApplyBlock(size_t number, const RoundEnd& end) {
  const FragmentPlan& plan = ledger_.plan();
  const Block& block = plan.blocks[number];
  const size_t segments = model_->arena.segments.size();
  const size_t peers = end.deliveries.size() / segments;
  const std::byte* verified[kPeersMax] = {};
  for (size_t nth = 0; nth < peers; ++nth) {
    const size_t row = nth * segments + block.segment;
    const Delivery& delivery = end.deliveries[row];
    if (delivery.snapshot == nullptr || end.results[row].outcome != Outcome::kArrived) continue;
    const bool is_good =
        BlockIsGood(block, *kernels_, SegmentSeed(delivery.key), delivery.snapshot);
    ledger_.blocks_bad()[number * model_->arena.peers + nth] = is_good ? 0 : 1;
    if (is_good) verified[nth] = delivery.snapshot + block.data;
  }
  // A *distant* peer is on a slow link and syncs rarely. Its pull is large and coarse, so s follows
  // that pull at once, which keeps it out of the momentum.
  const bool has_distant_partner = ledger_.HasDistantPartner(end.deliveries, block.segment);
  RangeScratch scratch;
  for (uint32_t k = 0; k < block.ranges; ++k) {
    const uint32_t index = block.first_range + k;
    const StreamRange& range = plan.ranges[index];
    PeerRange peer_ranges[kPeersMax];
    for (size_t nth = 0; nth < peers; ++nth) {
      ledger_.comparisons()[size_t{index} * model_->arena.peers + nth] = {};
      peer_ranges[nth].data = verified[nth];
      if (verified[nth] == nullptr || !has_headers()) continue;
      peer_ranges[nth].header =
          ReadAt<RangeHeader>(verified[nth] + block.headers + k * sizeof(RangeHeader));
    }
    // An own range with NaN or infinity is left as it is.
    if (ledger_.own_ranges()[index].is_finite == 0) continue;
    const auto x_of = [&](const StreamPiece& piece) {
      return end.weights[piece.tensor] + piece.offset;
    };
    const float* const pull = IsModulo(model_->wire)
                                  ? PullModulo(index, x_of(plan.pieces[range.first_piece]),
                                               {peer_ranges, peers}, &scratch)
                                  : PullPlain(index, {peer_ranges, peers}, &scratch);
    float* const s = SOf(block) + range.first;
    for (uint32_t i = 0; has_distant_partner && i < range.parameters; ++i) {
      s[i] = FollowPull(end.factors, pull[i], s[i]);
    }
    for (const StreamPiece& piece : plan.PiecesOf(range)) {
      if (piece.is_statistic != 0) {
        StepStatistics(piece, {peer_ranges, peers}, end.factors.alpha, x_of(piece));
      } else {
        kernels_->step(end.factors, end.outer[piece.tensor], YOf(block) + piece.first,
                       pull + (piece.first - range.first), piece.parameters,
                       SOf(block) + piece.first, x_of(piece));
      }
    }
  }
}

// Ends the round: checks the seal word of each segment that has arrived, and applies all blocks.
// `alpha` is the weight of each peer in the average, and `outer` has each tensor's outer step.
Status HostStreamer::Apply(std::span<const Delivery> deliveries, float alpha,
                           std::span<const OuterStep> outer, const Weights& weights,
                           std::span<SegmentMix> results, ReachCount* reach) {
  for (size_t row = 0; row < deliveries.size(); ++row) {
    const Delivery& delivery = deliveries[row];
    if (delivery.snapshot == nullptr) continue;
    const SegmentPlace& place = model_->arena.segments[row % model_->arena.segments.size()];
    results[row] =
        CheckSealWord(place, delivery.key, ReadAt<uint64_t>(delivery.snapshot + place.seal_offset));
  }
  const RoundEnd end = {deliveries, results, ledger_.Factors(alpha), outer, weights.data};
  auto apply = [&](size_t block) { ApplyBlock(block, end); };
  pool_->Run(ledger_.plan().blocks.size(), apply);
  ledger_.End(deliveries, results, reach);
  return {};
}

}  // namespace

Status MakeHostStreamer(const FragmentedModel* model, const Kernels* kernels, MixPool* pool,
                        std::unique_ptr<Streamer>* streamer) {
  auto made = std::make_unique<HostStreamer>(model, kernels, pool);
  if (Status status = made->Prepare(); !status.ok()) return status;
  *streamer = std::move(made);
  return {};
}

}  // namespace weightmesh::client
