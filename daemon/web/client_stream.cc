// Waits for the client by poll, and never longer than a phase may last.
#include "daemon/web/client_stream.h"

#include <poll.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "daemon/control/base/address.h"

namespace weightmesh {
namespace {

void Assign(HostPort end, std::string* ip, int* port) {
  *ip = std::move(end.host);
  *port = end.port;
}

}  // namespace

ClientStream::ClientStream(FileDescriptor socket, std::chrono::seconds request_time_max)
    : socket_(std::move(socket)), request_time_max_(request_time_max) {}

void ClientStream::Cut() { ::shutdown(socket_.get(), SHUT_RDWR); }

std::chrono::steady_clock::duration ClientStream::has_waited() const {
  return waits_ ? Clock::now() - phase_began_.load() : Clock::duration::zero();
}

void ClientStream::Enter(Phase phase) {
  if (phase_ == phase) return;
  phase_ = phase;
  phase_began_ = Clock::now();
}

bool ClientStream::Await(short events) {
  const auto phase_ends =
      phase_began_.load() + (phase_ == Phase::kAnswer ? kAnswerTimeMax : request_time_max_);
  waits_ = true;
  int ready = 0;
  while (ready == 0) {
    const auto left = std::chrono::ceil<std::chrono::milliseconds>(phase_ends - Clock::now());
    if (left.count() <= 0) break;
    pollfd socket{socket_.get(), events, 0};
    ready = ::poll(&socket, 1, static_cast<int>(left.count()));
    if (ready < 0 && errno == EINTR) ready = 0;
  }
  waits_ = false;
  return ready > 0;
}

ssize_t ClientStream::read(char* to, size_t size) {
  Enter(Phase::kRequest);
  if (begin_ == end_) {
    const size_t most = std::min(buffer_.size(), kRequestBytesMax - received_);
    if (most == 0 || !Await(POLLIN)) return -1;
    const ssize_t got = ::recv(socket_.get(), buffer_.data(), most, 0);
    if (got <= 0) return got;
    begin_ = 0;
    end_ = static_cast<size_t>(got);
    received_ += end_;
  }
  const size_t count = std::min(size, end_ - begin_);
  std::memcpy(to, buffer_.data() + begin_, count);
  begin_ += count;
  return static_cast<ssize_t>(count);
}

ssize_t ClientStream::write(const char* from, size_t size) {
  Enter(Phase::kAnswer);
  while (true) {
    const ssize_t sent = ::send(socket_.get(), from, size, MSG_NOSIGNAL);
    if (sent >= 0) return sent;
    if (errno != EAGAIN && errno != EINTR) return -1;
    if (!Await(POLLOUT)) return -1;
  }
}

void ClientStream::get_remote_ip_and_port(std::string& ip, int& port) const {
  Assign(OtherEndOf(socket_.get()), &ip, &port);
}

void ClientStream::get_local_ip_and_port(std::string& ip, int& port) const {
  Assign(OwnEndOf(socket_.get()), &ip, &port);
}

}  // namespace weightmesh
