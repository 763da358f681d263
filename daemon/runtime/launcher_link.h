// LauncherLink: the link to the launcher that has started this daemon (--launched).
//
// Standard input is a socket for packets. Each packet is a message of job.proto as JSON: Launch
// comes in, and JobState goes out.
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
  // Does not wait. Any thread.
  static void Send(const JobState& state);

  // On a thread of its own, calls `on_change` for each further message. Calls `on_leave` once:
  // after a message that asks for that, or when the launcher has ended.
  LauncherLink(std::function<void(Launch)> on_change, std::function<void()> on_leave);
  ~LauncherLink();
  LauncherLink(const LauncherLink&) = delete;
  LauncherLink& operator=(const LauncherLink&) = delete;

 private:
  std::thread reader_;
};

}  // namespace weightmesh
