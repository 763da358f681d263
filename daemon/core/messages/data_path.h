// DataPath: the transports by which two daemons can exchange model weights. Each daemon offers some
// of them to its peers, and core/paths chooses one for each peer. Plain data.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string_view>

namespace weightmesh {

// In order of preference, the best one first.
enum class DataPath : uint8_t {
  kRdma,    // UCX over RDMA
  kTcp,     // UCX over TCP
  kStream,  // a gRPC stream, which gets through NAT and can be encrypted
};
constexpr std::array kDataPaths = {DataPath::kRdma, DataPath::kTcp, DataPath::kStream};

// The path's name in the configuration, and in the offers that daemons send each other.
constexpr std::string_view PathName(DataPath path) {
  constexpr std::string_view kNames[] = {"rdma", "tcp", "stream"};
  return kNames[static_cast<size_t>(path)];
}

constexpr std::optional<DataPath> PathNamed(std::string_view name) {
  for (const DataPath path : kDataPaths) {
    if (PathName(path) == name) return path;
  }
  return std::nullopt;
}

// One value for each path.
template <typename T>
struct ByPath {
  std::array<T, kDataPaths.size()> values{};

  T& operator[](DataPath path) { return values[static_cast<size_t>(path)]; }
  const T& operator[](DataPath path) const { return values[static_cast<size_t>(path)]; }
  friend bool operator==(const ByPath&, const ByPath&) = default;
};

}  // namespace weightmesh
