// The protocol between the *agent* of `weightmesh run --ddp` and its daemon, over the daemon's Unix
// socket. The agent takes the place of torchrun on one machine, and asks the daemon for collectives
// across machines. client/python/weightmesh/ddp/base/daemon_client.py mirrors this file.
//
//   agent  -> daemon   kAgentRequest   first kEnter, and then one request at a time
//   daemon -> agent    kAgentAnswer    any number of kNotice, then one other answer
//
// The machines of a job form a *world*. Each is a *member* with a node rank, as in torchrun. The
// only collective here is an all-gather of bytes; bulk.h moves the data of large ones. After
// kGatherFirst, and after a reconnection, the agent repeats its request.
//
// A machine may come late, or return after a failure. If the script's training loop lets it join,
// it gets the *join info*, opaque bytes from the others' agents. If the loop is *restartable*
// instead, it waits in kEnter, until the others close their connections and enter again, with new
// ids and asking for their old ranks. In an *elastic* job (--nnodes MIN:MAX) that new world has the
// machines that are there.
//
// The loss of a machine ends the world with the answer kLost, unless the job *keeps going* without
// its data, or *deals* its work to the others. A job that deals keeps its size: its worlds always
// have MAX node ranks, of which some may be *vacant*.
//
// The name of a machine's replica begins with "RANK-NAME/". RANK has as many digits as the highest
// node rank, and NAME is the value of kEnter. By that the daemon matches replicas with members.
//
// An agent sends kEnter, then kBegin when its training loop begins, kJoin if it is late, kBarrier
// before each step, and kFinish last. kGather and kPeek may come in between. A machine's *replica*
// is its copy of the model, which the daemons average with the others'.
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

constexpr uint64_t kNone = UINT64_MAX;  // no node rank, or no barrier
// These limits bound what an agent or a peer can make the daemon allocate.
constexpr uint64_t kMachinesMax = 1024;
constexpr uint64_t kCountMax = uint64_t{1} << 48;  // of steps and of collectives
constexpr size_t kNameBytesMax = 255;
constexpr size_t kJoinInfoBytesMax = 64 << 10;
// The size limits of one machine's value in an all-gather, and of all values together.
constexpr size_t kValueBytesMax = 17 << 20;
constexpr size_t kGatherBytesMax = 16 * kValueBytesMax;

// What an all-gather is for.
enum class Purpose : uint64_t {
  kAverage = 0,    // one machine wants to average the weights, and the others must take part
  kScript = 1,     // a collective of the script, which all machines call in the same order
  kJoinState = 2,  // a late machine gets the others' position in the training loop
};

// Identifies an all-gather. Keys have one total order, in which an average comes before the
// script's next collective.
struct Key {
  uint64_t count = 0;  // the script's collectives so far, maybe skipping some
  Purpose purpose = Purpose::kScript;
  uint64_t step = 0;  // the training steps before it; 0 for kScript

  bool IsValid() const {
    return count < kCountMax && purpose <= Purpose::kJoinState && step < kCountMax;
  }
  friend auto operator<=>(const Key&, const Key&) = default;
};

// A machine's identity, and how far its script has come. The agent keeps a copy, so that it
// survives a restart of the daemon. Before each training step a machine passes a *barrier*, where
// it waits if it is too far ahead of the others. Barriers are counted from 1.
struct MemberPosition {
  uint64_t world = 0;            // a hash of the run's name
  uint64_t id = 0;               // drawn by the agent; not 0
  uint64_t connections = 0;      // how often the agent has connected to its daemon
  uint64_t machines = 0;         // in this world; machines_max while `generation` is 0
  uint64_t machines_min = 0;     // the MIN of --nnodes; 0: as on the other machines
  uint64_t machines_max = 0;     // its MAX
  uint64_t machines_needed = 0;  // for the next world, if that is more than machines_min
  uint64_t last_generation = 0;  // of the world that it has left for a restart; 0: none
  uint64_t keeps_size = 0;       // 1: the job's worlds have machines_max node ranks
  uint64_t is_joinable = 0;      // 1: its loop, or that of its last world, lets a late machine join
  uint64_t vacancies = 0;        // this world has begun without its last so many node ranks
  uint64_t node_rank = kNone;    // only a request while `generation` is 0
  uint64_t generation = 0;       // the id of the machine that started this world; 0: no rank yet
  uint64_t tenure = 0;           // if two machines have one node rank, the higher tenure keeps it
  uint64_t first_barrier = 0;    // where a late machine begins; kNone until it is ready to train
  uint64_t count = 0;            // of the script's collectives
  uint64_t step = 0;             // the training steps so far
  uint64_t reached_barrier = 0;  // the last one that it has come to
  uint64_t passed_barrier = 0;   // the last one that it was let through

  bool has_rank() const { return generation != 0; }
  bool is_elastic() const { return machines_min != 0 && machines_min < machines_max; }
  uint64_t founders() const { return machines - vacancies; }
  bool IsValid() const {
    return id != 0 && vacancies < machines && machines >= 1 && machines <= machines_max &&
           machines_max <= kMachinesMax && machines_min <= machines_max &&
           machines_needed <= machines_max &&
           (node_rank < machines || (node_rank == kNone && !has_rank())) &&
           // The limit is a power of two, so the OR is below it exactly if all four are.
           (count | step | reached_barrier | passed_barrier) < kCountMax;
  }
};

