// LauncherLink: the daemon's connection to `weightmesh run`, the launcher that has started it with
// the flag --launched. The launcher reports the state of its machine's trainers (Launch), and the
// daemon reports that of the whole job (JobState). The daemon leaves when the launcher ends.
//
// The daemon's standard input is a packet socket. Each packet is one of those two messages of
// job.proto, as JSON.
#pragma once

#include <functional>
#include <thread>

#include "absl/status/statusor.h"
#include "daemon/core/messages/job_record.h"

namespace weightmesh {

class LauncherLink {
 public:
  // Waits for the launcher's first message. The error says what is wrong with standard input.
  static absl::StatusOr<Launch> ReadFirst();
  // Sends the launcher the job's state, without waiting. Any thread.
  static void Send(const JobState& state);

  // Starts a thread that calls `on_change` for each further message. It calls `on_leave` once:
  // after a message that asks the daemon to leave, or when the launcher has ended.
  LauncherLink(std::function<void(Launch)> on_change, std::function<void()> on_leave);
  ~LauncherLink();
  LauncherLink(const LauncherLink&) = delete;
  LauncherLink& operator=(const LauncherLink&) = delete;

 private:
  std::thread reader_;
};

}  // namespace weightmesh
