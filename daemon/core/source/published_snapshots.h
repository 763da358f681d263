// PublishedSnapshots: the rounds in the slots of a local replica, and who reads them. Core thread.
//
// While a transfer reads a slot, or a sink has a claim to one of its segments, the slot is HELD:
// the trainer cannot write its next snapshot there.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <vector>

#include "daemon/core/base/ids.h"
#include "daemon/core/messages/pull.h"
#include "daemon/core/messages/run_config.h"
#include "daemon/core/round/slot_keeper.h"
#include "proto/control_page.h"

namespace weightmesh {

// Rounds of which a source can tell GONE from SKIPPED.
constexpr size_t kRoundsRemembered = 64;

// Whether the reader takes the newest snapshot, instead of that of a round: it joins the run, or
// follows the exact tree.
inline bool CatchesUp(const PullRequest& request) { return request.oldest_round != kNoRound; }

class PublishedSnapshots {
 public:
  // What a request gets now. kData: the snapshot in `slot`. kWaiting: nothing yet.
  struct Choice {
    wire::Verdict verdict{};
    SlotId slot{};
  };

  // `config` and `keeper` must outlive this object.
  PublishedSnapshots(AttachId attach, const RunConfig* config, SlotKeeper* keeper,
                     uint32_t segments);

  // `slot` holds `round`, which must be newer than passed_round(). `claimed`: sinks have claims to
  // it; the slot stays HELD until ClaimsEnded. `roster_size`: all who may read it now.
  void Publish(SlotId slot, Round round, bool claimed, uint32_t roster_size);
  // Async: whether a request takes an older snapshot than that of its round. While the replicas
  // agree it must not, because the distance to old weights says nothing about the present ones.
  void AllowStale(bool allows) { allows_stale_ = allows; }
  // The replica publishes nothing in `round`.
  void Skip(Round round) { passed_round_ = round; }
  void ClaimsEnded(SlotId slot);

  // Whether one more transfer may go to a joining replica, if `catch_ups_max` may at once.
  bool HasRoomToCatchUp(uint64_t catch_ups_max) const;
  // What `request` gets. Its reader is named by its number in the run's roster, here and below.
  Choice Choose(const PullRequest& request, uint32_t reader) const;
  // A transfer is to read `slot` for `request`. Returns false if the trainer has begun to overwrite
  // the slot: its round is lost, and Choose gives another answer.
  bool BeginRead(SlotId slot, const PullRequest& request, uint32_t reader);
  // The transfer has ended. Returns true if a request that had to wait may be served now.
  bool EndRead(SlotId slot, const PullRequest& request, uint32_t reader);

  Round RoundIn(SlotId slot) const { return slots_[Value(slot)].round; }
  bool IsRead(SlotId slot) const { return slots_[Value(slot)].transfers > 0; }
  // Newest round published or skipped.
  Round passed_round() const { return passed_round_; }
  Round published_round() const { return published_round_; }
  // Whether no slot is read or claimed.
  bool IsIdle() const;
  // Numbers of the replicas that read a slot now.
  std::vector<uint32_t> Readers() const;

 private:
  struct Slot {
    Round round{};         // kNoRound: nothing to read
    bool held = false;     // the slot's word says HELD: the trainer stored it, or SlotKeeper::Hold
    bool claimed = false;  // by sinks
    uint32_t transfers = 0;       // that read it now
    std::vector<uint32_t> reads;  // by reader: transfers of this round so far
  };
  // A reader reads one round of this replica at a time.
  struct Reader {
    Round round{};
    uint32_t transfers = 0;
  };

  Choice ChooseRound(Round round, Round round_being_read) const;
  Choice ChooseNewest(const PullRequest& request, Round round_being_read) const;
  bool HasReadEnough(SlotId slot, uint32_t reader) const;
  Round RoundReadBy(uint32_t reader) const;
  wire::Verdict VerdictWithoutSlot(Round round) const;
  void ReleaseIfUnused(SlotId slot);

  const AttachId attach_;
  const RunConfig* const config_;
  SlotKeeper* const keeper_;
  const uint32_t segments_;

  std::array<Slot, control_page::kSlotsMax> slots_;
  std::vector<Reader> readers_;
  std::array<Round, kRoundsRemembered> history_{};  // published rounds, a ring
  size_t published_count_ = 0;
  Round passed_round_{};
  Round published_round_{};
  uint32_t catch_ups_ = 0;  // transfers to joining replicas, all of catch_up_round_
  Round catch_up_round_{};
  bool allows_stale_ = true;
};

}  // namespace weightmesh
