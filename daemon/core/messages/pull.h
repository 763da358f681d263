// A pull on the data plane: the request, the answer, and how the pull ends; plain data.
#pragma once

#include <cstdint>

#include "daemon/core/base/ids.h"
#include "daemon/core/messages/data_path.h"
#include "proto/step_record.h"
#include "proto/wire.h"

namespace weightmesh {

// The reader asks a source for one segment.
struct PullRequest {
  NodeId peer;           // the source's node on the reader's side, and the reader's on the source's
  RequestId request_id;  // chosen by the reader
  RunKey run_key = 0;
  ReplicaId source;  // the replica that is asked
  ReplicaId reader;  // the replica that asks
  Round round{};
  // When set, the newest snapshot of the source will do, unless it is older than this round.
  Round oldest_round{};
  SegmentId segment{};
  uint32_t remaining_ms = 0;  // how long the reader will wait
  Round newest_round{};       // the newest published round that the sender knows of
  // Reader's side only: how far from `round` the data's round may be. Both are 0 except in async.
  uint64_t rounds_behind_max = 0;
  uint64_t rounds_ahead_max = 0;
  bool takes_push = false;  // the source may send the data without a rendezvous (proto/wire.h)
  StepRecord record = {};   // of the reader
  DataPath path = DataPath::kTcp;  // source's side only: the path by which it came
  uint32_t round_trip_us = 0;      // reader's side only: the least one to `peer`; 0: not measured
};

// The answer of a source.
struct PullAnswer {
  NodeId peer;  // the reader's node on the source's side, and the source's on the reader's
  RequestId request_id;
  RunKey run_key = 0;
  wire::Verdict verdict{};
  SegmentId segment{};
  Round round{};  // kData: the data's round; otherwise the source's newest published round
  Round newest_round{};
  bool takes_push = false;         // source's side only: that of the request
  StepRecord record = {};          // kData: of the snapshot; otherwise the source's newest, or none
  DataPath path = DataPath::kTcp;  // source's side only: that of the request
};

// An answer that tells no rounds.
inline PullAnswer AnswerTo(const PullRequest& request, wire::Verdict verdict) {
  return {request.peer, request.request_id, request.run_key,
          verdict,      request.segment,    {},
          {},           request.takes_push, {},
          request.path};
}

// Whether the request is for the first weights of the run, which its `round` names.
inline bool CopiesFirstWeights(const PullRequest& request) {
  return request.oldest_round == Round{wire::kFirstWeights};
}

inline bool IsAboutChunk(const PullRequest& request) {
  return request.oldest_round == Round{wire::kChunk} ||
         request.oldest_round == Round{wire::kChunkAcknowledged};
}

inline bool IsAboutDatagram(const PullRequest& request) {
  return request.oldest_round == Round{wire::kDatagram};
}

inline bool IsAboutBulk(const PullRequest& request) {
  return request.oldest_round == Round{wire::kBulk};
}

// Whether the source may hold the request for long, without any answer.
inline bool IsParked(const PullRequest& request) {
  return IsAboutDatagram(request) || IsAboutBulk(request);
}

// Whether data of `round` is what `request` asked for.
inline bool Accepts(const PullRequest& request, Round round) {
  if (IsAboutDatagram(request)) return round != kNoRound && round <= request.round;
  if (IsAboutBulk(request)) return round != kNoRound && round == request.round;
  if (IsAboutChunk(request))
    return request.oldest_round == Round{wire::kChunk} && round == request.round;
  if (CopiesFirstWeights(request)) return round == request.round;
  if (request.oldest_round != kNoRound) return round >= request.oldest_round;
  return round <= request.round ? Value(request.round) - Value(round) <= request.rounds_behind_max
                                : Value(round) - Value(request.round) <= request.rounds_ahead_max;
}

// Whether `answer` belongs to `request`. Data of a round that the request does not accept is
// refused, even if the data is intact.
inline bool Fits(const PullAnswer& answer, const PullRequest& request) {
  return answer.run_key == request.run_key && answer.segment == request.segment &&
         (answer.verdict != wire::Verdict::kData || Accepts(request, answer.round));
}

// How many bytes must come with `answer`, if the pull has `room` for them.
inline uint64_t BytesDue(const PullAnswer& answer, const PullRequest& request, uint64_t room) {
  return IsAboutDatagram(request) && Value(answer.round) < room ? Value(answer.round) : room;
}

// Why a frame of another daemon was refused. A correct daemon sends no such frame.
enum class FrameRefusal : uint32_t {
  kMalformed,     // not a frame, of another version, or contradictory
  kUnknownToken,  // this daemon did not give that token to any node
  kUnfitting,     // an answer that does not fit its request, or data of another length
  kTooMany,       // more answers to one request than the protocol allows
  kOverrun,       // more requests at once than this daemon queues
};
constexpr uint32_t kFrameRefusalCount = 5;

constexpr const char* FrameRefusalName(FrameRefusal refusal) {
  constexpr const char* kNames[kFrameRefusalCount] = {"malformed", "unknown token",
                                                      "unfitting answer", "too many answers",
                                                      "too many requests at once"};
  const auto index = static_cast<uint32_t>(refusal);
  return index < kFrameRefusalCount ? kNames[index] : "unknown";
}

// How the transport's part of a pull ended. From then on the transport does not write to the
// landing memory.
enum class PullEnd {
  kLanded,     // all bytes are in the landing memory
  kNoData,     // the source answered with a final verdict instead
  kCancelled,  // cancelled before all data had come
  kFailed,     // the link broke, or the data did not fit
  kNoRoom,     // a limit of this daemon's transport was reached, so no request was sent
};

}  // namespace weightmesh
