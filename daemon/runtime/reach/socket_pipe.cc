// A Pipe over a non-blocking stream socket, used at the ends of tunnels (socket_pipe.h). It reads
// and writes until the socket would block, and the event loop wakes it on the next edge.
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
    if (bytes == 0 || errno != EAGAIN) ended_ = bytes == 0 ? "it was closed" : strerror(errno);
    return std::nullopt;
  }

  void Write(absl::string_view /*head*/, absl::Span<const absl::string_view> data) override {
    if (is_closing_) return;
    unsent_ += out_.emplace_back(JoinParts(data)).size();
    Flush();
  }

  size_t unsent_bytes() const override { return unsent_; }

  void Close(const absl::Status& /*reason*/) override {
    is_closing_ = true;
    Flush();
  }

  std::optional<std::string> end() const override { return ended_; }
  bool is_trusted() const override { return true; }
  bool is_outdated() const override { return false; }

  // After an error the rest is dropped. Read still gets what has come, and then finds the error.
  void Flush() override {
    while (!out_.empty()) {
      const size_t left = out_.front().size() - sent_of_first_;
      const ssize_t sent = send(socket_.get(), out_.front().data() + sent_of_first_, left,
                                MSG_DONTWAIT | MSG_NOSIGNAL);
      if (sent < 0 && errno == EAGAIN) return;
      const size_t gone = sent < 0 ? left : static_cast<size_t>(sent);
      unsent_ -= gone;
      sent_of_first_ = gone == left ? 0 : sent_of_first_ + gone;
      if (gone == left) out_.pop_front();
    }
    if (is_closing_ && !std::exchange(is_shut_, true)) shutdown(socket_.get(), SHUT_WR);
  }

 private:
  const FileDescriptor socket_;
  Executor* const executor_;
  std::function<void()> wake_;
  std::deque<std::string> out_;
  size_t sent_of_first_ = 0;
  size_t unsent_ = 0;
  bool is_closing_ = false;
  bool is_shut_ = false;
  std::optional<std::string> ended_;
};

}  // namespace

std::shared_ptr<Pipe> PipeOverSocket(FileDescriptor socket, Executor* executor) {
  return std::make_shared<SocketPipe>(std::move(socket), executor);
}

}  // namespace weightmesh
