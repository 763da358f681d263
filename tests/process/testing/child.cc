// Starts programs by fork and exec, and waits for them with a time limit.
#include "tests/process/testing/child.h"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <poll.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <set>
#include <utility>

#include "absl/time/clock.h"
#include "daemon/core/base/check.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {
namespace {

constexpr int kAwaitStepMs = 5;
constexpr int kAwaitQuickSteps = 10;  // the first steps of Await take 1 ms
constexpr int kHearStepMs = 100;

std::mutex must_live_mutex;
std::set<Child*> children_that_must_live;

}  // namespace

bool Await(const std::function<bool()>& holds, absl::Duration limit) {
  const absl::Time end = absl::Now() + limit;
  for (int steps = 0; !holds(); ++steps) {
    if (absl::Now() > end) return false;
    poll(nullptr, 0, steps < kAwaitQuickSteps ? 1 : kAwaitStepMs);
    const std::lock_guard lock(must_live_mutex);
    for (Child* child : children_that_must_live) {
      if (child->ReportEnd()) return false;
    }
  }
  return true;
}

Child::Child(std::vector<std::string> arguments, std::string log_file,
             const std::vector<std::string>& environment)
    : log_file_(std::move(log_file)), log_begin_(ReadFile(log_file_).size()) {
  thread_local const auto this_thread = std::make_shared<const int>();
  starting_thread_ = this_thread;
  signal(SIGPIPE, SIG_IGN);
  int in[2];
  int out[2];
  WEIGHTMESH_CHECK(pipe2(in, O_CLOEXEC) == 0 && pipe2(out, O_CLOEXEC) == 0, "no pipes");
  std::vector<char*> argv;
  for (std::string& argument : arguments) argv.push_back(argument.data());
  argv.push_back(nullptr);
  std::vector<std::string> variables = environment;
  std::vector<char*> envp;
  for (std::string& variable : variables) envp.push_back(variable.data());
  for (char** inherited = environ; *inherited != nullptr; ++inherited) {
    const std::string_view name(*inherited, std::string_view(*inherited).find('='));
    const auto replaces = [name](const std::string& variable) {
      return variable.compare(0, variable.find('='), name) == 0;
    };
    if (std::none_of(environment.begin(), environment.end(), replaces)) envp.push_back(*inherited);
  }
  envp.push_back(nullptr);
  const int log = open(log_file_.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
  WEIGHTMESH_CHECK(log >= 0, "the log file cannot be opened");

  pid_ = fork();
  WEIGHTMESH_CHECK(pid_ >= 0, "fork failed");
  if (pid_ == 0) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    dup2(in[0], STDIN_FILENO);
    dup2(out[1], STDOUT_FILENO);
    dup2(log, STDERR_FILENO);
    execve(argv[0], argv.data(), envp.data());
    _exit(127);
  }
  close(in[0]);
  close(out[1]);
  close(log);
  to_ = FileDescriptor(in[1]);
  from_ = FileDescriptor(out[0]);
}

Child::~Child() {
  EXPECT_FALSE(starting_thread_.expired()) << "a thread has ended before its child " << log_file_;
  {
    const std::lock_guard lock(must_live_mutex);
    if (children_that_must_live.erase(this) > 0) ReportEnd();
  }
  kill(pid_, SIGKILL);
  waitpid(pid_, nullptr, 0);
}

std::string Child::Log() const { return ReadFile(log_file_).erase(0, log_begin_); }

void Child::set_must_live(bool must_live) {
  const std::lock_guard lock(must_live_mutex);
  if (must_live) {
    children_that_must_live.insert(this);
  } else {
    children_that_must_live.erase(this);
  }
}

bool Child::ReportEnd() {
  if (!HasEnded()) return false;
  ADD_FAILURE() << "the process of " << log_file_ << " has ended unasked, with exit code "
                << ExitCode() << "\n"
                << (std::exchange(end_is_reported_, true) ? "" : Log());
  return true;
}

void Child::Signal(int signal_number) {
  kill(pid_, signal_number);
  if (signal_number != SIGSTOP) return;
  siginfo_t stopped;
  waitid(P_PID, static_cast<id_t>(pid_), &stopped, WSTOPPED | WEXITED | WNOWAIT);
}

bool Child::IsStopped() const {
  siginfo_t stopped{};
  waitid(P_PID, static_cast<id_t>(pid_), &stopped, WSTOPPED | WNOHANG | WNOWAIT);
  return stopped.si_pid != 0;
}

int Child::ExitCode() const {
  siginfo_t ended{};
  waitid(P_PID, static_cast<id_t>(pid_), &ended, WEXITED | WNOHANG | WNOWAIT);
  if (ended.si_pid == 0) return -1;
  return ended.si_code == CLD_EXITED ? ended.si_status : 128 + ended.si_status;
}

int Child::Wait(absl::Duration limit) const {
  Await([this] { return HasEnded(); }, limit);
  return ExitCode();
}

bool Child::Tell(char byte) { return write(to_.get(), &byte, 1) == 1; }

char Child::Hear() {
  pollfd readable{from_.get(), POLLIN, 0};
  if (!Await([&] { return poll(&readable, 1, kHearStepMs) > 0; })) return 0;
  char byte = 0;
  return read(from_.get(), &byte, 1) == 1 ? byte : 0;
}

}  // namespace weightmesh
