// Removes the signal handlers that UCX installs when it is loaded, before main, and takes its log.
#include "daemon/transport/ucx/guards/contain_ucx.h"

#include <dlfcn.h>
#include <signal.h>
#include <ucs/debug/debug.h>
#include <ucs/debug/log_def.h>

#include <atomic>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

std::atomic<void (*)(const char*, bool)> sink{nullptr};
std::atomic<void (*)(const char*)> warning_sink{nullptr};  // null after its one line
thread_local std::string* watched_error = nullptr;

// Whether the handler belongs to UCX's library.
bool IsOfUcx(void (*handler)(int)) {
  if (handler == SIG_DFL || handler == SIG_IGN) return false;
  Dl_info its{}, ucx{};
  return dladdr(reinterpret_cast<void*>(handler), &its) != 0 &&
         dladdr(dlsym(RTLD_DEFAULT, "ucs_debug_disable_signal"), &ucx) != 0 &&
         its.dli_fbase == ucx.dli_fbase;
}

ucs_log_func_rc_t OnMessage(const char*, unsigned, const char*, ucs_log_level_t level,
                            const ucs_log_component_config_t*, const char* format, va_list values) {
  void (*const log)(const char*, bool) = sink.load();
  // UCX ends the process itself after a fatal message.
  const bool is_ours = level == UCS_LOG_LEVEL_ERROR || level == UCS_LOG_LEVEL_WARN;
  if (log == nullptr || !is_ours) return UCS_LOG_FUNC_RC_CONTINUE;
  char text[1024];
  std::vsnprintf(text, sizeof text, format, values);
  if (watched_error != nullptr && watched_error->empty() && level == UCS_LOG_LEVEL_ERROR) {
    *watched_error = text;
  }
  if (std::strstr(text, "ulimit -l") != nullptr) {
    if (void (*const warn)(const char*) = warning_sink.exchange(nullptr)) {
      warn(text);
      return UCS_LOG_FUNC_RC_STOP;
    }
  }
  // "cuMemcpyAsync(dst, src, length, *stream) failed: unspecified launch failure"
  log(text, std::strncmp(text, "cu", 2) == 0 && std::strstr(text, ") failed: ") != nullptr);
  return UCS_LOG_FUNC_RC_STOP;
}

}  // namespace

void ContainUcx(void (*log)(const char* line, bool gpu_failed), void (*warn)(const char* line)) {
  for (int number = 1; number < NSIG; ++number) {
    struct sigaction action {};
    if (sigaction(number, nullptr, &action) == 0 && IsOfUcx(action.sa_handler)) {
      ucs_debug_disable_signal(number);
    }
  }
  sink = log;
  warning_sink = warn;
  std::atexit([] { sink = nullptr; });  // the log ends before UCX does
  ucs_log_push_handler(OnMessage);
}

UcxErrorWatch::UcxErrorWatch() { watched_error = &first_; }
UcxErrorWatch::~UcxErrorWatch() { watched_error = nullptr; }

absl::Status UcxErrorWatch::AddTo(const absl::Status& failure) const {
  if (first_.empty()) return failure;
  return {failure.code(), absl::StrCat(failure.message(), " (UCX says: ", first_, ")")};
}

}  // namespace weightmesh
