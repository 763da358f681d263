// Copies the structs of weightmesh.h that begin with struct_size. The struct of a caller may be
// shorter or longer than that of this library.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstring>
#include <string>

#include "client/src/base/status.h"
#include "client/src/base/version.h"

namespace weightmesh::client {

// A larger struct_size was never set: it is whatever was in memory.
constexpr size_t kStructBytesMax = 4096;

// INVALID if no release of the header can have given the struct this size. Structs grow by 8 bytes
// at a time.
template <typename Struct>
Status CheckStructSize(const char* name, size_t struct_size) {
  static_assert(sizeof(Struct) % 8 == 0 && alignof(Struct) == 8);
  if (struct_size > sizeof(size_t) && struct_size % 8 == 0 && struct_size <= kStructBytesMax) {
    return {};
  }
  return Invalid(std::string(name) + ".struct_size is " + std::to_string(struct_size) +
                 ": set it to the size of the struct, " + std::to_string(sizeof(Struct)) +
                 " in this release (WEIGHTMESH_INIT does)");
}

// Copies the argument of a caller. Fields that the caller's struct lacks are 0 in `full`. INVALID
// if the caller sets a field that this library does not know, because the library would ignore it.
template <typename Struct>
Status ReadStruct(const char* name, const Struct* given, Struct* full) {
  const size_t struct_size = given->struct_size;
  if (Status status = CheckStructSize<Struct>(name, struct_size); !status.ok()) return status;
  const char* const bytes = reinterpret_cast<const char*>(given);
  for (size_t i = sizeof(Struct); i < struct_size; ++i) {
    if (bytes[i] == 0) continue;
    return Invalid(std::string(name) + " sets a field at byte " + std::to_string(i) +
                   " that libweightmesh " + kClientVersion + " does not have (its " + name +
                   " end at byte " + std::to_string(sizeof(Struct)) +
                   "): install the library of the release whose header the trainer was compiled "
                   "with, or leave the field 0");
  }
  *full = {};
  std::memcpy(full, given, std::min(struct_size, sizeof(Struct)));
  full->struct_size = sizeof(Struct);
  return {};
}

// Copies `full` back into the struct that ReadStruct has read. INVALID if that struct lacks a field
// which is set in `full`; it is unchanged then.
template <typename Struct>
Status WriteStruct(const char* name, const Struct& full, Struct* callers) {
  const size_t struct_size = callers->struct_size;
  const size_t known = std::min(struct_size, sizeof(Struct));
  const char* const bytes = reinterpret_cast<const char*>(&full);
  for (size_t i = known; i < sizeof(Struct); ++i) {
    if (bytes[i] == 0) continue;
    return Invalid(std::string(name) + ".struct_size is " + std::to_string(known) +
                   ", and the call must set a field at byte " + std::to_string(i) +
                   ": compile the trainer with the headers of libweightmesh " + kClientVersion);
  }
  std::memcpy(callers, &full, known);
  callers->struct_size = struct_size;
  return {};
}

// The result struct of a caller, which may be null. The library fills in a whole struct of its own.
// The destructor copies as much of it as the caller's struct holds, and sets the rest of that to 0.
template <typename Struct>
class ResultStruct {
 public:
  // The caller's struct is changed only if status() is OK.
  ResultStruct(const char* name, Struct* callers) : callers_(callers) {
    if (callers_ == nullptr) return;
    struct_size_ = callers_->struct_size;
    status_ = CheckStructSize<Struct>(name, struct_size_);
  }
  ~ResultStruct() {
    if (callers_ == nullptr || !status_.ok()) return;
    full_.struct_size = struct_size_;
    const size_t known = std::min(struct_size_, sizeof(Struct));
    std::memcpy(callers_, &full_, known);
    std::memset(reinterpret_cast<char*>(callers_) + known, 0, struct_size_ - known);
  }
  ResultStruct(const ResultStruct&) = delete;
  ResultStruct& operator=(const ResultStruct&) = delete;

  const Status& status() const { return status_; }
  Struct* get() { return &full_; }

 private:
  Struct* const callers_;
  size_t struct_size_ = 0;
  Status status_;
  Struct full_ = {};
};

}  // namespace weightmesh::client
