// StateDirectory: the folder with the daemon's node_id and generation, its last known members
// (members_file.h), and a lock against other daemons. Opened once at the start, on the main thread.
#pragma once

#include <memory>
#include <string>
#include <utility>

#include "absl/status/statusor.h"
#include "daemon/core/base/ids.h"
#include "daemon/mem/file_descriptor.h"

namespace weightmesh {

// Its files, without the lock.
constexpr const char* kStateFiles[] = {"node_id", "generation", "members"};

class StateDirectory {
 public:
  // Creates `path` (mode 0700) and its parents if they are missing, locks it, closes it to other
  // users, and reads node_id and generation; a new folder gets a new node_id. The destructor
  // releases the lock, and so does the end of the process. FailedPrecondition: another daemon has
  // locked the folder, or node_id is damaged. Other errors have the operating system's code. The
  // messages name the file and say what to do.
  static absl::StatusOr<std::unique_ptr<StateDirectory>> Open(const std::string& path);

  StateDirectory(const StateDirectory&) = delete;
  StateDirectory& operator=(const StateDirectory&) = delete;

  const std::string& path() const { return path_; }
  NodeId node_id() const { return node_id_; }
  // The generation of the last process of this node that was a member of the mesh (Tenure in
  // core/mesh/tenure.h); 0: none.
  uint64_t generation() const { return generation_; }

 private:
  StateDirectory(std::string path, FileDescriptor lock, NodeId node_id, uint64_t generation)
      : path_(std::move(path)),
        lock_(std::move(lock)),
        node_id_(node_id),
        generation_(generation) {}

  const std::string path_;
  const FileDescriptor lock_;
  const NodeId node_id_;
  const uint64_t generation_;
};

// Writes the generation for the next Open of `folder`. Blocks until it is on the disk.
absl::Status WriteGeneration(const std::string& folder, uint64_t generation);

}  // namespace weightmesh
