// Mailbox: the connection through which a trainer sends datagrams to other replicas, by way of its
// daemon. local_steps="auto" moves all its weight updates that way. One thread at a time may use
// it.
//
// The bytes lie in *slots* of shared memory, one datagram each. Short *notes* on a socket pass the
// slots back and forth: "send this one", "it is free again", "this one has arrived" and "I have
// read it" (proto/mail.h). The daemon also sends the list of the run's replicas whenever that
// changes.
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
  // What the daemon has sent.
  struct News {
    // The run's replicas, if they have changed.
    std::optional<std::vector<mail::Member>> membership;
    std::vector<mail::Note> notes;
  };

  Mailbox() = default;
  ~Mailbox() { Close(); }
  Mailbox(const Mailbox&) = delete;
  Mailbox& operator=(const Mailbox&) = delete;

  // Opens a mailbox with the slots of `request`, and closes any earlier one. `news` gets the first
  // list of replicas. REFUSED: the daemon has no memory for it. This and the next three return
  // ALONE if the daemon is gone, or has disconnected the replica.
  Status Open(const std::string& socket_path, const mail::Request& request, News* news);
  // Adds what the daemon has sent to `news`, without waiting. Each note has a valid slot and size.
  Status Receive(News* news);
  Status Send(std::span<const mail::Note> notes);
  // Sends statistics, which the daemon shows to operators.
  Status Send(const mail::Report& report);

  // The memory of a slot. The first request.slots are outgoing, and as many incoming ones follow.
  std::span<uint8_t> Slot(uint32_t slot) const {
    return {reinterpret_cast<uint8_t*>(window_) + uint64_t{slot} * request_.slot_bytes,
            request_.slot_bytes};
  }
  // Becomes readable when there is something to Receive.
  int fd() const { return channel_.fd(); }

 private:
  void Close();
  Status ReceiveOne(News* news);

  AttachChannel channel_;
  mail::Request request_;
  std::byte* window_ = nullptr;
};

}  // namespace weightmesh::client
