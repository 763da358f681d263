// ProgressCaller: calls options.progress about once a second while a call waits, and remembers
// whether the trainer ended the wait. Used by the handle's thread.
#pragma once

#include <chrono>
#include <functional>
#include <string>
#include <utility>

namespace weightmesh::client {

using Clock = std::chrono::steady_clock;

constexpr std::chrono::seconds kProgressInterval{1};

class ProgressCaller {
 public:
  using Callback = int (*)(const char* message, void* progress_context);

  // Null: there is no callback, and no wait ends early.
  void Set(Callback callback, void* context);

  // What `details` returns, unless it is empty, follows each regular message in square brackets.
  void SetDetails(std::function<std::string()> details) { details_ = std::move(details); }

  // Call this at the start of each call of the trainer. `waits_for` says what the call may wait
  // for; static storage.
  void BeginCall(const char* waits_for);

  // Passes `message` to the trainer now, and again each second while the call waits.
  void Tell(std::string message);
  // The same, but not now.
  void SetText(std::string message) { message_ = std::move(message); }

  // Call this before every sleep, and sleep at most until due(). Calls the trainer if it is time.
  // Returns whether the trainer has ended the wait; that holds until its next call.
  bool EndsWait();
  bool has_ended_wait() const { return ends_wait_; }
  Clock::time_point due() const { return due_; }

 private:
  void Call(const char* message);

  Callback callback_ = nullptr;
  void* context_ = nullptr;
  std::function<std::string()> details_;
  const char* waits_for_ = "";
  std::string message_;  // of the last Tell; replaces waits_for_ if not empty
  Clock::time_point due_ = Clock::time_point::max();
  bool ends_wait_ = false;
};

}  // namespace weightmesh::client
