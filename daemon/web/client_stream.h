// ClientStream: the connection of one HTTP client, with limits on its time and on what it sends.
#pragma once

#include <httplib.h>

#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <string>

#include "daemon/mem/file_descriptor.h"

namespace weightmesh {

// One thread reads and writes. Any thread may call Cut and has_waited.
class ClientStream final : public httplib::Stream {
 public:
  // A client may take so long to read the answer.
  static constexpr std::chrono::seconds kAnswerTimeMax{30};
  // The longest request, headers included.
  static constexpr size_t kRequestBytesMax = 16 * 1024;

  // `socket` must not block. The client may take `request_time_max` to send its request.
  ClientStream(FileDescriptor socket, std::chrono::seconds request_time_max);

  // Ends the connection, so that the thread that waits for the client becomes free.
  void Cut();
  // How long a thread has been waiting for this client to send its request or to read the answer;
  // zero while it waits for nothing.
  std::chrono::steady_clock::duration has_waited() const;

  // httplib::Stream. Both return a negative number after a limit or an error.
  ssize_t read(char* to, size_t size) override;
  ssize_t write(const char* from, size_t size) override;
  bool is_readable() const override { return true; }
  bool is_writable() const override { return true; }
  void get_remote_ip_and_port(std::string& ip, int& port) const override;
  void get_local_ip_and_port(std::string& ip, int& port) const override;
  // httplib only compares this with the limit of select(), which is not used here.
  socket_t socket() const override { return 0; }

 private:
  using Clock = std::chrono::steady_clock;
  enum class Phase { kNone, kRequest, kAnswer };

  // The time of a phase runs from the first call.
  void Enter(Phase phase);
  // Waits until the socket has `events`. Returns false when the time of the phase is over.
  bool Await(short events);

  const FileDescriptor socket_;
  const std::chrono::seconds request_time_max_;
  std::atomic<bool> waits_{false};
  std::atomic<Clock::time_point> phase_began_{};
  Phase phase_ = Phase::kNone;
  size_t received_ = 0;  // bytes of the request
  std::array<char, 4096> buffer_;
  size_t begin_ = 0;  // of the bytes in buffer_ that were not read yet
  size_t end_ = 0;
};

}  // namespace weightmesh
