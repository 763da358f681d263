// ForkSafeSocket: the attach socket, which every forked child closes. Used by the handle's thread,
// except for Cut. The fork handlers use it under the ForkLock.
//
// If a child kept the socket open, the daemon would not notice the death of the parent.
#pragma once

#include <string>

#include "client/src/base/status.h"
#include "client/src/link/fork_lock.h"

namespace weightmesh::client {

// Returns `fd`, or moves it if it has the number of a standard stream. That happens if the trainer
// was started with the stream closed, and its prints would then go there. -1: no number is free.
int AboveStandardStreams(int fd);

// Names this process's limit of open files, and how to raise it.
std::string OpenFilesCure();

class ForkSafeSocket {
 public:
  ForkSafeSocket();
  ~ForkSafeSocket();
  ForkSafeSocket(const ForkSafeSocket&) = delete;
  ForkSafeSocket& operator=(const ForkSafeSocket&) = delete;

  // Makes an AF_UNIX stream socket. RESOURCES: the system has no descriptor left.
  Status Open();
  void Close();

  // Any thread that holds the lock. Shuts the connection down, so that a thread that waits for it
  // wakes up. If there is no connection yet, WasCut() tells the connecting thread to give up.
  void Cut(const ForkLock& lock);
  bool WasCut() const;

  int fd() const { return fd_; }               // -1 when closed
  bool in_child() const { return in_child_; }  // this process was forked after the construction

 private:
  friend struct SocketRegistry;

  int fd_ = -1;  // written under the ForkLock
  bool in_child_ = false;
  bool cut_ = false;                // guarded by the ForkLock
  ForkSafeSocket* next_ = nullptr;  // in the list of SocketRegistry
  ForkSafeSocket* previous_ = nullptr;
};

}  // namespace weightmesh::client
