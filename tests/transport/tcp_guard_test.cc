// TcpGuard changes how sockets behave for UCX's TCP transport, and only on guarded threads.
#include "daemon/transport/ucx/guards/tcp_guard.h"

#include <gtest/gtest.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <functional>
#include <string>
#include <thread>
#include <vector>

#include "daemon/transport/stream/kernel_keepalive.h"

namespace weightmesh {
namespace {

constexpr size_t kSegment = 1000;
constexpr size_t kHeader = 5;

class TcpGuardTest : public testing::Test {
 protected:
  TcpGuardTest() {
    EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, sockets_), 0);
    Write("headbody two");
  }
  ~TcpGuardTest() override {
    close(sockets_[0]);
    close(sockets_[1]);
  }

  void Write(const std::string& bytes) {
    EXPECT_EQ(write(sockets_[1], bytes.data(), bytes.size()), static_cast<ssize_t>(bytes.size()));
  }

  // Reads at most `room` bytes.
  std::string Read(size_t room) {
    std::vector<char> buffer(room);
    const ssize_t size = recv(sockets_[0], buffer.data(), room, MSG_DONTWAIT);
    return size < 0 ? "error" : std::string(buffer.data(), static_cast<size_t>(size));
  }

  // Each thread has a guard of its own.
  static void OnGuardedThread(const std::function<void()>& body) {
    std::thread([&body] {
      GuardTcp(kSegment);
      body();
    }).join();
  }

  int sockets_[2];
};

// Kinds of messages between two UCX transports.
constexpr char kWireup = 1;
constexpr char kData = 23;
constexpr char kPut = 33;

std::string Message(char kind, const std::string& body) {
  const auto bytes = static_cast<uint32_t>(body.size());
  std::string message(kHeader, kind);
  std::memcpy(message.data() + 1, &bytes, sizeof bytes);
  return message + body;
}

TEST_F(TcpGuardTest, AReadTakesManyMessagesOfData) {
  const std::string two = Message(kData, "one") + Message(kData, "");
  const std::string part = Message(kData, "three").substr(0, 6);
  OnGuardedThread([&] {
    Read(100);
    Write(two + part);
    EXPECT_EQ(Read(kSegment + kHeader), two + part);
    Write("hree" + two + "he");
    EXPECT_EQ(Read(4), "hree") << "UCX asks for the rest of a message by its size";
    EXPECT_EQ(Read(kSegment + kHeader), two) << "a part of a header stays for the next read";
  });
}

TEST_F(TcpGuardTest, AReadEndsWithAMessageThatMayOpenAnEndpoint) {
  const std::string data = Message(kData, "data");
  OnGuardedThread([&] {
    Read(100);
    for (const char kind : {kWireup, kPut}) {
      const std::string opens = Message(kind, "body");
      Write(data + opens + data);
      EXPECT_EQ(Read(kSegment + kHeader), data + opens);
      EXPECT_EQ(Read(kSegment + kHeader), data);
    }
  });
}

TEST_F(TcpGuardTest, AReadOfTheRestOfAHeaderEndsWithIt) {
  OnGuardedThread([this] {
    EXPECT_EQ(Read(2), "he") << "UCX asks for the rest of a message";
    EXPECT_EQ(Read(kSegment + kHeader - 2), "adb") << "two bytes of a header are there";
    EXPECT_EQ(Read(kSegment + kHeader - 4), "o") << "four are";
    EXPECT_EQ(Read(kSegment), "dy two") << "as much as a message may have beyond its header";
    Write("large");
    EXPECT_EQ(Read(kSegment + kHeader + 1), "large") << "not what UCX asks for a message";
    EXPECT_EQ(Read(kSegment + kHeader), "error") << "nothing is there";
  });
}

TEST_F(TcpGuardTest, OtherThreadsReadWithoutTheGuard) {
  OnGuardedThread([] {});
  EXPECT_EQ(Read(kSegment + kHeader), "headbody two");
}

TEST_F(TcpGuardTest, OnlyAReadLearnsThatAConnectionHasBroken) {
  ASSERT_EQ(shutdown(sockets_[1], SHUT_RDWR), 0);
  const auto error_of_send = [this] {
    char byte = 0;
    iovec part = {&byte, 1};
    msghdr message = {};
    message.msg_iov = &part;
    message.msg_iovlen = 1;
    return sendmsg(sockets_[0], &message, MSG_NOSIGNAL) < 0 ? errno : 0;
  };
  EXPECT_EQ(error_of_send(), EPIPE) << "not guarded";
  OnGuardedThread([&] {
    EXPECT_EQ(error_of_send(), EAGAIN);
    EXPECT_EQ(Read(100), "headbody two");
    EXPECT_EQ(Read(100), "");
  });
}

// An option of a socket that has connected with gRPC's `timeout_ms`.
int OptionAfterConnect(int timeout_ms, int level, int option) {
  const int connection = socket(AF_INET, SOCK_STREAM, 0);
  setsockopt(connection, IPPROTO_TCP, TCP_USER_TIMEOUT, &timeout_ms, sizeof timeout_ms);
  const sockaddr nowhere = {.sa_family = AF_UNSPEC, .sa_data = {}};
  EXPECT_EQ(connect(connection, &nowhere, sizeof nowhere), 0);
  int value = 0;
  socklen_t bytes = sizeof value;
  getsockopt(connection, level, option, &value, &bytes);
  close(connection);
  return value;
}

TEST_F(TcpGuardTest, OnlyTheConnectionsOfPipesGetTheKernelsKeepalive) {
  EXPECT_TRUE(OptionAfterConnect(kPipeTimeoutMs, SOL_SOCKET, SO_KEEPALIVE));
  EXPECT_FALSE(OptionAfterConnect(kCallPingTimeoutMs, SOL_SOCKET, SO_KEEPALIVE))
      << "one lost packet would end such a connection";
}

TEST_F(TcpGuardTest, CallsWaitLongerForABusyDaemonThanForItsKernel) {
  EXPECT_EQ(OptionAfterConnect(kCallPingTimeoutMs, IPPROTO_TCP, TCP_USER_TIMEOUT), 5000);
  EXPECT_EQ(OptionAfterConnect(kPipeTimeoutMs, IPPROTO_TCP, TCP_USER_TIMEOUT), kPipeTimeoutMs);
}

TEST_F(TcpGuardTest, ASocketIsReadyForOneDirectionAtATime) {
  const int epoll = epoll_create1(EPOLL_CLOEXEC);
  epoll_event wanted{};
  wanted.events = EPOLLIN | EPOLLOUT;
  ASSERT_EQ(epoll_ctl(epoll, EPOLL_CTL_ADD, sockets_[0], &wanted), 0);
  const auto wait = [epoll] {
    epoll_event ready{};
    EXPECT_EQ(epoll_wait(epoll, &ready, 1, 1000), 1);
    return ready.events;
  };
  EXPECT_EQ(wait(), EPOLLIN | EPOLLOUT) << "not guarded";
  OnGuardedThread([&] {
    const uint32_t first = wait();
    const uint32_t second = wait();
    EXPECT_NE(first, second);
    EXPECT_EQ(first | second, EPOLLIN | EPOLLOUT);
    EXPECT_EQ(wait(), first);
    EXPECT_EQ(Read(100), "headbody two");
    EXPECT_EQ(wait(), static_cast<uint32_t>(EPOLLOUT));
    EXPECT_EQ(wait(), static_cast<uint32_t>(EPOLLOUT)) << "there is no turn of the other";
  });
  close(epoll);
}

}  // namespace
}  // namespace weightmesh
