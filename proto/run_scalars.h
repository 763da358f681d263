// The table in which a trainer finds the run's mean of each *scalar*, a named number that trainers
// report, such as the loss. It lies in the *control page*, the memory that a trainer shares with
// its daemon. The daemon writes it, and the trainer reads it without a lock or a wait.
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
  explicit RunScalarTable(ControlPage* page) : rows_(page->run_scalars) {}

  // For the daemon. Both REQUIRE: row < kScalarsMax.
  void Clear(size_t row) { rows_[row].key.store(0); }
  void Put(size_t row, std::string_view name, Mean mean) {
    const uint64_t key = KeyOf(name);
    // If the row changes its name, clear the key first, so that no reader pairs it with the new
    // value.
    if (rows_[row].key.load() != key) Clear(row);
    rows_[row].value_bits.store(std::bit_cast<uint64_t>(mean.value));
    rows_[row].replicas.store(mean.replicas);
    rows_[row].key.store(key);
  }

  // For the trainer. The value and the count may be of two successive Puts, but never of another
  // name, because the key is checked again after reading them. A name is missing for the moment in
  // which it moves to another row.
  Mean Find(std::string_view name) const {
    const uint64_t key = KeyOf(name);
    for (size_t row = 0; row < kScalarsMax; ++row) {
      if (rows_[row].key.load() != key) continue;
      const Mean mean{std::bit_cast<double>(rows_[row].value_bits.load()),
                      static_cast<uint32_t>(rows_[row].replicas.load())};
      if (rows_[row].key.load() == key) return mean;
    }
    return {};
  }

 private:
  // A row is identified by the FNV-1a hash of its name. 0 marks an empty row, so it is avoided.
  static uint64_t KeyOf(std::string_view name) {
    uint64_t hash = 0xcbf29ce484222325;
    for (const char c : name) hash = (hash ^ static_cast<unsigned char>(c)) * 0x100000001b3;
    return hash == 0 ? 1 : hash;
  }

  RunScalar* rows_;
};

}  // namespace weightmesh::control_page
