// PortTrials: finds out, without blocking, whether any of some TCP ports accepts a connection.
// Used on the event loop's thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/mem/file_descriptor.h"
#include "daemon/runtime/loop/executor.h"
#include "daemon/runtime/loop/timer.h"

namespace weightmesh {

class PortTrials {
 public:
  // `problem`: why no port answers, for people; empty: one does.
  using Done = std::function<void(std::string problem)>;

  // How long a port may take to answer.
  static constexpr absl::Duration kPatience = absl::Seconds(2);
  // The most calls of Try that may be open at a time. A further one fails at once.
  static constexpr size_t kTrialsMax = 256;

  // `executor` must outlive this.
  explicit PortTrials(Executor* executor) : executor_(executor) {}
  ~PortTrials();
  PortTrials(const PortTrials&) = delete;
  PortTrials& operator=(const PortTrials&) = delete;

  // Connects to all addresses ("10.0.0.1:7474") at once, and closes the connections again. Calls
  // `done` once, when one has answered or none will. Without addresses there is no problem.
  void Try(const std::vector<std::string>& addresses, Done done);

 private:
  struct Trial {
    Done done;
    std::unique_ptr<Timer> timer;
    std::vector<FileDescriptor> sockets;  // that have not answered yet
  };

  // Opens a socket and watches it. Returns 0, or the errno that prevents it.
  int Connect(uint64_t id, const std::string& address);
  void OnAnswer(uint64_t id, int socket);
  void End(uint64_t id, std::string problem);

  Executor* const executor_;
  std::map<uint64_t, Trial> trials_;
  uint64_t last_id_ = 0;
};

}  // namespace weightmesh
