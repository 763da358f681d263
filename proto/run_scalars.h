// The table in which a trainer finds the run's mean of each reported number. The daemon writes it,
// and the trainer reads it without waiting.
//
// Older releases refuse a control page of another size. So the table lies in the words
// Command::reserved of the ring, three for each row. With an older daemon they stay 0: no row has a
// name. An older trainer overwrites them, and never reads them.
#pragma once

#include <atomic>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <string_view>

#include "proto/control_page.h"

namespace weightmesh::control_page {

class RunScalarTable {
 public:
  struct Mean {
    double value = 0;
    uint32_t replicas = 0;  // 0: the name is not in the table
  };

  // `page` must outlive this.
  explicit RunScalarTable(ControlPage* page) : page_(page) {}

  // Both REQUIRE: row < kScalarsMax.
  void Clear(size_t row) { Word(row, kKey).store(0); }
  void Put(size_t row, std::string_view name, Mean mean) {
    const uint64_t key = KeyOf(name);
    if (Word(row, kKey).load() != key) Clear(row);
    Word(row, kValue).store(std::bit_cast<uint64_t>(mean.value));
    Word(row, kReplicas).store(mean.replicas);
    Word(row, kKey).store(key);
  }

  // The value and the count may be of two successive Puts, but never of another name. A name is
  // missing for the moment in which it moves to another row.
  Mean Find(std::string_view name) const {
    const uint64_t key = KeyOf(name);
    for (size_t row = 0; row < kScalarsMax; ++row) {
      if (Word(row, kKey).load() != key) continue;
      const Mean mean{std::bit_cast<double>(Word(row, kValue).load()),
                      static_cast<uint32_t>(Word(row, kReplicas).load())};
      if (Word(row, kKey).load() == key) return mean;
    }
    return {};
  }

 private:
  enum Column : uint8_t { kKey, kValue, kReplicas, kColumns };
  static_assert(kScalarsMax * kColumns <= kCommandsMax);

  // FNV-1a; never 0.
  static uint64_t KeyOf(std::string_view name) {
    uint64_t hash = 0xcbf29ce484222325;
    for (const char c : name) hash = (hash ^ static_cast<unsigned char>(c)) * 0x100000001b3;
    return hash == 0 ? 1 : hash;
  }
  std::atomic_ref<uint64_t> Word(size_t row, Column column) const {
    return std::atomic_ref<uint64_t>(page_->commands[row * kColumns + column].reserved);
  }

  ControlPage* page_;
};

}  // namespace weightmesh::control_page
