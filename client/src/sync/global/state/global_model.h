// GlobalModel: this replica's copy of the weights that all replicas share. For each segment it
// keeps the values, their version, and the last outer steps for peers that have missed them. It
// also queues the changes that the trainer's own weights have not received yet. It has no clock or
// I/O, and survives a reconnection to the daemon.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies. A "step" in this file is an outer step.
//
// Terms:
// - x is the trainer's own weights, and g is this replica's copy of the global model.
// - A *piece* is the part of one tensor that lies in one segment.
// - A *copy* is a message with all values of a segment, either exact or *quantized* to 8 bits.
// - After a network partition, a segment's history has two *branches*. A *merge* is an update that
//   adds the losing branch's training to the winning branch.
// - A segment's *record* holds its version, and says which updates it has settled.
// - Version::training is a segment's logical clock. It counts the optimizer steps of all updates in
//   the segment, and is 0 while the segment has no values.
//
// Invariant: if two replicas have the same Version::id of a segment, they have the same bits,
// unless one of them is_quantized.
//
// Life cycle: a replica either starts the run (Found), or joins it (BeginJoin, then TakeCopy or
// Confirm for each segment). BeginFollowing comes when x is set to g. From then on AddStep and
// TakeCopy change g, and the trainer brings x along by applying and erasing changes().
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <set>
#include <span>
#include <vector>

#include "client/src/sync/global/format/message.h"
#include "client/src/sync/global/format/regime.h"

namespace weightmesh::client::global {

// What must still be applied to one segment of x: x += steps - own.
struct Change {
  // A SharedCode holds a segment's values in the quantized form in which they were sent.
  std::vector<SharedCode> steps;  // at most update_code::kStepsAtOnce
  // This replica's update that a step has included or dropped, or null.
  SharedCode own;
  // Whether g has changed by exactly these steps, so that a GPU's copy of g can add them, too.
  // It is false after a copy has replaced the values, or several steps were replaced by their sum.
  bool is_exact = true;
  bool has_merge = false;  // x - g now holds the training of a losing branch
  // The pieces in which a step contains an abnormally large update, a *spike*, so that a trainer
  // that rolls back can skip them. The key is the piece's index in the model. The value is the
  // Version::training at which that update began, for the first such step.
  std::map<uint32_t, uint64_t> spikes = {};
};

class GlobalModel {
 public:
  // `layout` must outlive this. No segment has a version at first.
  explicit GlobalModel(const Layout* layout);

  const Layout& layout() const { return layout_; }
  // All of g, in the order of the segments. After a write, call Found or Forget.
  std::span<float> values() { return values_; }
  std::span<float> ValuesOf(uint32_t segment);
  // Copies one piece's values into `to`, which covers the flattened model from index `first` on.
  void Read(Layout::PieceRef place, uint64_t first, std::span<float> to) const;

  // Founds a new global model: the current values become the first version of every segment.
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
  bool is_from_scratch() const { return from_scratch_balance_ > 0; }
  // Whether the run trains from scratch or fine-tunes.
  Regime regime() const { return regime_; }
  // Replicas may disagree about the regime, so each keeps the highest enumerator that it has seen.
  // Their order is: unknown (kAdaptive), detected or read from a checkpoint, and given by the user.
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
  // Whether more than kStepsRemembered steps have followed the version with that Version::training.
  bool IsLongPast(uint32_t segment, uint64_t training) const;

  // Adds the step to g, and queues it for x. An owner keeps more past steps, to serve late
  // replicas. REQUIRES: step.parent is the current version.
  void AddStep(const StepMessage& step, bool is_owner);
  // Replaces the segment. With `merges`, x stays as it is, so that its next update carries the
  // difference between the two branches.
  void TakeCopy(const CopyMessage& copy, bool merges);
  // Makes quantized values exact, if the copy is of their version or a recent one. Returns whether
  // it was.
  bool Refine(const CopyMessage& copy);
  // Takes the version of a peer that has the same Version::id, and so the same values.
  // A replica that joins again thus gets its logical clock back without fetching a copy.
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
  // Adds the segment to missing_ and from_scratch_balance_ with a `sign` of 1, or removes it with
  // -1.
  void AddToTotals(uint32_t segment, int sign);
  // Discards the segment's history, and its mark as quantized.
  void ResetHistory(uint32_t segment);
  // Overwrites the segment of g. With `moves_weights`, x later moves by the same difference.
  void SetValues(uint32_t segment, std::vector<float> values, bool moves_weights);
  void QueueChange(uint32_t segment, SharedCode step);

  const Layout& layout_;
  std::vector<float> values_;
  std::vector<State> segments_;
  std::map<uint32_t, Change> changes_;
  bool queues_changes_ = false;  // whether changes of g are queued for x
  std::set<uint32_t> quantized_;
  uint32_t missing_ = 0;
  // The number of weights in matrices that one step has changed by 4 % of their norm or more
  // (kTrainingPeak), minus the number in all other matrices.
  int64_t from_scratch_balance_ = 0;
  Regime regime_ = Regime::kAdaptive;
  std::vector<uint32_t> changed_segments_;  // what TakeChangedSegments returns next
  std::vector<bool> has_changed_;           // by segment: whether it is in changed_segments_
};

}  // namespace weightmesh::client::global
