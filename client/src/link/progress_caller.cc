// The timing and the messages of options.progress.
#include "client/src/link/progress_caller.h"

#include <utility>

namespace weightmesh::client {

void ProgressCaller::Set(Callback callback, void* context) {
  callback_ = callback;
  context_ = context;
  due_ = callback != nullptr ? Clock::now() + kProgressInterval : Clock::time_point::max();
}

void ProgressCaller::BeginCall(const char* waits_for) {
  ends_wait_ = false;
  waits_for_ = waits_for;
  if (callback_ == nullptr) return;
  message_.clear();
  due_ = Clock::now() + kProgressInterval;
}

void ProgressCaller::Tell(std::string message) {
  message_ = std::move(message);
  Call(message_.c_str());
}

bool ProgressCaller::EndsWait() {
  if (!ends_wait_ && callback_ != nullptr && Clock::now() >= due_) {
    std::string text = message_.empty() ? waits_for_ : message_;
    const std::string details = details_ == nullptr ? "" : details_();
    if (!details.empty()) text += " [" + details + "]";
    Call(text.c_str());
  }
  return ends_wait_;
}

void ProgressCaller::Call(const char* message) {
  if (callback_ == nullptr || ends_wait_) return;
  ends_wait_ = callback_(message, context_) != 0;
  due_ = Clock::now() + kProgressInterval;
}

}  // namespace weightmesh::client
