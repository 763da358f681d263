// AttachChannel: sends and receives the messages of the attach socket, each with a deadline. Used
// by the handle's thread.
#pragma once

#include <chrono>
#include <string>
#include <string_view>
#include <vector>

#include "client/src/base/status.h"
#include "client/src/base/unique_fd.h"
#include "client/src/link/fork_safe_socket.h"
#include "client/src/link/progress_caller.h"
#include "proto/attach.h"

namespace weightmesh::client {

// Longest wait for a daemon that listens but does not accept.
constexpr std::chrono::seconds kConnectTimeout{5};

class AttachChannel {
 public:
  // The trainer can end every wait below through this; the result is then INTERRUPTED.
  ProgressCaller& progress() { return progress_; }

  // Connects to the daemon's socket. ALONE: no daemon listens there. INVALID: the path is too long
  // for a socket. REFUSED: this user may not connect. RESOURCES: the system has no socket or
  // memory.
  Status Connect(const std::string& socket_path);

  // Sends one message. ALONE: the daemon is gone, or did not read all of it by `deadline`.
  Status Send(attach::MessageType type, std::string_view payload, Clock::time_point deadline);

  // Receives one message. ALONE: the daemon closed the socket. START_TIMEOUT: no message came by
  // `deadline`. REFUSED: the message is of another protocol, or of a version that the library does
  // not know. Later messages are sent in the version of the received one.
  Status Receive(Clock::time_point deadline, attach::MessageType* type, std::string* payload);

  // The descriptors that came with the messages so far. The caller owns them.
  std::vector<UniqueFd> TakeDescriptors() { return std::move(descriptors_); }

  // Whether the daemon has closed its end. Discards all messages that it sent before.
  bool HasHungUp();

  void Close() { socket_.Close(); }
  // Any thread; see ForkSafeSocket::Cut. Every wait then ends with ALONE.
  void Cut(const ForkLock& lock) { socket_.Cut(lock); }
  bool WasCut() const { return socket_.WasCut(); }
  int fd() const { return socket_.fd(); }
  bool in_child() const { return socket_.in_child(); }
  const std::string& socket_path() const { return socket_path_; }

 private:
  // Reads exactly `bytes` bytes, and keeps the descriptors that come with them.
  Status ReceiveBytes(Clock::time_point deadline, void* to, size_t bytes);
  Status WaitFor(short events, Clock::time_point deadline);

  ProgressCaller progress_;
  ForkSafeSocket socket_;
  std::string socket_path_;
  std::vector<UniqueFd> descriptors_;
};

}  // namespace weightmesh::client
