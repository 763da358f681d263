// Record: the metadata of one segment of the model. It says which version the segment's values are,
// and which replicas' updates they contain.
//
// Background: with local_steps="auto", every replica keeps a copy of one *global model*, which is
// split into *segments*. A replica sends its *update* of a segment (its own weights minus the
// global model) to the replica that *owns* the segment. The owner averages the updates into an
// *outer step*, which all replicas add to their copies.
//
// An owner can die, and replicas then resend their updates to the next one. The record ensures that
// each update is still applied at most once. An outer step either *includes* an update in its
// average, or *drops* it, for example because it is too stale. In both cases the update is
// *settled*, and is never taken again. Every replica enters each outer step in its own record, and
// a replica that fetches a whole segment gets the record with it.
//
// Example: an outer step includes update 7 of replica A, so A's entry gets `last` = 7. The owner
// dies before A has received that step, and A sends update 7 again. The new owner has received the
// step, so HasSettled is true there, and it ignores the update.
//
// Invariants:
// - Replicas with the same Version::id have the same record.
// - `senders` is sorted by id, and has at most kSendersMax entries.
#pragma once

#include <compare>
#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client::global {

// A point in a segment's history. If a network partition gives the segment two owners, the history
// forks into two *branches*. The greater version, which has more training in it, then wins.
struct Version {
  // A logical clock: 1 + the optimizer steps of all updates so far. 0 means that there are no
  // values.
  uint64_t training = 0;
  uint64_t id = 0;    // a hash of the initial values and of all outer steps since
  uint64_t step = 0;  // the run's training step at the last outer step

  friend auto operator<=>(const Version&, const Version&) = default;
};

// Identifies one update.
struct Tag {
  uint32_t sender = 0;  // a random id that a replica draws when it connects
  uint32_t number = 0;  // counts that sender's updates of the segment, from 1
  // What the update adds to its sender's Record::Sender::included:
  // - 1 is the normal case, and adds one.
  // - 0 adds nothing, because the update was dropped.
  // - A larger value is the new total. It occurs after a fork, when one update brings back the
  //   training of several that were on the losing branch.
  // For example, a sender has made 9 updates, and the winning branch has 5 of them. Its update 10
  // carries the other 4 as well, and so has the count 10.
  uint32_t count = 1;

  friend bool operator==(const Tag&, const Tag&) = default;
};

// The most updates in one outer step, and so the most replicas that one step can average. It bounds
// the size of a message.
constexpr uint32_t kTagsMax = 4096;

// A matrix's *peak* is the largest change that one outer step has made to it, relative to its norm.
// The owner's optimizer must treat fine-tuning more gently than training from scratch, and tells
// the two apart by the peak. Up to this peak, a matrix counts as being fine-tuned.
constexpr double kTuningPeak = 0.01;
// From this peak on, it counts as being trained from scratch.
constexpr double kTrainingPeak = 0.04;

struct Record {
  // Replicas come and go, so a record must forget old senders to stay small. It keeps twice as many
  // as its fullest outer step had updates, plus this many. More would enlarge every transfer of a
  // segment. With fewer, a replica that pauses would be forgotten sooner, and its unsettled update
  // would be dropped.
  static constexpr uint32_t kSpareSenders = 64;
  static constexpr uint32_t kSendersMax = kTagsMax + kSpareSenders;

  // What the segment contains of one replica. All times in a Record are values of
  // Version::training.
  struct Sender {
    uint32_t id = 0;
    uint32_t last = 0;      // the number of its last settled update
    uint32_t included = 0;  // how many of its updates are in the values; the rest were dropped
    uint64_t seen_at = 0;   // when that update was settled

    friend bool operator==(const Sender&, const Sender&) = default;
  };
  // The state of one *piece*, which is the part of one tensor that lies in the segment.
  struct Piece {
    // The peak as defined above, between 0 and 1. A value above 1 says that the run is known to
    // train from scratch, and one below 0 that it is known to fine-tune.
    float peak = 0;
    // When the training scripts last loaded other weights, as in a rollback. Updates that began
    // before then are dropped, because they would bring the abandoned training back.
    uint64_t reset_at = 0;

    friend bool operator==(const Piece&, const Piece&) = default;
  };

  // Returns null if the record has no update of that sender.
  const Sender* Find(uint32_t sender) const;
  // Whether an outer step has already included or dropped the update. `since` is the time at which
  // its training began. If the sender is unknown, and the update is old enough for its sender to
  // have been forgotten, it counts as settled. Losing it is safer than applying it twice.
  bool HasSettled(const Tag& tag, uint64_t since) const;
  // Enters the updates of the outer step that has led to `version`.
  // It also forgets old senders beyond the limit (see kSpareSenders), and notes that in
  // `forgotten_at`.
  void Add(std::span<const Tag> tags);
  // Measures how much training would be lost by switching to the branch `other`: the largest number
  // of updates of any one sender that this record includes and `other` does not.
  // A replica on the losing branch decides by this whether to send its training again.
  uint32_t MostMissingFrom(const Record& other) const;
  // The latest Piece::reset_at.
  uint64_t LastReset() const;
  // Whether a record from a peer is safe to use.
  bool IsValid() const;
  friend bool operator==(const Record&, const Record&) = default;

  Version version;
  uint64_t origin = 0;  // the first Version::id; it differs if replicas began with other weights
  // If an exact average of all replicas (a *consensus*) has made this version, this is its id.
  // Otherwise it is 0.
  uint64_t consensus = 0;
  std::vector<Piece> pieces = {};
  std::vector<Sender> senders = {};  // sorted by id
  uint32_t fullest_step = 0;         // the most updates that one outer step has had
  uint64_t forgotten_at = 0;         // senders that were last seen up to then may be missing
};

}  // namespace weightmesh::client::global
