// The table in which a trainer finds the run's mean of each *scalar*, a named number that trainers
// report, such as the loss. It lies in the *control page*, the memory that a trainer shares with
// its daemon. The daemon writes it, and the trainer reads it without a lock or a wait.
//
// Older releases refuse a control page of another size. So the table uses spare words: the field
// `reserved` of each entry in the page's ring of commands, three for each row. With an older daemon
// they stay 0, so no row has a name. An older trainer overwrites them, and never reads them.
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

  // For the daemon. Both REQUIRE: row < kScalarsMax.
  void Clear(size_t row) { Word(row, kKey).store(0); }
  void Put(size_t row, std::string_view name, Mean mean) {
    const uint64_t key = KeyOf(name);
    // If the row changes its name, clear the key first, so that no reader pairs it with the new
    // value.
    if (Word(row, kKey).load() != key) Clear(row);
    Word(row, kValue).store(std::bit_cast<uint64_t>(mean.value));
    Word(row, kReplicas).store(mean.replicas);
    Word(row, kKey).store(key);
  }

  // For the trainer. The value and the count may be of two successive Puts, but never of another
  // name, because the key is checked again after reading them. A name is missing for the moment in
  // which it moves to another row.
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

  // A row is identified by the FNV-1a hash of its name. 0 marks an empty row, so it is avoided.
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
