// Mailbox: the trainer's connection to its daemon for the datagrams of a global model. The bytes
// lie in slots of shared memory, and short notes on a socket pass the slots back and forth
// (proto/mail.h). One thread at a time may use it.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "client/src/link/attach_channel.h"
#include "proto/mail.h"

namespace weightmesh::client {

class Mailbox {
 public:
  struct News {
    std::optional<std::vector<mail::Member>> membership;
    std::vector<mail::Note> notes;
  };

  Mailbox() = default;
  ~Mailbox() { Close(); }
  Mailbox(const Mailbox&) = delete;
  Mailbox& operator=(const Mailbox&) = delete;

  // Closes an earlier one. `news` gets the first membership. REFUSED: the daemon has no memory for
  // it. All of these return ALONE if the daemon or the replica's session has ended.
  Status Open(const std::string& socket_path, const mail::Request& request, News* news);
  // Adds what the daemon has sent, without a wait. Each note has a valid slot and size.
  Status Receive(News* news);
  Status Send(std::span<const mail::Note> notes);
  Status Send(const mail::Report& report);

  std::span<uint8_t> Slot(uint32_t slot) const {
    return {reinterpret_cast<uint8_t*>(window_) + uint64_t{slot} * request_.slot_bytes,
            request_.slot_bytes};
  }
  int fd() const { return channel_.fd(); }

 private:
  void Close();
  Status ReceiveOne(News* news);

  AttachChannel channel_;
  mail::Request request_;
  std::byte* window_ = nullptr;
};

}  // namespace weightmesh::client
