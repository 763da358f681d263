// Record: the metadata of one segment of the global model. It says which version the values are,
// and which updates they contain. That is how an update is applied at most once, even if it is
// resent to a new owner. Each step changes the record, and each copy of the segment carries it.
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

// A point in a segment's history. If the history forks, as in a partition, the greater version
// wins.
struct Version {
  uint64_t training = 0;  // 1 + the local steps of all updates in it; 0: there are no values yet
  uint64_t id = 0;        // a hash of its first values and of all steps since
  uint64_t step = 0;      // the step of the run at its last exchange

  friend auto operator<=>(const Version&, const Version&) = default;
};

// Identifies one update.
struct Tag {
  uint32_t sender = 0;  // random, for each session of a replica
  uint32_t number = 0;  // among the sender's updates of the segment, from 1
  // How the update counts. 1 is normal, and 0 means that the owner has dropped it. A merge brings
  // back earlier updates from a losing branch, and gives the sender's new total of included ones.
  uint32_t count = 1;

  friend bool operator==(const Tag&, const Tag&) = default;
};

// The most updates in one step, and so the most replicas that one exchange can serve. It bounds the
// size of a message.
constexpr uint32_t kTagsMax = 4096;

// Thresholds for a matrix's *peak*, its largest change in one exchange relative to its norm.
// Fine-tuning stays below the first, and training from scratch exceeds the second.
constexpr double kTuningPeak = 0.01;
constexpr double kTrainingPeak = 0.04;

struct Record {
  // A record keeps twice the senders of its largest step, plus this many. More would enlarge every
  // copy. With fewer, a replica that pauses would be forgotten sooner, and lose its open update.
  static constexpr uint32_t kSpareSenders = 64;
  static constexpr uint32_t kSendersMax = kTagsMax + kSpareSenders;

  // What the segment contains of one replica. All times in a Record are values of
  // Version::training.
  struct Sender {
    uint32_t id = 0;
    uint32_t last = 0;      // the number of its last settled update
    uint32_t included = 0;  // how many of its updates are in the values; the rest were dropped
    uint64_t seen_at = 0;

    friend bool operator==(const Sender&, const Sender&) = default;
  };
  struct Piece {
    float peak = 0;         // see kTuningPeak and regime.h
    uint64_t reset_at = 0;  // when weights were last loaded; older updates are dropped

    friend bool operator==(const Piece&, const Piece&) = default;
  };

  // Returns null if the record has no update of that sender.
  const Sender* Find(uint32_t sender) const;
  // Whether a step has already included or dropped the update, so that no other step may. `since`
  // is its UpdateMessage::began_at. An update that is old enough for its sender to have been
  // forgotten counts as settled.
  bool HasSettled(const Tag& tag, uint64_t since) const;
  // Enters the updates of the step that has led to `version`.
  void Add(std::span<const Tag> tags);
  // The largest number of updates of any one sender that this record includes, and `other` does
  // not.
  uint32_t MostMissingFrom(const Record& other) const;
  uint64_t LastReset() const;
  // Whether a record from a peer is safe to use.
  bool IsValid() const;
  friend bool operator==(const Record&, const Record&) = default;

  Version version;
  uint64_t origin = 0;     // the first Version::id; founders may begin with different weights
  uint64_t consensus = 0;  // the key of the consensus that has made this version, or 0
  std::vector<Piece> pieces = {};
  std::vector<Sender> senders = {};  // sorted by id
  uint32_t fullest_step = 0;         // the most updates that one step has had
  uint64_t forgotten_at = 0;         // senders that were last seen up to then may be missing
};

}  // namespace weightmesh::client::global
