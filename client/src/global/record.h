// Record: all that replicas must know of one segment of the global model besides its values. Steps
// change it, and copies carry it. So replicas with one Version::id have one record. Pure.
#pragma once

#include <compare>
#include <cstdint>
#include <span>
#include <vector>

namespace weightmesh::client::global {

// Where two branches of a segment meet, the greater version wins.
struct Version {
  uint64_t training = 0;  // 1 + the steps of all updates in it; 0: the replica has to ask for it
  uint64_t id = 0;        // a hash of its first values and of all steps since
  uint64_t step = 0;      // of the run, at its last exchange

  friend auto operator<=>(const Version&, const Version&) = default;
};

// Names one update.
struct Tag {
  uint32_t sender = 0;  // random, for each session of a replica
  uint32_t number = 0;  // among the sender's updates of the segment, from 1
  // 0: it is dropped. More than 1: it also holds earlier ones, whose branch has lost, and with it
  // the model has so many of the sender's updates.
  uint32_t count = 1;

  friend bool operator==(const Tag&, const Tag&) = default;
};

constexpr uint32_t kTagsMax = 4096;  // of one step

// Fine-tuning moves a matrix by less than the first share in an exchange, and training from scratch
// by more than the second.
constexpr double kTuningPeak = 0.01;
constexpr double kTrainingPeak = 0.04;

struct Record {
  // Beyond twice the senders of its fullest step, a record keeps so many that have fallen silent.
  static constexpr uint32_t kSpareSenders = 64;
  static constexpr uint32_t kSendersMax = kTagsMax + kSpareSenders;

  // All times are a Version::training.
  struct Sender {
    uint32_t id = 0;
    uint32_t last = 0;      // the number of its last update that has had a step
    uint32_t included = 0;  // how many up to that one are in the values; the others are dropped
    uint64_t seen_at = 0;

    friend bool operator==(const Sender&, const Sender&) = default;
  };
  struct Piece {
    float peak = 0;         // as in Reduction
    uint64_t reset_at = 0;  // an update that has begun before then is outdated

    friend bool operator==(const Piece&, const Piece&) = default;
  };

  // Null if it has none of that sender's updates.
  const Sender* Find(uint32_t sender) const;
  // Whether the fate of an update is settled, so that no further step may have it. `since`: when
  // the update has begun.
  bool HasSettled(const Tag& tag, uint64_t since) const;
  // Enters the updates of the step that has led to `version`.
  void Add(std::span<const Tag> tags);
  // The most updates of one sender that are in this record, and not in `other`.
  uint32_t MostMissingFrom(const Record& other) const;
  uint64_t LastReset() const;
  // Whether one that another replica has sent is safe to use.
  bool IsValid() const;
  friend bool operator==(const Record&, const Record&) = default;

  Version version;
  uint64_t origin = 0;     // the first Version::id; founders may begin with different weights
  uint64_t consensus = 0;  // the consensus whose result the version is; 0: none
  std::vector<Piece> pieces = {};
  std::vector<Sender> senders = {};  // sorted by id
  uint32_t fullest_step = 0;         // its number of updates
  uint64_t forgotten_at = 0;         // senders that were last seen up to then may be missing
};

}  // namespace weightmesh::client::global
