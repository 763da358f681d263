// Encodes and decodes the messages of codec.h.
#include "client/src/dealing/codec.h"

#include <algorithm>

#include "proto/byte_codec.h"

namespace weightmesh::client {
std::string Encode(const Dealer::Report& report) { return ToBytes(report); }
std::string Encode(const Dealer::State& state) { return ToBytes(state); }

std::optional<std::vector<Dealer::Report>> DecodeReports(std::string_view bytes, size_t machines) {
  ByteReader io(bytes);
  std::vector<Dealer::Report> reports;
  while (!io.AtEnd()) {
    io(reports.emplace_back());
    if (!io.ok() || reports.back().node_rank >= machines) return std::nullopt;
  }
  return reports;
}

std::optional<Dealer::State> DecodeState(std::string_view bytes, size_t machines) {
  ByteReader io(bytes);
  Dealer::State state;
  io(state);
  const auto fits = [machines](const Dealer::Period& each) {
    return each.table.machines.size() == machines &&
           std::ranges::any_of(each.table.machines, [](const auto& it) { return it.pass_us != 0; });
  };
  if (!io.AtEnd() || state.periods.empty() || !std::ranges::all_of(state.periods, fits))
    return std::nullopt;
  return state;
}

}  // namespace weightmesh::client
