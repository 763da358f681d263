// Replays recorded conversations of trainers of earlier releases to today's daemon. There is one
// file for each protocol version that the daemon still speaks: conversations/attach_<version>.txt.
// These files never change.
//
// Lines of a record, by trainer (a, b, …); bytes in hexadecimal, blanks between them do not matter:
//   a connects
//   a sends BYTES                         a whole message, with its header
//   a hears TYPE BYTES                    a message that begins so; skips progress messages
//   a has CONTROL SNAPSHOTS               sizes of the two memories that came with the arena
//   a reads control|snapshots AT BYTES    waits until they are there
//   a writes control|snapshots AT BYTES
//   a rings
//   a closes
#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/stat.h>

#include <chrono>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <map>
#include <memory>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

#include "absl/strings/escaping.h"
#include "absl/strings/str_cat.h"
#include "tests/runtime/mini_mesh.h"
#include "tests/runtime/test_trainer.h"
#include "tests/testing/hex.h"
#include "tests/testing/paths.h"

namespace weightmesh {
namespace {

constexpr std::chrono::seconds kPatience{20};

// A trainer that uses only its record, and no header of today.
class RecordedTrainer {
 public:
  explicit RecordedTrainer(const std::string& socket) : socket_(socket) {}
  ~RecordedTrainer() {
    for (const auto& [name, memory] : memories_) ::munmap(memory.base, memory.bytes);
  }

  void Sends(const std::string& bytes) { EXPECT_TRUE(socket_.SendBytes(bytes)); }

  void Hears(uint16_t type, const std::string& begin) {
    constexpr uint16_t kProgress = 2;
    std::optional<TestTrainer::Message> message;
    do {
      message = socket_.Receive();
      ASSERT_TRUE(message.has_value()) << "the daemon has closed the socket";
    } while (message->header.type == kProgress && type != kProgress);
    EXPECT_EQ(message->header.type, type);
    EXPECT_EQ(absl::BytesToHexString(message->payload.substr(0, begin.size())),
              absl::BytesToHexString(begin))
        << message->payload;
    if (!message->descriptors.empty()) TakeArena(std::move(message->descriptors));
  }

  void Has(uint64_t control_bytes, uint64_t snapshot_bytes) {
    EXPECT_EQ(memories_["control"].bytes, control_bytes);
    EXPECT_EQ(memories_["snapshots"].bytes, snapshot_bytes);
  }

  void Reads(const std::string& memory, size_t at, const std::string& bytes) {
    const auto give_up = std::chrono::steady_clock::now() + kPatience;
    std::string there;
    do {
      const volatile char* const from = Place(memory, at, bytes.size());
      there.clear();
      for (size_t i = 0; i < bytes.size(); ++i) there.push_back(from[i]);
      if (there == bytes) return;
      std::this_thread::yield();
    } while (std::chrono::steady_clock::now() < give_up);
    EXPECT_EQ(absl::BytesToHexString(there), absl::BytesToHexString(bytes));
  }

  // The doorbell rings afterwards, which orders this write before the daemon's read.
  void Writes(const std::string& memory, size_t at, const std::string& bytes) {
    std::memcpy(Place(memory, at, bytes.size()), bytes.data(), bytes.size());
  }

  void Rings() {
    const uint64_t one = 1;
    EXPECT_EQ(::write(doorbell_.get(), &one, sizeof one), ssize_t{sizeof one});
  }

 private:
  struct Memory {
    char* base = nullptr;
    size_t bytes = 0;
  };

  // Control memory, snapshot memory, the daemon's doorbell and the trainer's.
  void TakeArena(std::vector<FileDescriptor> descriptors) {
    ASSERT_EQ(descriptors.size(), 4u);
    const char* const names[] = {"control", "snapshots"};
    for (size_t i = 0; i < 2; ++i) {
      struct stat file {};
      ASSERT_EQ(::fstat(descriptors[i].get(), &file), 0);
      const auto bytes = static_cast<size_t>(file.st_size);
      void* const base =
          ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, descriptors[i].get(), 0);
      ASSERT_NE(base, MAP_FAILED);
      memories_[names[i]] = {static_cast<char*>(base), bytes};
    }
    doorbell_ = std::move(descriptors[2]);
  }

  char* Place(const std::string& name, size_t at, size_t bytes) {
    const Memory& memory = memories_[name];
    static char nowhere[65536];
    EXPECT_LE(at + bytes, memory.bytes) << name;
    return at + bytes <= memory.bytes ? memory.base + at : nowhere;
  }

  TestTrainer socket_;
  std::map<std::string, Memory> memories_;
  FileDescriptor doorbell_;
};

// The rest of the line, as bytes.
std::string Bytes(std::istringstream* line) {
  std::string digits;
  for (std::string part; *line >> part;) digits += part;
  return BytesOfHex(digits);
}

void Play(const std::filesystem::path& record) {
  const MiniMesh mesh(1);
  std::map<std::string, std::unique_ptr<RecordedTrainer>> trainers;
  std::ifstream file(record);
  std::string text;
  for (int number = 1; std::getline(file, text); ++number) {
    SCOPED_TRACE(absl::StrCat(record.filename().string(), ":", number, ": ", text.substr(0, 60)));
    std::istringstream line(text);
    std::string who;
    std::string does;
    if (!(line >> who >> does) || who[0] == '#') continue;
    std::unique_ptr<RecordedTrainer>& trainer = trainers[who];
    std::string memory;
    uint64_t number_a = 0;
    uint64_t number_b = 0;
    if (does == "connects") {
      trainer = std::make_unique<RecordedTrainer>(mesh.socket(0));
    } else if (does == "sends") {
      trainer->Sends(Bytes(&line));
    } else if (does == "hears" && line >> number_a) {
      trainer->Hears(static_cast<uint16_t>(number_a), Bytes(&line));
    } else if (does == "has" && line >> number_a >> number_b) {
      trainer->Has(number_a, number_b);
    } else if (does == "reads" && line >> memory >> number_a) {
      trainer->Reads(memory, number_a, Bytes(&line));
    } else if (does == "writes" && line >> memory >> number_a) {
      trainer->Writes(memory, number_a, Bytes(&line));
    } else if (does == "rings") {
      trainer->Rings();
    } else if (does == "closes") {
      trainer.reset();
    } else {
      FAIL() << "no such line in a record";
    }
    if (testing::Test::HasFailure()) return;
  }
}

TEST(Conversation, TrainersOfEveryVersionThatTheDaemonSpeaksAreServed) {
  for (uint16_t version = attach::kVersionMin; version <= attach::kVersion; ++version) {
    const std::filesystem::path record =
        SourcePath(absl::StrCat("tests/runtime/conversations/attach_", version, ".txt"));
    ASSERT_TRUE(std::filesystem::exists(record))
        << "record a conversation of the release that speaks version " << version;
    Play(record);
  }
}

}  // namespace
}  // namespace weightmesh
