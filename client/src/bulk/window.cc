// Passes the notes of a large collective between its Pipeline and the daemon.
#include "client/src/bulk/window.h"

#include <poll.h>

#include <utility>

#include "client/src/base/host_mapping.h"
#include "proto/mail.h"

namespace weightmesh::bulk {
namespace {

// How long the daemon may take to open the window. Registering its memory with a transport can take
// seconds.
constexpr std::chrono::seconds kWindowAnswerTime{60};

}  // namespace

Window::~Window() {
  // A forked child does not inherit the mapping, and so has nothing to unmap.
  if (!memory_.empty() && !channel_.in_child())
    client::UnmapHostMemory(memory_.data(), memory_.size());
}

client::Status Window::Open(const std::string& socket_path) {
  client::Status status = channel_.Connect(socket_path);
  // After a failure the daemon's answer has the cause.
  if (status.ok()) {
    (void)channel_.Send(attach::MessageType::kBulkRequest, "",
                        client::Clock::now() + kWindowAnswerTime);
  }
  while (status.ok() && (memory_.empty() || address_ == Address{})) status = Receive();
  return status;
}

void Window::Begin(Call call, uint32_t own, Pipeline::Memory memory) {
  memory.window = memory_;
  pipeline_.emplace(std::move(call), own, std::move(memory));
}

client::Status Window::Run(std::chrono::milliseconds time) {
  const client::Clock::time_point end = client::Clock::now() + time;
  client::Status status;
  while (status.ok() && !pipeline_->is_done() && client::Clock::now() < end) {
    if (const std::vector<Note> notes = pipeline_->Advance(); !notes.empty()) {
      status = channel_.Send(attach::MessageType::kBulkNotes, mail::Encode(notes),
                             client::Clock::now() + kWindowAnswerTime);
    }
    const bool waits = !pipeline_->has_work() && !pipeline_->is_done();
    pollfd watched = {channel_.fd(), POLLIN, 0};
    for (int wait_ms = waits ? static_cast<int>(time.count()) : 0;
         status.ok() && poll(&watched, 1, std::exchange(wait_ms, 0)) > 0;) {
      status = Receive();
    }
  }
  return status;
}

client::Status Window::Receive() {
  attach::MessageType type{};
  std::string payload;
  if (!channel_.Receive(client::Clock::now() + kWindowAnswerTime, &type, &payload).ok())
    return client::Alone("the daemon at " + channel_.socket_path() + " has ended or hangs");
  const std::vector<client::UniqueFd> descriptors = channel_.TakeDescriptors();
  if (attach::ArenaOffer offer; type == attach::MessageType::kArena && descriptors.size() == 1 &&
                                memory_.empty() && attach::Decode(payload, &offer) &&
                                offer.snapshot_bytes >= uint64_t{kSlotsMin} * kSlotBytes) {
    std::byte* address = nullptr;
    client::Status status =
        client::MapHostMemory("window bytes", descriptors[0].get(), offer.snapshot_bytes, &address);
    if (status.ok()) memory_ = {address, offer.snapshot_bytes};
    return status;
  }
  if (attach::AttachReply end;
      type == attach::MessageType::kAttachReply && attach::Decode(payload, &end)) {
    return client::Alone(end.message);
  }
  if (type != attach::MessageType::kBulkNotes)
    return client::Refused("the daemon at " + channel_.socket_path() + " is of another release");
  for (const Note& note : mail::Decode<Note>(payload)) {
    if (note.kind == Note::Kind::kOpened) {
      address_ = note.peer;
    } else if (!pipeline_.has_value() || !pipeline_->On(note)) {
      return client::Refused("data has been damaged on its way");
    }
  }
  return {};
}

}  // namespace weightmesh::bulk
