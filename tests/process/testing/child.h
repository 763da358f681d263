// Child: a program that a test starts. It ends when the test ends. Await: how these tests wait.
#pragma once

#include <sys/types.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "absl/time/time.h"
#include "daemon/mem/file_descriptor.h"

namespace weightmesh {

// Ends a wait that hangs. It is longer than a deadline that must not fire, which is 60 s.
inline constexpr absl::Duration kLimit = absl::Seconds(100);

// Calls `holds` again and again until it returns true. Returns false after `limit`. If a child that
// must live has ended, the test fails, and this returns false at once. Any thread.
bool Await(const std::function<bool()>& holds, absl::Duration limit = kLimit);

class Child {
 public:
  // Starts arguments[0]. `environment` ("NAME=value") is added to that of this process. Standard
  // error is appended to `log_file`; standard input and output are pipes. Aborts the test program
  // if the child cannot be started. The kernel kills the child when the calling thread ends, so
  // that thread must outlive this object. Otherwise the destructor fails the test.
  Child(std::vector<std::string> arguments, std::string log_file,
        const std::vector<std::string>& environment = {});
  // Kills the child if it still runs.
  ~Child();
  Child(const Child&) = delete;
  Child& operator=(const Child&) = delete;

  pid_t pid() const { return pid_; }
  // What the log file has gained since the start of the child.
  std::string Log() const;
  // If the child must live and ends, each wait and the destructor fail the test.
  void set_must_live(bool must_live);
  // With SIGSTOP it returns when all threads of the child have stopped, or the child has ended.
  void Signal(int signal_number);
  bool IsStopped() const;
  bool HasEnded() const { return ExitCode() >= 0; }

  // Waits for the end of the child. Returns its exit code, 128 + n after signal n, or -1 if Await
  // gives up.
  int Wait(absl::Duration limit = kLimit) const;

  // Writes a byte to the child's standard input. Returns false if the child has closed it.
  bool Tell(char byte);
  // Reads a byte from the child's standard output. Returns 0 if the child has ended, or if
  // Await gives up.
  char Hear();
  // Closes the child's standard input.
  void HangUp() { to_.Reset(); }

 private:
  friend bool Await(const std::function<bool()>& holds, absl::Duration limit);

  // -1 while the child runs. Only the destructor reaps it, so no other process gets its id.
  int ExitCode() const;
  // Fails the test if the child has ended, and returns whether it has.
  bool ReportEnd();

  const std::string log_file_;
  size_t log_begin_ = 0;
  std::weak_ptr<const int> starting_thread_;  // expires when that thread ends
  pid_t pid_ = -1;
  bool end_is_reported_ = false;
  FileDescriptor to_;
  FileDescriptor from_;
};

}  // namespace weightmesh
