// Each number takes 8 bytes, and each list begins with its length. One function for each struct
// lists its fields, for both directions.
#include "client/src/dealing/codec.h"

#include <algorithm>

#include "proto/byte_codec.h"

namespace weightmesh::client {
namespace {

void Fields(auto& io, Dealer::Absence& it) { io(it.node_rank, it.synced_step, it.dealt_step); }
void Fields(auto& io, Dealer::Report& it) {
  io(it.node_rank, it.version, it.dealt_step, it.synced_step, it.pass_us, it.is_new, it.guest_steps,
     it.absences);
}
void Fields(auto& io, Table::Machine& it) { io(it.pass_us, it.ahead_us, it.synced_step); }
void Fields(auto& io, Table& it) { io(it.step, it.machines, it.owed, it.repeated); }
void Fields(auto& io, Dealer::Debt& it) { io(it.step, it.batch); }
void Fields(auto& io, Dealer::Period& it) { io(it.table, it.debts); }
void Fields(auto& io, Dealer::State& it) { io(it.version, it.idle_votes, it.periods); }

// `Bytes` is a ByteWriter or a ByteReader.
template <typename Bytes>
struct Io {
  static constexpr bool kReads = std::is_same_v<Bytes, ByteReader>;

  void operator()(auto&... fields) { (Field(fields), ...); }

  template <typename Value>
  void Field(Value& value) {
    if constexpr (std::is_same_v<Value, uint64_t> && kReads) {
      value = bytes.U64();
    } else if constexpr (std::is_same_v<Value, uint64_t>) {
      bytes.U64(value);
    } else if constexpr (std::ranges::range<Value>) {
      if constexpr (kReads) {
        value.resize(bytes.Count(sizeof(uint64_t)));
      } else {
        bytes.U64(value.size());
      }
      for (auto& each : value) Field(each);
    } else {
      Fields(*this, value);
    }
  }

  Bytes bytes;
};

std::string Write(auto value) {
  Io<ByteWriter> io;
  io(value);
  return io.bytes.Take();
}

}  // namespace

std::string Encode(const Dealer::Report& report) { return Write(report); }
std::string Encode(const Dealer::State& state) { return Write(state); }

std::optional<std::vector<Dealer::Report>> DecodeReports(std::string_view bytes, size_t machines) {
  Io<ByteReader> io{ByteReader(bytes)};
  std::vector<Dealer::Report> reports;
  while (!io.bytes.AtEnd()) {
    io(reports.emplace_back());
    if (!io.bytes.ok() || reports.back().node_rank >= machines) return std::nullopt;
  }
  return reports;
}

std::optional<Dealer::State> DecodeState(std::string_view bytes, size_t machines) {
  Io<ByteReader> io{ByteReader(bytes)};
  Dealer::State state;
  io(state);
  const auto fits = [machines](const Dealer::Period& each) {
    return each.table.machines.size() == machines &&
           std::ranges::any_of(each.table.machines, [](const auto& it) { return it.pass_us != 0; });
  };
  if (!io.bytes.AtEnd() || state.periods.empty() || !std::ranges::all_of(state.periods, fits))
    return std::nullopt;
  return state;
}

}  // namespace weightmesh::client
