// GlobalModel: this replica's copy g of the run's model. For each segment it keeps the values, the
// Record, and the last steps for peers that have missed them. It also queues the changes that the
// trainer's weights x have not received yet. It has no clock or I/O, and survives a reconnection to
// the daemon.
//
// Invariant: if two replicas have the same Version::id of a segment, they have the same bits,
// unless one of them is_quantized.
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

// What must still be applied to one segment of x: x += steps - own.
struct Change {
  std::vector<SharedCode> steps;  // at most update_code::kStepsAtOnce
  SharedCode own;                 // this replica's settled update, or null
  bool is_exact = true;  // g has changed by exactly these steps, so a GPU's copy of g can add them
  bool has_merge = false;  // x - g now holds what another branch has trained
  // By Piece::number: `spike_began_at` of the first of these steps that has kSpike in that piece.
  std::map<uint32_t, uint64_t> spikes = {};
};

class GlobalModel {
 public:
  // How many earlier versions of a segment are remembered. An update that began before them is too
  // stale to help, and a version among them is known not to be of another branch.
  static constexpr size_t kStepsRemembered = 64;

  // `layout` must outlive this. No segment has a version at first.
  explicit GlobalModel(const Layout* layout);

  const Layout& layout() const { return layout_; }
  // In the order of the segments. After a write, call Found or Forget.
  std::span<float> values() { return values_; }
  std::span<float> ValuesOf(uint32_t segment);
  // Copies one piece's values into `to`, which covers the flattened model from index `first` on.
  void Read(Layout::PieceRef place, uint64_t first, std::span<float> to) const;

  // Begins a new history with the current values.
  void Found(uint64_t step);
  // Lets any peer's version win over this replica's. The values stay, so that segments which are
  // still current need not be copied.
  void BeginJoin();
  // Discards all versions, because the values are about to be overwritten.
  void Forget();

  const Record& RecordOf(uint32_t segment) const { return segments_[segment].record; }
  const Version& VersionOf(uint32_t segment) const { return RecordOf(segment).version; }
  bool is_quantized(uint32_t segment) const { return quantized_.contains(segment); }
  const std::set<uint32_t>& quantized() const { return quantized_; }
  // How many segments have no version.
  uint32_t missing() const { return missing_; }
  // Whether most matrix weights have changed more in one exchange than they would in fine-tuning.
  bool is_from_scratch() const { return scratch_surplus_ > 0; }
  Regime regime() const { return regime_; }
  // The regime with the highest value wins.
  void ProposeRegime(Regime regime) { regime_ = std::max(regime_, regime); }
  // The segments that have got another version since the last call.
  std::vector<uint32_t> TakeChangedSegments();
  // The last few steps, the newest last.
  const std::vector<StepMessage>& StepsOf(uint32_t segment) const {
    return segments_[segment].steps;
  }
  // How many steps have followed the version `id`. Returns nothing if that version is too old, or
  // of another branch.
  std::optional<size_t> StepsSince(uint32_t segment, uint64_t id) const;
  // Whether more than kStepsRemembered steps have followed that Version::training.
  bool IsLongPast(uint32_t segment, uint64_t training) const;

  // REQUIRES: step.parent is the current version. An owner keeps more steps, to serve late
  // replicas.
  void AddStep(const StepMessage& step, bool is_owner);
  // Replaces the segment. With `merges`, x stays as it is, so that its next update carries the
  // difference between the two branches.
  void TakeCopy(const CopyMessage& copy, bool merges);
  // Makes quantized values exact, if the copy is of their version or a recent one. Returns whether
  // it was.
  bool Refine(const CopyMessage& copy);
  // Takes the version of a peer that has the same Version::id, and so the same values.
  void Confirm(uint32_t segment, const Version& version);
  // Declares quantized values exact, as a new branch, because nobody has better ones.
  void AdoptQuantized(uint32_t segment);

  // Call it when x is about to equal g. From then until BeginJoin, each change of g is queued for
  // x.
  void BeginFollowing();
  // By segment. The caller erases each one that it applies to x.
  std::map<uint32_t, Change>& changes() { return changes_; }

 private:
  struct State {
    Record record;
    std::vector<Version> earlier = {};  // the previous versions, the newest last
    std::vector<StepMessage> steps = {};
  };

  // Each change of a record goes through here.
  template <typename Edit>
  void EditRecord(uint32_t segment, const Edit& edit);
  // Adds the segment to missing_ and scratch_surplus_ with a `sign` of 1, or removes it with -1.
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
  int64_t scratch_surplus_ = 0;  // matrix weights above kTrainingPeak, minus those below
  Regime regime_ = Regime::kAdaptive;
  std::vector<uint32_t> moved_;
  std::vector<bool> has_moved_;  // by segment
};

}  // namespace weightmesh::client::global
