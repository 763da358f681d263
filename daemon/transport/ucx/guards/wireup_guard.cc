// Works around an assertion in UCX 1.13 that ends the process if an endpoint fails before it is
// connected. A failed endpoint discards the messages that wait to be sent, and UCX asserts that its
// own handshake (*wireup*) message is not among them. But it is, if the network delivers nothing.
//
// The daemon defines UCX's function for discarding, ucp_ep_err_pending_purge, itself. The dynamic
// linker prefers that definition to the library's. It disposes of a wireup message in another way,
// and passes all others to the original.
#include "daemon/transport/ucx/guards/wireup_guard.h"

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

// UCX's function that sends a waiting wireup message, by which such a message is recognized. It is
// null until GuardWireup is called, so nothing matches.
std::atomic<SendFunction> send_wireup{nullptr};

}  // namespace

void GuardWireup() {
  send_wireup = reinterpret_cast<SendFunction>(dlsym(RTLD_DEFAULT, "ucp_wireup_msg_progress"));
}

}  // namespace weightmesh

// NOLINTNEXTLINE(readability-identifier-naming): UCX's name
extern "C" void ucp_ep_err_pending_purge(weightmesh::WaitingMessage* message, void* status) {
  static const auto original = reinterpret_cast<decltype(&ucp_ep_err_pending_purge)>(
      dlsym(RTLD_NEXT, "ucp_ep_err_pending_purge"));
  if (message->send != weightmesh::send_wireup.load()) return original(message, status);
  // Try to send it. A failed endpoint refuses everything, so that fails, and frees the message.
  // Only when the whole worker is being destroyed may it be left waiting. UCX has no function to
  // free it then, so it leaks.
  [[maybe_unused]] const bool stays = message->send(message) == UCS_ERR_NO_RESOURCE;
#ifdef __SANITIZE_ADDRESS__
  if (stays) __lsan_ignore_object(message);
#endif
}
