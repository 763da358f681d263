// Daemon: one weightmeshd. All C++ tests and benchmarks start their daemons through this class.
//
// A daemon that ends fails the test, at once and with its log, unless the test has called Kill,
// AwaitEnd or ExpectEnd.
#pragma once

#include <signal.h>

#include <memory>
#include <string>
#include <vector>

#include "tests/process/testing/child.h"
#include "tests/process/testing/programs.h"

namespace weightmesh {

class Daemon {
 public:
  // Starts the daemon, and does not wait for it. Its log, state directory and attach socket are in
  // `folder`. It listens at a free port of loopback, and has no HTTP server. `arguments` may change
  // all that; a flag without a value ("--http=") leaves the daemon its own default.
  explicit Daemon(std::string folder, const std::vector<std::string>& arguments = {},
                  std::vector<std::string> program = {kWeightmeshd},
                  const std::vector<std::string>& environment = {});

  // Waits until the daemon serves, and returns its control address. If it does not serve, the test
  // fails, and the address is empty.
  std::string Address() const;
  std::string socket() const { return folder_ + "/attach.sock"; }
  pid_t pid() const { return child_->pid(); }
  Child& child() { return *child_; }
  // The standard error of this process, without that of earlier daemons in the folder.
  std::string Log() const { return child_->Log(); }
  // Waits until the log holds `text`.
  bool AwaitLog(const std::string& text) const;

  void Signal(int signal_number) { child_->Signal(signal_number); }
  // From now on the daemon may end.
  void ExpectEnd() { child_->set_must_live(false); }
  // These two wait for the end, and return the exit code as Child::Wait does.
  int AwaitEnd();
  int Kill(int signal_number = SIGKILL);

 private:
  const std::string folder_;
  std::unique_ptr<Child> child_;
};

struct EndedDaemon {
  int exit_code = -1;
  std::string errors;  // all of its standard error
};

// Runs a daemon that should end by itself, and waits for that.
EndedDaemon RunToItsEnd(const std::string& folder, const std::vector<std::string>& arguments);

}  // namespace weightmesh
