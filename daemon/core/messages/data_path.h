// DataPath: the ways by which segments move between two daemons; plain data.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string_view>

namespace weightmesh {

// The best one first.
enum class DataPath : uint8_t { kRdma, kTcp, kStream };
constexpr std::array kDataPaths = {DataPath::kRdma, DataPath::kTcp, DataPath::kStream};

// As in the configuration, and in link offers.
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