enum class RequestType : uint64_t {
  kEnter = 0,    // `value` is the machine's name. kGo gives a late machine the join info.
  kBegin = 1,    // training begins. `value` is the join info, or empty if nobody may join.
  kBarrier = 2,  // may the next step begin? `key` has the count and the step.
  kGather = 3,   // kGo has the values, equal on all machines that reach each other
  kPeek = 4,     // does not wait. The answer is kGatherFirst if another machine needs this one.
  kJoin = 5,     // a late machine is ready. kGo has the key and the values of its kJoinState.
  kFinish = 6,   // the script has ended. Waits for the machines that end at the same step.
};

// Of the whole job, counted in whole micro-batches.
struct SampleCounts {
  uint64_t read = 0;
  uint64_t repeated = 0;  // those that were read twice
  uint64_t unread = 0;    // those that torchrun would have read by now, and the job has not
  friend bool operator==(const SampleCounts&, const SampleCounts&) = default;
};

// How far a machine of a job that deals has come. These steps are counted as by its Trainer.
struct DealtWork {
  uint64_t dealt_step = 0;   // the first one for which it has not taken its batches
  uint64_t synced_step = 0;  // its training before this one is in the shared model
};

struct RequestOptions {
  RequestType type = RequestType::kEnter;
  Key key = {};
  uint64_t step = 0;        // the training steps so far
  uint64_t source = kNone;  // for a broadcast: the node rank whose value is required
  uint64_t step_us = 0;     // the usual time of a step, without waits
  uint64_t timeout_ms = 0;  // how long the others wait for this script; 0: forever
  uint64_t saved_step = 0;  // of the script's last checkpoint, wherever that is; 0: none
  // 1: since the last answer the script has been moving the data of a large collective (bulk.h).
  uint64_t has_moved_data = 0;
  // For kBegin, each 0 or 1:
  uint64_t restarts = 0;     // the loop is restartable, unless it has join info
  uint64_t keeps_going = 0;  // it trains on without a lost machine
  uint64_t needs_all = 0;    // it cannot resume with another world size
  uint64_t deals = 0;        // the other machines can take over a machine's work
  // For a loop that deals:
  DealtWork work = {};
  SampleCounts samples = {};
  // What the agent knows of its machine:
  uint64_t first_rank = 0;     // the global rank of its first process
  uint64_t ranks = 0;          // --nproc-per-node; 0: not known yet
  uint64_t stored_step = 0;    // of the newest checkpoint that it could supply; 0: none
  uint64_t offered_step = 0;   // of the checkpoint that node rank 0 is ready to back up; 0: none
  uint64_t was_signalled = 0;  // 1: the script has got a signal, so it may end early
  // For kFinish. 1: all ranks have exited with 0. Before that, the exit code is still unknown.
  uint64_t has_succeeded = 0;
};

struct Request {
  RequestOptions options = {};
  MemberPosition position = {};        // for kEnter: as in the last answer
  std::vector<uint32_t> present = {};  // likewise
  std::string value = {};
};

enum class AnswerType : uint64_t {
  kGo = 0,           // the request is done, and the agent may go on
  kGatherFirst = 1,  // take part in the gather `key`, and then repeat the request
  kNotice = 2,       // `text` is a message for the user, and the request stays open
  kRefused = 3,      // `text` says why the request has failed
  kExcluded = 4,     // likewise, and starting this machine again would not help
  // The script must end, and `text` says why. The agent closes its connection when it has, because
  // the next world waits for that.
  kLost = 5,
};

// What follows the answer kLost.
enum class Recovery : uint64_t {
  kSaveAndFail = 0,
  kSaveAndRestart = 1,  // the next world may never come, or has no checkpoint to resume from
  kRestart = 2,
  kJoinAgain = 3,  // the job goes on, and this machine enters it like a new one
};

// Asks two agents to copy the checkpoint of `step` from node rank 0 to the node rank `keeper`.
struct BackupOrder {
  uint64_t step = 0;  // 0: there is nothing to copy
  uint64_t keeper = 0;
};

// What a daemon knows of the present or the last holder of a node rank.
struct MachineProgress {
  uint64_t trains = 0;  // 1: it is among the `present`
  uint64_t step_us = 0;
  uint64_t synced_step = 0;  // these two are as in DealtWork
  uint64_t dealt_step = 0;
};

struct Answer {
  AnswerType type = AnswerType::kGo;
  Key key = {};
  MemberPosition position = {};
  std::vector<uint32_t> present = {};  // the node ranks that train, or have finished this step
  std::string text = {};
  std::map<uint32_t, std::string> values = {};  // by node rank
  // The loop is restartable, and a better world could begin if all present machines entered again.
  // A loop that deals must do so at once.
  bool may_restart = false;
  Recovery recovery = Recovery::kSaveAndFail;
  BackupOrder backup = {};
  std::vector<MachineProgress> machines = {};  // by node rank, if the loop deals
};

// Returns false if the request is malformed.
inline bool Decode(std::string_view payload, Request* request) {
  ByteReader reader(payload);
  reader(request->options, request->position, request->present, request->value);
  const RequestOptions& options = request->options;
  return reader.ok() && options.type <= RequestType::kFinish && options.key.IsValid() &&
         // The OR tests all three against a power of two. Half the limit leaves room to add to
         // them.
         (options.step | options.step_us | options.timeout_ms) < kCountMax / 2 &&
         request->present.size() <= kMachinesMax &&
         (options.type != RequestType::kEnter || request->position.IsValid());
}

inline std::string Encode(const Answer& answer) {
  const std::string_view machines(reinterpret_cast<const char*>(answer.machines.data()),
                                  answer.machines.size() * sizeof(MachineProgress));
  return ToBytes(answer.type, answer.key, answer.position, answer.present, answer.text,
                 answer.values, answer.may_restart, answer.recovery, answer.backup, machines);
}

}  // namespace weightmesh::collective
