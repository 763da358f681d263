// Implements Daemon (daemon.h), through which tests start a real weightmeshd as a child process,
// wait for lines in its log, and notice if it ends unexpectedly.
#include "tests/process/testing/daemon.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <filesystem>
#include <utility>

namespace weightmesh {

// Adds defaults for the flags that `arguments` does not set. A flag with an empty value, such as
// "--http=", is removed and gets no default, so the daemon uses its own.
Daemon::Daemon(std::string folder, const std::vector<std::string>& arguments,
               std::vector<std::string> program, const std::vector<std::string>& environment)
    : folder_(std::move(folder)) {
  std::filesystem::create_directories(folder_);
  program.insert(program.end(), arguments.begin(), arguments.end());
  const auto by_default = [&](const std::string& flag, const std::string& value) {
    const auto sets_it = [&](const std::string& argument) { return argument.starts_with(flag); };
    std::erase(program, flag);
    if (std::none_of(arguments.begin(), arguments.end(), sets_it)) program.push_back(flag + value);
  };
  by_default("--listen=", "127.0.0.1:0");
  by_default("--state-directory=", folder_ + "/state");
  by_default("--attach-socket=", socket());
  by_default("--http=", "none");
  child_ = std::make_unique<Child>(std::move(program), folder_ + "/daemon.log", environment);
  child_->set_must_live(true);
}

bool Daemon::AwaitLog(const std::string& text) const {
  return Await([&] { return Log().find(text) != std::string::npos; });
}

// The daemon picks a free port, so its address is read from its log.
std::string Daemon::Address() const {
  const std::string before = " serves at ";
  const std::string after = "; trainers attach at ";
  if (!AwaitLog(after)) {
    ADD_FAILURE() << "the daemon does not serve:\n" << Log();
    return "";
  }
  const std::string log = Log();
  const size_t end = log.find(after);
  const size_t begin = log.rfind(before, end) + before.size();
  return log.substr(begin, end - begin);
}

int Daemon::AwaitEnd() {
  ExpectEnd();
  const int exit_code = child_->Wait();
  EXPECT_GE(exit_code, 0) << "the daemon does not end:\n" << Log();
  return exit_code;
}

int Daemon::Kill(int signal_number) {
  EXPECT_FALSE(child_->HasEnded()) << "the daemon has ended unasked:\n" << Log();
  ExpectEnd();
  Signal(signal_number);
  return AwaitEnd();
}

EndedDaemon RunToItsEnd(const std::string& folder, const std::vector<std::string>& arguments) {
  Daemon daemon(folder, arguments);
  const int exit_code = daemon.AwaitEnd();
  return {exit_code, daemon.Log()};
}

}  // namespace weightmesh
