// GlobalModel: a replica's copy g of the run's model, with the record and the last steps of each
// segment, and with what the replica's weights x have yet to get of them. It outlives the replica's
// sessions. Pure.
//
// Two replicas whose segments have the same Version::id have the same bits, unless one
// is_quantized.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <set>
#include <span>
#include <vector>

#include "client/src/global/message.h"
#include "client/src/global/regime.h"

namespace weightmesh::client::global {

// x += steps - own.
struct Change {
  std::vector<SharedCode> steps;  // at most update_code::kStepsAtOnce
  SharedCode own;
  bool is_exact = true;    // g has moved by these very steps, so a copy of g can follow them
  bool has_merge = false;  // x - g now holds what another branch has trained
  // By Piece::number: the StepMessage::spike_began_at of the first of the steps that has kSpike
  // there.
  std::map<uint32_t, uint64_t> spikes = {};
};

class GlobalModel {
 public:
  static constexpr size_t kStepsRemembered = 64;

  // `layout` must outlive this. No segment has a version at first.
  explicit GlobalModel(const Layout* layout);

  const Layout& layout() const { return layout_; }
  // In the order of the segments. After a write, call Found or Forget.
  std::span<float> values() { return values_; }
  std::span<float> ValuesOf(uint32_t segment);
  // `to` is the flattened model from `first` on. Fills in the values that the piece has there.
  void Read(Layout::PieceRef place, uint64_t first, std::span<float> to) const;

  // The values begin a new history.
  void Found(uint64_t step);
  // The replica joins: any version wins over its own. One that it has already need not travel.
  void BeginJoin();
  void Forget();

  const Record& RecordOf(uint32_t segment) const { return segments_[segment].record; }
  const Version& VersionOf(uint32_t segment) const { return RecordOf(segment).version; }
  bool is_quantized(uint32_t segment) const { return quantized_.contains(segment); }
  const std::set<uint32_t>& quantized() const { return quantized_; }
  // How many segments have no version.
  uint32_t missing() const { return missing_; }
  // Whether most weights of the matrices have moved too far for fine-tuning.
  bool is_from_scratch() const { return scratch_surplus_ > 0; }
  Regime regime() const { return regime_; }
  // The higher one holds.
  void ProposeRegime(Regime regime) { regime_ = std::max(regime_, regime); }
  // The segments that have got another version since the last call.
  std::vector<uint32_t> TakeChangedSegments();
  // The last few, the newest last.
  const std::vector<StepMessage>& StepsOf(uint32_t segment) const {
    return segments_[segment].steps;
  }
  // How many steps have followed the version `id`; nothing if it is long past, or of another
  // branch.
  std::optional<size_t> StepsSince(uint32_t segment, uint64_t id) const;
  // Whether more than kStepsRemembered steps have followed that Version::training.
  bool IsLongPast(uint32_t segment, uint64_t training) const;

  // REQUIRES: the step follows the present version. An owner keeps more codes, for late replicas.
  void AddStep(const StepMessage& step, bool is_owner);
  // With `merges` x stays as it is, so its next update averages the two branches.
  void TakeCopy(const CopyMessage& copy, bool merges);
  // Makes quantized values exact, if the copy is of their version or a recent one. Returns whether
  // it was.
  bool Refine(const CopyMessage& copy);
  // Another replica has the same id.
  void Confirm(uint32_t segment, const Version& version);
  // Quantized values become a branch of their own, because nobody has better ones.
  void AdoptQuantized(uint32_t segment);

  // x is about to equal g. From now until BeginJoin it is owed each change.
  void BeginFollowing();
  // By segment. Whoever applies one to x erases it.
  std::map<uint32_t, Change>& changes() { return changes_; }

 private:
  struct State {
    Record record;
    std::vector<Version> earlier = {};  // the newest last
    std::vector<StepMessage> steps = {};
  };

  // Each change of a record goes through here.
  template <typename Edit>
  void EditRecord(uint32_t segment, const Edit& edit);
  void Count(uint32_t segment, int sign);
  void ForgetSteps(uint32_t segment);
  void SetValues(uint32_t segment, std::vector<float> values, bool moves_weights);
  void QueueChange(uint32_t segment, SharedCode step);

  const Layout& layout_;
  std::vector<float> values_;
  std::vector<State> segments_;
  std::map<uint32_t, Change> changes_;
  bool is_followed_ = false;
  std::set<uint32_t> quantized_;
  uint32_t missing_ = 0;
  int64_t scratch_surplus_ = 0;  // weights
  Regime regime_ = Regime::kAdaptive;
  std::vector<uint32_t> moved_;
  std::vector<bool> has_moved_;  // by segment
};

}  // namespace weightmesh::client::global
