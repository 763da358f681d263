// What the agent of `weightmesh run --ddp` and its daemon exchange over the attach socket.
//
//   agent  -> daemon   kAgentRequest   first kEnter, and then one request at a time
//   daemon -> agent    kAgentAnswer    any number of kNotice, and one other answer for each request
//
// The machines of a job form a *world*, and each has a *member* there: torchrun's node rank. The
// only collective is an all-gather of bytes. After kGatherFirst, and after a new connection, the
// agent repeats its request. client/python/weightmesh/ddp/daemon_client.py mirrors this file.
//
// No machine can join a *restartable* loop. One that returns waits in kEnter, until the others
// close their connections and enter again, with new ids and with their members as wishes.
//
// The name of a machine's replica begins with "SEAT-NAME/". SEAT has as many digits as the highest
// member, and NAME is the value of kEnter. The daemon finds the replica's ranks and waits by that.
#pragma once

#include <compare>
#include <cstdint>
#include <cstring>
#include <map>
#include <string>
#include <string_view>
#include <vector>

#include "proto/byte_codec.h"

namespace weightmesh::collective {

constexpr uint64_t kNone = UINT64_MAX;
constexpr uint64_t kMachinesMax = 1024;
constexpr uint64_t kCountMax = uint64_t{1} << 48;  // of steps and of collectives
constexpr size_t kNameBytesMax = 255;
constexpr size_t kJoinInfoBytesMax = 64 << 10;
// Of one machine's value, and of the values of all machines.
constexpr size_t kValueBytesMax = 17 << 20;
constexpr size_t kGatherBytesMax = 16 * kValueBytesMax;

enum class Purpose : uint64_t {
  kAverage = 0,    // one machine wants a consensus, and the others are summoned
  kScript = 1,     // all machines call it, in one order
  kJoinState = 2,  // a late machine gets the others' position before a step
};

// Names an all-gather. Meetings come before the script's next collective.
struct Key {
  uint64_t count = 0;  // rises with the script's collectives, and may have gaps; 0 for a welcome
  Purpose purpose = Purpose::kScript;
  uint64_t step = 0;  // the steps before it; 0 for the script's

  bool IsValid() const {
    return count < kCountMax && purpose <= Purpose::kJoinState && step < kCountMax;
  }
  friend auto operator<=>(const Key&, const Key&) = default;
};

// Who a machine is, and how far it has come. The agent keeps it for the daemon's next process.
// Step g begins at *barrier* g, counted from 1.
struct MemberPosition {
  uint64_t world = 0;        // a hash of the run's name
  uint64_t id = 0;           // drawn by the agent; not 0
  uint64_t connections = 0;  // that the agent has made
  uint64_t machines = 0;
  uint64_t ranks = 0;          // of each machine; 0: as the others have it
  uint64_t node_rank = kNone;  // a wish, as long as `generation` is 0
  uint64_t generation = 0;     // the id of the machine that has begun this start of the world
  uint64_t tenure = 0;         // of two machines with one member, the higher one keeps it
  uint64_t first_barrier = 0;  // of a late machine; kNone until it is ready to train
  uint64_t count = 0;          // of the script's collectives
  uint64_t step = 0;
  uint64_t reached_barrier = 0;
  uint64_t passed_barrier = 0;

  bool has_rank() const { return generation != 0; }
  bool IsValid() const {
    return id != 0 && machines >= 1 && machines <= kMachinesMax &&
           (node_rank < machines || (node_rank == kNone && !has_rank())) &&
           (count | step | reached_barrier | passed_barrier) < kCountMax;
  }
};

enum class RequestType : uint64_t {
  kEnter = 0,    // `value` is the machine's name. kGo has the memo for a late machine.
  kBegin = 1,    // the training begins. `value` is that memo; empty: no machine may come late.
  kBarrier = 2,  // may the next step begin? `key` has the count and the step.
  kGather = 3,   // kGo has the values, which are the same on all machines that reach each other
  kPeek = 4,     // kGatherFirst if another machine waits for this one in a average or a welcome
  kJoin = 5,     // a late machine is ready. kGo has the key and the values of its welcome.
  kFinish = 6,   // the script has ended. Waits for the machines that end at the same step.
};

struct RequestOptions {
  RequestType type = RequestType::kEnter;
  Key key = {};
  uint64_t step = 0;
  uint64_t source = kNone;  // the member without which the gather is of no use
  uint64_t step_us = 0;     // the usual time of a step, without waits
  uint64_t timeout_ms = 0;  // how long the others wait for this script; 0: for ever
  uint64_t restarts = 0;    // of kBegin without a memo; not 0: the loop is restartable
  // Of the script's last checkpoint; 0: none is known. With kEnter: of the one on this machine.
  uint64_t saved_step = 0;
};

struct Request {
  RequestOptions options = {};
  MemberPosition position = {};        // of kEnter: as in the last answer
  std::vector<uint32_t> present = {};  // likewise
  std::string value = {};
};

enum class AnswerType : uint64_t {
  kGo = 0,
  kGatherFirst = 1,  // first take part in the gather `key`
  kNotice = 2,       // `text` is for people
  kRefused = 3,      // likewise
  kExcluded = 4,     // likewise, and another start would not help
};

struct Answer {
  AnswerType type = AnswerType::kGo;
  Key key = {};
  MemberPosition position = {};
  std::vector<uint32_t> present = {};  // the members that train, or have finished at this step
  std::string text = {};
  std::map<uint32_t, std::string> values = {};  // by member
  // The loop is restartable, and a new world could begin if all present machines entered again.
  bool may_restart = false;
};

// Each struct is a text, so that it can grow at its end.
inline bool Decode(std::string_view payload, Request* request) {
  ByteReader reader(payload);
  reader.Text().copy(reinterpret_cast<char*>(&request->options), sizeof(RequestOptions));
  reader.Text().copy(reinterpret_cast<char*>(&request->position), sizeof(MemberPosition));
  request->present.resize(reader.Count(sizeof(uint32_t)));
  for (uint32_t& node_rank : request->present) node_rank = reader.U32();
  request->value = reader.Text();
  const RequestOptions& options = request->options;
  return reader.ok() && options.type <= RequestType::kFinish && options.key.IsValid() &&
         (options.step | options.step_us | options.timeout_ms) < kCountMax / 2 &&
         request->present.size() <= kMachinesMax &&
         (options.type != RequestType::kEnter || request->position.IsValid());
}

inline std::string Encode(const Answer& answer) {
  ByteWriter writer;
  writer.U64(static_cast<uint64_t>(answer.type));
  writer.Text({reinterpret_cast<const char*>(&answer.key), sizeof(Key)});
  writer.Text({reinterpret_cast<const char*>(&answer.position), sizeof(MemberPosition)});
  writer.U64(answer.present.size());
  for (const uint32_t node_rank : answer.present) writer.U32(node_rank);
  writer.Text(answer.text);
  writer.U64(answer.values.size());
  for (const auto& [node_rank, value] : answer.values) {
    writer.U32(node_rank);
    writer.Text(value);
  }
  writer.U64(answer.may_restart ? 1 : 0);
  return writer.Take();
}

}  // namespace weightmesh::collective
