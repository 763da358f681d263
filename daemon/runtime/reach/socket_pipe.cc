// Wraps a non-blocking stream socket as a Pipe, the interface that the gRPC streams between daemons
// have, too. A *tunnel* to a daemon that cannot be dialed begins and ends at a local socket, and
// with this wrapper one piece of code can copy between any two of its parts.
//
// Read returns whatever bytes the socket has, as a *frame* without a head. Write queues bytes, and
// sends as many as the socket takes. The event loop watches the socket edge-triggered. On each edge
// it sends more of the queue, and wakes the pipe's owner.
#include "daemon/runtime/reach/socket_pipe.h"

#include <sys/epoll.h>
#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <deque>
#include <string>
#include <utility>

namespace weightmesh {
namespace {

// The buffer for one read, which lies on the stack.
constexpr size_t kSocketReadBytes = size_t{64} << 10;

class SocketPipe final : public Pipe {
 public:
  SocketPipe(FileDescriptor socket, Executor* executor)
      : socket_(std::move(socket)), executor_(executor) {}
  ~SocketPipe() override {
    if (wake_) executor_->Unwatch(socket_.get());
  }

  // Starts to watch the socket. Call it only once.
  void SetWake(std::function<void()> wake) override {
    wake_ = std::move(wake);
    const absl::Status watched =
        executor_->Watch(socket_.get(), EPOLLIN | EPOLLOUT | EPOLLET, [this](uint32_t /*events*/) {
          Flush();
          wake_();
        });
    if (!watched.ok()) ended_ = std::string(watched.message());
  }

  std::optional<PipeFrame> Read() override {
    if (ended_.has_value()) return std::nullopt;
    std::array<char, kSocketReadBytes> buffer;
    const ssize_t bytes = recv(socket_.get(), buffer.data(), buffer.size(), MSG_DONTWAIT);
    if (bytes > 0) {
      return PipeFrame{"", PipeData(std::string(buffer.data(), static_cast<size_t>(bytes)))};
    }
    if (bytes == 0) {
      ended_ = "it was closed";
    } else if (errno != EAGAIN) {
      ended_ = strerror(errno);
    }
    return std::nullopt;
  }

  void Write(absl::string_view /*head*/, absl::Span<const absl::string_view> data) override {
    if (is_closing_) return;
    out_.push_back(JoinParts(data));
    unsent_ += out_.back().size();
    Flush();
  }

  size_t unsent_bytes() const override { return unsent_; }

  void Close(const absl::Status& /*reason*/) override {
    is_closing_ = true;
    Flush();
  }

  std::optional<std::string> end() const override { return ended_; }
  // A local socket has no certificate that could expire.
  bool is_trusted() const override { return true; }
  bool is_outdated() const override { return false; }

  // Sends the queue until the socket would block, and after Close shuts down its sending side.
  // After an error the queue is dropped. Read still gets what has come, and then finds the error.
  void Flush() override {
    while (!out_.empty()) {
      const size_t left = out_.front().size() - sent_of_first_;
      const ssize_t sent = send(socket_.get(), out_.front().data() + sent_of_first_, left,
                                MSG_DONTWAIT | MSG_NOSIGNAL);
      if (sent < 0 && errno == EAGAIN) return;
      const size_t consumed = sent < 0 ? left : static_cast<size_t>(sent);
      unsent_ -= consumed;
      sent_of_first_ += consumed;
      if (consumed == left) {
        out_.pop_front();
        sent_of_first_ = 0;
      }
    }
    if (is_closing_ && !std::exchange(is_shut_, true)) shutdown(socket_.get(), SHUT_WR);
  }

 private:
  const FileDescriptor socket_;
  Executor* const executor_;
  std::function<void()> wake_;
  std::deque<std::string> out_;
  size_t sent_of_first_ = 0;  // bytes of out_.front()
  size_t unsent_ = 0;         // bytes of all of out_
  bool is_closing_ = false;
  bool is_shut_ = false;
  std::optional<std::string> ended_;  // why, once it has
};

}  // namespace

std::shared_ptr<Pipe> PipeOverSocket(FileDescriptor socket, Executor* executor) {
  return std::make_shared<SocketPipe>(std::move(socket), executor);
}

}  // namespace weightmesh
