// The table of the process's handles. It makes sure that only one thread at a time is in a call on
// a handle. Any thread.
//
// A weightmesh_handle* is not an address but a ticket: a number that is given out only once. So the
// table recognizes a handle that was detached, and a pointer that never was a handle. To enter or
// leave a call takes one atomic operation, no lock and no memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

#include "client/include/weightmesh/weightmesh.h"
#include "client/src/api/course_calls.h"
#include "client/src/replica/attachment.h"

namespace weightmesh::client {

// Most handles that a process may have at a time.
constexpr size_t kHandlesMax = 1024;

struct Handle {
  Attachment attachment;
  std::optional<CourseCalls> course;  // after weightmesh_course_enter
  std::string message;                // of the last call that did not return WEIGHTMESH_OK
};

// A call of this thread on a handle, from the entry to End.
class HandleCall {
 public:
  // Enters a call on the handle. If that is not possible, refusal() says why.
  explicit HandleCall(const weightmesh_handle* ticket);
  // Opens a new handle and enters its first call. Refused if there is no room or no memory.
  static HandleCall Open() { return HandleCall(); }
  ~HandleCall() { End(); }
  HandleCall(const HandleCall&) = delete;
  HandleCall& operator=(const HandleCall&) = delete;

  // The reason, for people, why the call was refused; null if it was not. Static storage.
  const char* refusal() const { return refusal_; }

  // REQUIRES of both: not refused.
  Handle& handle() const { return *handle_; }
  weightmesh_handle* ticket() const { return reinterpret_cast<weightmesh_handle*>(ticket_); }

  // Leaves the call. If the handle was detached meanwhile, frees it and returns false.
  bool End();

 private:
  friend const char* DetachHandle(weightmesh_handle* ticket);

  HandleCall();
  void Enter();

  uintptr_t ticket_ = 0;
  Handle* handle_ = nullptr;
  const char* refusal_ = nullptr;
  HandleCall* outer_ = nullptr;  // the call of this thread that encloses this one
};

// Detaches a handle and frees it. If another thread is in a call on it, ends the wait of that call,
// and returns after the call. From the progress callback of the call itself, returns at once. The
// result is null, or the reason why nothing was detached, in static storage.
const char* DetachHandle(weightmesh_handle* ticket);

}  // namespace weightmesh::client
