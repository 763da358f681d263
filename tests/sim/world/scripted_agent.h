// ScriptedAgent: stands in for one machine of `weightmesh run --ddp` in the simulator. It sends its
// daemon the requests (proto/collective.h) of a training script with barriers, all-gathers and
// averages, and records the answers for the test to compare.
//
// The *agent* is the process that replaces torchrun on a machine. Its script is a chain of
// callbacks: connect, gather once, then step until the end. A Key names a collective, mainly by its
// running `count`. The daemon may interrupt a request with kGatherFirst, when another machine wants
// an average or a joiner needs state. The agent then serves that gather and repeats its request.
#pragma once

#include <algorithm>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "proto/collective.h"
#include "tests/sim/world/simulator.h"

namespace weightmesh::collective {

// What the simulated training script does.
struct Script {
  uint64_t machines = 4;      // the MAX of --nnodes
  uint64_t machines_min = 0;  // its MIN, if the job is elastic
  uint64_t ranks = 1;         // --nproc-per-node
  uint64_t steps = 40;
  absl::Duration step_time = absl::Milliseconds(100);
  uint64_t gathers_every = 1;  // steps; 0: never
  uint64_t barriers_every = 1;
  uint64_t averages_every = 0;          // steps; there is also an average at the end
  absl::Duration evaluation_time = {};  // after each of its own averages
  absl::Duration load_time = {};
  uint64_t join_peeks = 0;   // a late machine waits so many seconds for weights, and peeks in each
  size_t padding_bytes = 0;  // added to each value of ValueOf
  uint64_t source = kNone;   // for a broadcast: the node rank whose value is required
  uint64_t timeout_ms = 0;   // how long the others wait for this script; 0: forever
  bool is_joinable = false;
  bool restarts = false;      // its loop is restartable
  bool keeps_going = true;    // it trains on without a lost machine
  bool needs_all = false;     // it cannot change its world size
  bool deals = false;         // the others can take over its work
  uint64_t saved_step = 0;    // of its last checkpoint; 0: none
  uint64_t stored_step = 0;   // of the checkpoint on its machine
  uint64_t offered_step = 0;  // of the checkpoint that it wants backed up
  bool was_signalled = false;
  bool fails_at_exit =
      false;  // as by sys.exit(1), which looks like a finish until the process ends
  absl::Duration setup_time = {};  // between the first gather and the training
  // Each collective reserves `block` counts, and is sent as `pieces` gathers under the first ones.
  uint64_t block = 1;
  uint64_t pieces = 1;
};

class ScriptedAgent {
 public:
  using Values = std::map<uint32_t, std::string>;

  // `former` is this machine's position before a restart.
  ScriptedAgent(sim::Simulator* sim, uint32_t node, uint64_t id, uint64_t requested_rank,
                const Script& given, const MemberPosition& former = {})
      : script(given),
        position{.id = id,
                 .machines = given.machines,
                 .machines_min = std::max(given.machines_min, former.machines_min),
                 .machines_max = given.machines,
                 .machines_needed = former.machines_needed,
                 .last_generation = former.generation,
                 .keeps_size = former.keeps_size,
                 .is_joinable = former.is_joinable,
                 .node_rank = requested_rank},
        sim_(*sim),
        node_(sim->node(node)) {
    then_ = [this] {
      // Only a late machine does not know yet where it begins.
      if (position.first_barrier == kNone) return Join();
      Sleep(script.load_time, [this] { Gather([this] { SetUp(); }); });
    };
    Connect();
  }

  // Connects to the daemon. Call it again after the daemon has restarted.
  void Connect() {
    ++position.connections;
    attach_ = node_.OpenWindow(nullptr, [this](const Action& action) {
      node_.process().PostToSelf({}, [this, answer = std::get<AnswerAgent>(action).answer] {
        if (!is_over) OnAnswer(*answer);
      });
    });
    is_entering_ = true;
    Send({.options = {.stored_step = script.stored_step},
          .position = position,
          .present = present,
          .value = absl::StrCat("host", node_.index())});
  }
  void Kill() {
    is_over = true;
    node_.Post({}, TrainerGone{attach_});
  }
  std::string ValueOf(uint64_t node_rank, const Key& key) const {
    std::string value = absl::StrCat(node_rank, " ", key.count, " ", key.step);
    for (size_t k = 0; k < script.padding_bytes; ++k)
      value += static_cast<char>(k % 251 + node_rank);
    return value;
  }

  Script script;
  MemberPosition position;
  std::vector<uint32_t> present;  // the node ranks that train, as of the last answer
  uint64_t step = 0;
  std::map<Key, Values> results;      // of each gather and average, by node rank
  std::vector<Key> averages;          // in their order
  std::vector<absl::Duration> waits;  // how long each collective of Gather took
  std::vector<std::string> notices;
  Answer last;           // the newest that was no notice
  bool is_over = false;  // it has finished, or was killed or refused
  bool has_finished = false;

 private:
  using Then = std::function<void()>;

