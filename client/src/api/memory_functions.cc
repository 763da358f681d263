// What python/weightmesh/_native/memory.py calls. It is no part of the public C interface.
#include <algorithm>
#include <cstddef>
#include <span>

namespace weightmesh::client {

struct MemoryPiece {
  const std::byte* first;
  size_t bytes;
};

}  // namespace weightmesh::client

// Copies the pieces to `target`, one after the other.
extern "C" __attribute__((visibility("default"))) void weightmesh_join_pieces(
    const weightmesh::client::MemoryPiece* pieces, size_t count, std::byte* target) {
  for (const auto& [first, bytes] : std::span(pieces, count))
    target = std::copy_n(first, bytes, target);
}
