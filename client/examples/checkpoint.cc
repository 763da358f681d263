// Writes and reads the checkpoint file of letter_trainer, the example trainer in C++. The file is a
// CheckpointHead followed by the raw weights.
//
// The header ends with a weightmesh_record, the state of the library's sync schedule. That struct
// begins with its own size, and a later release may make it longer, so the header's length varies.
#include "client/examples/checkpoint.h"

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <random>
#include <sstream>
#include <stdexcept>

namespace letter {

namespace {

// The header's length in the file. An unused record has the size 0, and only that field is stored.
size_t HeadBytes(const CheckpointHead& head) {
  return offsetof(CheckpointHead, record) + std::max(head.record.struct_size, sizeof(size_t));
}

}  // namespace

// Writes a temporary file and renames it, so that no reader sees a partial one. Returns an error
// message, or "".
std::string WriteCheckpoint(const std::string& path, const CheckpointHead& head,
                            std::span<const float> weights) {
  const std::string draft = path + "." + std::to_string(std::random_device()());
  std::ofstream file(draft, std::ios::binary);
  file.write(reinterpret_cast<const char*>(&head), static_cast<std::streamsize>(HeadBytes(head)));
  file.write(reinterpret_cast<const char*>(weights.data()),
             static_cast<std::streamsize>(weights.size_bytes()));
  file.close();
  if (file && std::rename(draft.c_str(), path.c_str()) == 0) return "";
  const std::string reason = std::strerror(errno);
  std::remove(draft.c_str());
  return "cannot write '" + path + "': " + reason + "; give another path with --checkpoint";
}

// Returns false if there is no file. The size of the weights is known, so the header is all that
// comes before them. `head` brings the present options, which must match the file's.
bool ReadCheckpoint(const std::string& path, CheckpointHead* head, std::span<float> weights) {
  const std::ifstream file(path, std::ios::binary);
  if (!file && errno == ENOENT) return false;
  const std::string bytes = (std::ostringstream() << file.rdbuf()).str();
  const size_t head_bytes = bytes.size() - std::min(bytes.size(), weights.size_bytes());
  CheckpointHead found;
  bytes.copy(reinterpret_cast<char*>(&found), std::min(head_bytes, sizeof found));
  const bool is_whole = head_bytes == HeadBytes(found);
  if (!is_whole || found.seed != head->seed || found.rounds != head->rounds) {
    throw std::runtime_error(
        "checkpoint '" + path +
        (is_whole ? "' is of another --seed or --rounds" : "' cannot be read, or is damaged") +
        "; remove it, or give another path with --checkpoint");
  }
  found.record.struct_size = std::min(found.record.struct_size, sizeof found.record);
  *head = found;
  bytes.copy(reinterpret_cast<char*>(weights.data()), weights.size_bytes(), head_bytes);
  return true;
}

}  // namespace letter
