// The C functions through which the ranks of `weightmesh run --ddp` reduce tensors, and move the
// data of large collectives (bulk/window.h). They are no part of the public interface:
// _native/bulk.py is their only caller. A function that can fail returns null on success, and
// otherwise the reason, which stays valid until the next call on the same handle.
#include <chrono>
#include <new>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "client/src/bulk/window.h"

namespace weightmesh::bulk {

struct WindowHandle {
  const char* Return(client::Status status) {
    if (status.ok()) return nullptr;
    window.reset();
    reason = std::move(status.message);
    return reason.c_str();
  }

  std::optional<Window> window;  // empty after a failure
  std::string reason;
};

#pragma GCC visibility push(default)
extern "C" {

bool weightmesh_bulk_can_reduce(const Reduction* reduction) noexcept {
  return reduction->IsValid();
}

// Each of the operands and the result has `bytes`.
void weightmesh_bulk_reduce(const Reduction* reduction, const std::byte* const* operands,
                            size_t count, size_t bytes, std::byte* result) noexcept {
  std::vector<Operand> whole;
  whole.reserve(count);
  for (const std::byte* data : std::span(operands, count)) whole.push_back({data});
  reduction->Combine(whole, bytes / reduction->element_bytes(), /*is_partial=*/false, result);
}

WindowHandle* weightmesh_bulk_new() noexcept { return new (std::nothrow) WindowHandle; }

void weightmesh_bulk_free(WindowHandle* handle) noexcept { delete handle; }

void weightmesh_bulk_close(WindowHandle* handle) noexcept { handle->window.reset(); }

// Keeps the window of the last collective if that still works.
const char* weightmesh_bulk_open(WindowHandle* handle, const char* socket_path,
                                 Address* address) noexcept {
  if (!handle->window.has_value() || handle->window->HasEnded()) {
    if (const char* reason = handle->Return(handle->window.emplace().Open(socket_path)))
      return reason;
  }
  *address = handle->window->address();
  return nullptr;
}

// `reduction` may be null, and `results` has a pointer for each rank. REQUIRES: the window is open.
const char* weightmesh_bulk_begin(WindowHandle* handle, uint64_t number, const Rank* ranks,
                                  size_t rank_count, const Want* wants, size_t want_count,
                                  const Reduction* reduction, uint32_t own, const std::byte* data,
                                  std::byte* const* results) noexcept {
  Call call = {number, {ranks, ranks + rank_count}, {wants, wants + want_count}};
  if (reduction != nullptr) call.reduction = *reduction;
  if (!call.IsValid()) return handle->Return(client::Invalid("the ranks' sizes do not match"));
  handle->window->Begin(std::move(call), own, {data, {results, results + rank_count}});
  return nullptr;
}

// Works for about `time_ms`. The collective is done when the two counts are equal.
const char* weightmesh_bulk_run(WindowHandle* handle, uint32_t time_ms, uint64_t* done_bytes,
                                uint64_t* total_bytes) noexcept {
  if (const char* reason = handle->Return(handle->window->Run(std::chrono::milliseconds(time_ms))))
    return reason;
  *done_bytes = handle->window->pipeline().done_bytes();
  *total_bytes = handle->window->pipeline().total_bytes();
  return nullptr;
}

}  // extern "C"
#pragma GCC visibility pop

}  // namespace weightmesh::bulk
