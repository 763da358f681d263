// The headers of the active messages between two daemons' transports.
//
// Little endian, fixed size, no padding. For each pull the reader sends a PullRequestFrame. The
// source answers at once with a PullAnswerFrame. If its verdict is kData, the segment is in the
// same active message, sent by rendezvous. After kQueued and kWaiting a second answer follows
// later, with kData or another final verdict.
//
// A rendezvous lets RDMA read the segment. Over TCP it only costs round trips, and its messages
// wait behind the data of the other direction. So there the source *pushes*, if the reader takes
// that: PushFrames in place of the answer kData, to which the reader replies with one PushEndFrame.
//
// In a run that counts steps, the sender's StepRecord follows each request, answer and push.
// Daemons that would refuse such a frame do not take part in such a run.
#pragma once

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include "proto/step_record.h"

namespace weightmesh::wire {

constexpr uint32_t kMagic = 0x31444d57;  // "WMD1"
constexpr uint16_t kVersion = 3;

// PullRequestFrame::oldest_round of a request for the first weights of a run. Its `round` is their
// tag (ReplicaInfo.weights_tag in peer.proto).
constexpr uint64_t kFirstWeights = ~uint64_t{0};
// The same of a request for a chunk of a transfer, and of one that only acknowledges a chunk. Their
// `round` is the chunk's position (daemon/core/transfer/chunk_window.h).
constexpr uint64_t kChunk = kFirstWeights - 1;
constexpr uint64_t kChunkAcknowledged = kFirstWeights - 2;
// The same of a request for the next datagram of a mailbox (mail.h). Its `round` is the most bytes
// that the reader takes, and that of the data is their number.
constexpr uint64_t kDatagram = kFirstWeights - 3;
// The same of a request for a chunk of a large collective (bulk.h). Its `round` is the chunk's tag.
// With the tag 0 it only asks whether the other window exists.
constexpr uint64_t kBulk = kFirstWeights - 4;

// A bit of PullRequestFrame::remaining_ms. The reader accepts the data in pieces.
constexpr uint32_t kTakesPush = uint32_t{1} << 31;

// Active-message ids; also FrameHeader::type.
enum class FrameType : uint16_t {
  kPullRequest = 1,
  kPullAnswer = 2,
  kPullCancel = 3,
  kIdleClose = 4,
  kPush = 5,
  kPushEnd = 6,
};

// A source's answer to a request.
enum class Verdict : uint32_t {
  kData = 1,     // the segment comes with this frame
  kQueued = 2,   // reserved for the reader; it follows after other transfers to the same peer
  kWaiting = 3,  // not published yet; `round` is the newest round that the source has published
  kGone = 4,     // the source has reused the slot of that round; not in mode async
  kSkipped = 5,  // the source published nothing in that round; not in mode async
  kBusy = 6,     // the source has reached a limit
  kDead = 7,     // the replica does not live on this daemon
};

struct FrameHeader {
  uint32_t magic;
  uint16_t version;
  uint16_t type;   // FrameType
  uint64_t token;  // the receiver has drawn it for this sender, and sent it over the control plane
};

struct PullRequestFrame {
  FrameHeader header;
  uint64_t request_id;   // chosen by the reader; every answer repeats it
  uint64_t run_key;      // XXH3-64 of run_id
  uint64_t source_high;  // replica_id of the source
  uint64_t source_low;
  uint64_t reader_high;  // replica_id of the reader
  uint64_t reader_low;
  uint64_t round;         // the wanted round, >= 1
  uint64_t oldest_round;  // 0: only `round`; mode async: any round from this one on, newest first
  uint64_t newest_round;  // newest published round of the run that the sender knows of
  uint32_t segment;
  uint32_t remaining_ms;  // how long the reader will wait; never a clock reading
};

struct PullAnswerFrame {
  FrameHeader header;
  uint64_t request_id;
  uint64_t run_key;
  uint64_t round;         // kData: the data's round; otherwise the source's newest published round
  uint64_t newest_round;  // as in PullRequestFrame
  uint64_t bytes;         // kData: bytes that follow; otherwise 0
  uint32_t verdict;       // Verdict
  uint32_t segment;
};

struct PullCancelFrame {
  FrameHeader header;
  uint64_t request_id;  // of a request that the reader no longer waits for
};

// The sender closes this connection because it is idle. The link stays: either side may open a new
// connection.
struct IdleCloseFrame {
  FrameHeader header;
};

// The next piece of a segment, which is the data of the same active message. The first piece is
// sent at once; it is empty if other segments go first.
struct PushFrame {
  PullAnswerFrame answer;  // kData, with the bytes of the whole segment
  uint64_t offset;         // of this piece
  uint64_t push_id;        // chosen by the source
};

struct PushEndFrame {
  FrameHeader header;
  uint64_t request_id;
  uint64_t push_id;
  uint64_t landed;  // 1: the reader has all bytes. 0: it wants no more of them.
};

// A frame and the record that may follow it.
template <typename Frame>
struct WithRecord {
  Frame frame;
  StepRecord record;

  size_t bytes() const { return record.lineage != 0 ? sizeof *this : sizeof frame; }
};

static_assert(sizeof(PushFrame) == 80 && sizeof(PushEndFrame) == 40);
static_assert(sizeof(FrameHeader) == 16 && offsetof(FrameHeader, token) == 8);
static_assert(sizeof(PullRequestFrame) == 96 && offsetof(PullRequestFrame, segment) == 88);
static_assert(sizeof(PullAnswerFrame) == 64 && offsetof(PullAnswerFrame, verdict) == 56);
static_assert(sizeof(PullCancelFrame) == 24);
static_assert(sizeof(IdleCloseFrame) == 16);
static_assert(std::is_trivially_copyable_v<PullRequestFrame> &&
              std::is_trivially_copyable_v<PullAnswerFrame> &&
              std::is_trivially_copyable_v<PullCancelFrame>);

}  // namespace weightmesh::wire
