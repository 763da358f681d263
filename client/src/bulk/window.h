// Window: the connection through which a rank of `weightmesh run --ddp` moves the data of its large
// collectives, and the memory that it shares with the daemon for them (proto/bulk.h). One thread at
// a time may use it. After any failure it must be destroyed, which also tells the other ranks.
#pragma once

#include <chrono>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "client/src/bulk/pipeline.h"
#include "client/src/link/attach_channel.h"

namespace weightmesh::bulk {

class Window {
 public:
  Window() = default;
  ~Window();
  Window(const Window&) = delete;
  Window& operator=(const Window&) = delete;

  client::Status Open(const std::string& socket_path);
  // Whether the daemon has ended the window since the last collective, as by its restart.
  bool HasEnded() { return channel_.HasHungUp(); }
  const Address& address() const { return address_; }

  // Begins a collective. The arguments are those of a Pipeline, and this adds the window.
  void Begin(Call call, uint32_t own, Pipeline::Memory memory);
  // Works until the collective is done, or for about `time`. REQUIRES: Begin.
  client::Status Run(std::chrono::milliseconds time);
  const Pipeline& pipeline() const { return *pipeline_; }

 private:
  // Waits for one message of the daemon, and handles it.
  client::Status Receive();

  client::AttachChannel channel_;
  std::span<std::byte> memory_;
  Address address_;
  std::optional<Pipeline> pipeline_;
};

}  // namespace weightmesh::bulk