  void SetUp() {
    if (script.setup_time == absl::ZeroDuration()) return Begin();
    Sleep(script.setup_time, [this] { Begin(); });
  }
  void Begin() {
    SendRequest({RequestType::kBegin}, script.is_joinable ? "memo" : "", [this] { Step(); });
  }
  // A late machine gets its step from the daemon, and `count_` from another agent's value.
  void Join() {
    if (script.join_peeks != 0) {
      --script.join_peeks;
      return Sleep(absl::Seconds(1),
                   [this] { SendRequest({RequestType::kPeek}, "", [this] { Join(); }); });
    }
    SendRequest({RequestType::kJoin}, "", [this] {
      step = last.key.step;
      count_ = std::stoull(last.values.begin()->second);
      Begin();
    });
  }
  void Step() {
    if (step >= script.steps) {
      return SendRequest({RequestType::kFinish, {count_}}, "", [this] {
        has_finished = true;
        Kill();
      });
    }
    const Then train = [this] {
      Sleep(script.step_time, [this] {
        ++step;
        if (!IsDue(script.gathers_every)) return Evaluate();
        Gather([this] { Evaluate(); });
      });
    };
    if (!IsDue(script.barriers_every)) return train();
    SendRequest({RequestType::kBarrier, {count_}}, "", train);
  }
  // Asks for an average if one is due, unless this agent has already served it for another machine.
  void Evaluate() {
    const Key key{count_, Purpose::kAverage, step};
    const bool wants_average = IsDue(script.averages_every) || step == script.steps;
    if (!wants_average || results.contains(key)) return Step();
    SendRequest({RequestType::kGather, key}, ValueOf(position.node_rank, key),
                [this] { Sleep(script.evaluation_time, [this] { Step(); }); });
  }
  void Gather(const Then& then) {
    SendRequest({.type = RequestType::kGather, .key = {count_}, .source = script.source},
                ValueOf(position.node_rank, {count_}), [this, then, begun = sim_.elapsed()] {
                  ++count_;
                  const uint64_t next_piece = count_ % script.block;
                  if (next_piece != 0 && next_piece < script.pieces) return Gather(then);
                  count_ += script.block - script.pieces;
                  waits.push_back(sim_.elapsed() - begun);
                  then();
                });
  }
  bool IsDue(uint64_t every) const { return every != 0 && step % every == 0; }

  void Sleep(absl::Duration time, Then then) {
    then_ = std::move(then);
    node_.process().PostToSelf(time, [this] {
      if (!is_over) std::exchange(then_, nullptr)();
    });
  }
  void SendRequest(RequestOptions options, std::string value, Then then) {
    options.step = step;
    options.step_us = absl::ToInt64Microseconds(script.step_time);
    options.timeout_ms = script.timeout_ms;
    options.restarts = script.restarts ? 1 : 0;
    options.keeps_going = script.keeps_going ? 1 : 0;
    options.needs_all = script.needs_all ? 1 : 0;
    options.deals = script.deals ? 1 : 0;
    options.work = {.dealt_step = step + 1, .synced_step = step / 2};
    options.saved_step = script.saved_step;
    options.first_rank = position.node_rank * script.ranks;
    options.ranks = script.ranks;
    options.stored_step = script.stored_step;
    options.offered_step = script.offered_step;
    options.has_succeeded = options.type == RequestType::kFinish && !script.fails_at_exit ? 1 : 0;
    options.was_signalled = script.was_signalled ? 1 : 0;
    open_requests_.emplace_back(Request{.options = options, .value = std::move(value)},
                                std::move(then));
    Send(open_requests_.back().first);
  }
  void Send(const Request& request) {
    node_.Post({}, AgentRequested{attach_, std::make_shared<const Request>(request)});
  }
  void OnAnswer(const Answer& answer) {
    if (answer.type == AnswerType::kNotice) return notices.push_back(answer.text);
    last = answer;
    position = answer.position;
    present = answer.present;
    // This covers kRefused, kExcluded and kLost.
    if (answer.type >= AnswerType::kRefused) return Kill();
    if (std::exchange(is_entering_, false)) {
      return open_requests_.empty() ? std::exchange(then_, nullptr)()
                                    : Send(open_requests_.back().first);
    }
    const bool is_join_state = answer.key.purpose == Purpose::kJoinState;
    if (answer.type == AnswerType::kGatherFirst) {
      return SendRequest(
          {RequestType::kGather, answer.key},
          is_join_state ? absl::StrCat(count_) : ValueOf(position.node_rank, answer.key),
          [this] { Send(open_requests_.back().first); });
    }
    const auto [request, then] = std::move(open_requests_.back());
    open_requests_.pop_back();
    if (request.options.type == RequestType::kGather && !is_join_state)
      results[answer.key] = answer.values;
    if (answer.key.purpose == Purpose::kAverage) averages.push_back(answer.key);
    then();
  }

  sim::Simulator& sim_;
  sim::SimNode& node_;
  AttachId attach_{};
  uint64_t count_ = 0;  // the Key::count of the script's next gather
  bool is_entering_ = false;
  Then then_;  // what to do after the entry or a sleep
  // A stack: an interrupting gather lies on top of the interrupted request.
  std::vector<std::pair<Request, Then>> open_requests_;
};

}  // namespace weightmesh::collective
