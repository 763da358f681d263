// Works around an assertion in UCX 1.13 that ends the process if an endpoint fails before it is
// connected (wireup_guard.h). The daemon defines UCX's function ucp_ep_err_pending_purge itself,
// and the dynamic linker prefers that definition to the library's.
#include "daemon/transport/ucx/wireup_guard.h"

#include <dlfcn.h>
#include <ucp/api/ucp.h>

#include <atomic>

#ifdef __SANITIZE_ADDRESS__
#include <sanitizer/lsan_interface.h>
#endif

namespace weightmesh {

// The beginning of UCX's uct_pending_req_t.
struct WaitingMessage {
  ucs_status_t (*send)(WaitingMessage* message);
};

namespace {

using SendFunction = decltype(WaitingMessage::send);

// The function of UCX that sends a waiting wireup message; null without the guard.
std::atomic<SendFunction> send_wireup{nullptr};

}  // namespace

void GuardWireup() {
  send_wireup = reinterpret_cast<SendFunction>(dlsym(RTLD_DEFAULT, "ucp_wireup_msg_progress"));
}

}  // namespace weightmesh

// NOLINTNEXTLINE(readability-identifier-naming): UCX's name
extern "C" void ucp_ep_err_pending_purge(weightmesh::WaitingMessage* message, void* status) {
  static const auto next = reinterpret_cast<decltype(&ucp_ep_err_pending_purge)>(
      dlsym(RTLD_NEXT, "ucp_ep_err_pending_purge"));
  if (message->send != weightmesh::send_wireup.load()) return next(message, status);
  // The lanes of a failed endpoint refuse everything. So sending fails, and frees the message.
  // Only when the whole worker is destroyed may it wait on. UCX has no function to free it then.
  [[maybe_unused]] const bool stays = message->send(message) == UCS_ERR_NO_RESOURCE;
#ifdef __SANITIZE_ADDRESS__
  if (stays) __lsan_ignore_object(message);
#endif
}
