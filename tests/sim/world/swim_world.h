// SwimWorld: many failure detectors in virtual time, with their network, crashes and pauses.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/core/base/hash.h"
#include "daemon/core/mesh/swim/swim.h"
#include "tests/sim/world/event_queue.h"

namespace weightmesh::sim {

struct SwimWorldOptions {
  size_t nodes = 8;
  uint64_t seed = 1;
  swim::SwimOptions swim = swim::OptionsFor(swim::kDetectionTargetDefault);
  // Random delay in one direction.
  absl::Duration delay_min = absl::Microseconds(200);
  absl::Duration delay_max = absl::Milliseconds(2);
  // Probability that a request or an answer is lost. Then the call ends by its timeout.
  double loss = 0;
  // true: all nodes know each other from the start. false: each joins by node 0.
  bool acquainted = true;
};

// A report of one node that another one joined, died or left.
struct SwimSighting {
  absl::Time at;
  size_t observer = 0;
  swim::NoticeKind kind{};
  size_t subject = 0;
};

// Bytes of a message besides its protobuf: frames and headers of HTTP/2, TCP and IP.
constexpr size_t kMessageOverheadBytes = 100;

class SwimWorld {
 public:
  explicit SwimWorld(SwimWorldOptions options);

  absl::Time now() const { return queue_.now(); }
  CounterRng& rng() { return rng_; }
  size_t size() const { return nodes_.size(); }

  void Run(absl::Duration time);
  // Runs until Agreed. Returns false after `limit`.
  bool RunUntilAgreed(absl::Duration limit);
  void At(absl::Duration after, std::function<void()> task) { queue_.After(after, task); }

  // --- events ---

  void Start(size_t node);  // starts a process with a new session, which joins
  void Crash(size_t node);  // the host fails, so nothing answers at its address
  void Pause(size_t node, absl::Duration time);  // SIGSTOP … SIGCONT
  void Leave(size_t node);                       // leaves, and ends a second later
  void Part(size_t first_half);                  // cuts nodes below this off from the others
  void Heal() { part_at_ = 0; }
  void BlockOneWay(size_t from, size_t to) { blocked_.insert({from, to}); }
  void UnblockAll() { blocked_.clear(); }

  // --- results ---

  swim::Swim* detector(size_t node) { return nodes_[node].swim.get(); }
  bool IsRunning(size_t node) const { return nodes_[node].swim != nullptr; }
  // Whether every process believes that exactly the running processes are alive, and all have one
  // digest.
  bool Agreed() const;
  const std::vector<SwimSighting>& sightings() const { return sightings_; }
  void ForgetSightings() { sightings_.clear(); }
  // How often a node declared a running process dead. false_victims counts each such process once,
  // and again only after it had returned.
  size_t false_deaths() const { return false_deaths_; }
  size_t false_victims() const { return false_victims_; }
  // Bytes that all nodes have sent and received since the last call.
  uint64_t TakeBytes() { return std::exchange(bytes_, 0); }
  uint64_t largest_message() const { return largest_message_; }
  uint64_t calls() const { return last_call_; }
  // A hash of all reports and their times.
  uint64_t trace() const { return trace_; }

 private:
  struct Call {
    std::function<void(const swim::Message&, bool ack)> answered;
    std::function<void()> failed;
  };
  struct Node {
    std::unique_ptr<swim::Swim> swim;
    uint64_t starts = 0;
    bool paused = false;
    std::vector<std::function<void()>> deferred;            // messages that arrive during a pause
    std::map<uint64_t, Call> calls;                         // its open calls
    std::map<uint64_t, std::pair<size_t, uint64_t>> asked;  // indirect probes: the caller, its call
    absl::Time timer = absl::InfiniteFuture();
    bool considered_dead = false;  // a node believes that it is dead, although it runs
  };

  NodeInfo InfoOf(size_t node) const;
  void Acquaint();
  void Join(size_t node);
  // Runs `task` in the current process of `node`, after a pause if there is one.
  void OnNode(size_t node, std::function<void()> task);
  void Step(size_t node, const std::function<void(swim::Swim*, swim::SwimActions*)>& step);
  void Perform(size_t node, const swim::SwimAction& action);
  void Send(size_t from, size_t to, const swim::Message& message, std::function<void()> deliver);
  void StartCall(size_t from, size_t to, absl::Duration timeout, const swim::Message& message,
                 std::function<void(uint64_t call)> deliver, Call call);
  void EndCall(size_t node, uint64_t call, const swim::Message& answer, bool ack);
  void Ask(size_t from, NodeId to, absl::Duration timeout, const swim::Message& message, Call call);
  void SetTimer(size_t node);
  void See(size_t observer, const swim::Notice& notice);

  const SwimWorldOptions options_;
  EventQueue queue_;
  CounterRng rng_;
  std::vector<Node> nodes_;
  size_t part_at_ = 0;
  std::set<std::pair<size_t, size_t>> blocked_;
  std::vector<SwimSighting> sightings_;
  size_t false_deaths_ = 0;
  size_t false_victims_ = 0;
  uint64_t bytes_ = 0;
  uint64_t largest_message_ = 0;
  uint64_t last_call_ = 0;
  uint64_t trace_ = 0;
};

}  // namespace weightmesh::sim
