// ByteWriter and ByteReader: the little-endian encoding of the messages on a daemon's Unix socket.
//
// A number or an enum is sent as it lies in memory, and a bool as one byte. A text begins with its
// length in 32 bits, a list or an optional with its length in 64. A struct is the fields that its
// function `void Fields(this auto& self, auto& io)` passes to `io`, which serves both directions.
#pragma once

#include <cstdint>
#include <cstring>
#include <optional>
#include <ranges>
#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

namespace weightmesh {

// Appends values to a string.
class ByteWriter {
 public:
  void operator()(const auto&... values) { (Write(values), ...); }
  std::string Take() { return std::move(bytes_); }

 private:
  template <typename T>
  void Write(const T& value) {
    if constexpr (std::is_convertible_v<T, std::string_view>) {
      Write(static_cast<uint32_t>(value.size()));
      bytes_ += value;
    } else if constexpr (std::ranges::range<T>) {
      Write(uint64_t{value.size()});
      for (const auto& element : value) Write(element);
    } else if constexpr (requires { value.Fields(*this); }) {
      value.Fields(*this);
    } else {
      static_assert(std::is_trivially_copyable_v<T>);
      bytes_.append(reinterpret_cast<const char*>(&value), sizeof value);
    }
  }
  template <typename Key, typename T>
  void Write(const std::pair<Key, T>& entry) {
    (*this)(entry.first, entry.second);
  }
  template <typename T>
  void Write(const std::optional<T>& value) {
    Write(value.has_value() ? std::vector{*value} : std::vector<T>());
  }

  std::string bytes_;
};

// Reads what ByteWriter has written. After the first value that does not fit, ok() is false, and
// nothing more is read.
class ByteReader {
 public:
  // `bytes` must outlive the reader.
  explicit ByteReader(std::string_view bytes) : bytes_(bytes) {}

  // Returns ok().
  bool operator()(auto&... values) {
    (Read(values), ...);
    return ok_;
  }
  bool ok() const { return ok_; }
  bool AtEnd() const { return ok_ && bytes_.empty(); }

 private:
  std::string_view Take(size_t size) {
    ok_ = ok_ && size <= bytes_.size();
    const std::string_view taken = bytes_.substr(0, ok_ ? size : 0);
    bytes_.remove_prefix(taken.size());
    return taken;
  }

  template <typename T>
  void Read(T& value) {
    if constexpr (requires { value.Fields(*this); }) {
      value.Fields(*this);
    } else {
      static_assert(std::is_trivially_copyable_v<T>);
      Take(sizeof value).copy(reinterpret_cast<char*>(&value), sizeof value);
    }
  }
  void Read(bool& value) { value = Take(1).find_first_not_of('\0') == 0; }
  void Read(std::string& text) {
    uint32_t size = 0;
    Read(size);
    text = Take(size);
  }
  // A list grows as its elements are read, so a false length reserves no memory.
  template <typename List>
  requires requires(List list) { list.emplace_back(); }
  void Read(List& list) {
    uint64_t size = 0;
    Read(size);
    list.clear();
    while (ok_ && list.size() < size) Read(list.emplace_back());
  }
  template <typename T>
  void Read(std::optional<T>& value) {
    std::vector<T> list;
    Read(list);
    value = list.empty() ? std::nullopt : std::optional(list.front());
  }

  std::string_view bytes_;
  bool ok_ = true;
};

std::string ToBytes(const auto&... values) {
  ByteWriter writer;
  writer(values...);
  return writer.Take();
}

}  // namespace weightmesh
