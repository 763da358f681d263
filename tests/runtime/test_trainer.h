// TestTrainer: a client of the attach socket that can also break the protocol. Its calls block,
// with a time limit.
#pragma once

#include <gtest/gtest.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <sys/un.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <optional>
#include <string>
#include <vector>

#include "daemon/mem/file_descriptor.h"
#include "proto/attach.h"

namespace weightmesh {

class TestTrainer {
 public:
  struct Message {
    attach::MessageHeader header;
    std::string payload;
    std::vector<FileDescriptor> descriptors;

    attach::MessageType type() const { return static_cast<attach::MessageType>(header.type); }
  };

  explicit TestTrainer(const std::string& path)
      : socket_(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    const timeval longest{.tv_sec = 20, .tv_usec = 0};
    ::setsockopt(socket_.get(), SOL_SOCKET, SO_RCVTIMEO, &longest, sizeof longest);
    ::setsockopt(socket_.get(), SOL_SOCKET, SO_SNDTIMEO, &longest, sizeof longest);
    sockaddr_un address{};
    address.sun_family = AF_UNIX;
    std::strcpy(address.sun_path, path.c_str());
    EXPECT_EQ(::connect(socket_.get(), reinterpret_cast<const sockaddr*>(&address), sizeof address),
              0)
        << std::strerror(errno);
  }

  static std::string Frame(const attach::MessageHeader& header, const std::string& payload) {
    return std::string(reinterpret_cast<const char*>(&header), sizeof header) + payload;
  }
  static std::string Frame(attach::MessageType type, const std::string& payload) {
    return Frame(attach::MakeHeader(type, payload.size()), payload);
  }
  // An attach request of a trainer with that protocol version.
  static std::string RequestOf(uint16_t version, const std::string& payload) {
    attach::MessageHeader header =
        attach::MakeHeader(attach::MessageType::kAttachRequest, payload.size());
    header.version = version;
    return Frame(header, payload);
  }

  // Returns false if the daemon has closed the socket.
  bool SendBytes(const std::string& bytes) {
    size_t sent = 0;
    while (sent < bytes.size()) {
      const ssize_t now =
          ::send(socket_.get(), bytes.data() + sent, bytes.size() - sent, MSG_NOSIGNAL);
      if (now < 0) return false;
      sent += static_cast<size_t>(now);
    }
    return true;
  }
  bool Send(attach::MessageType type, const std::string& payload = "") {
    return SendBytes(Frame(type, payload));
  }

  // Waits for the next message. Returns nullopt at the end of the stream.
  std::optional<Message> Receive() {
    Message message;
    if (!ReceiveBytes(&message.header, sizeof message.header, &message)) return std::nullopt;
    message.payload.resize(message.header.payload_bytes);
    if (!ReceiveBytes(message.payload.data(), message.payload.size(), &message))
      return std::nullopt;
    return message;
  }

  // Waits for the arena, and confirms that it is mapped. Returns false if the stream ends before.
  bool TakeArena() {
    while (const std::optional<Message> message = Receive()) {
      if (message->type() == attach::MessageType::kArena) {
        return Send(attach::MessageType::kArenaReady);
      }
      if (message->type() == attach::MessageType::kAttachReply) break;
    }
    return false;
  }

  // Waits for the reply to an attach. Takes the arena and skips progress messages. Returns a reply
  // with kUnavailable if the stream ends.
  attach::AttachReply AwaitStart() {
    attach::AttachReply reply;
    reply.code = attach::ReplyCode::kUnavailable;
    while (const std::optional<Message> message = Receive()) {
      if (message->type() == attach::MessageType::kArena) Send(attach::MessageType::kArenaReady);
      if (message->type() != attach::MessageType::kAttachReply) continue;
      EXPECT_TRUE(attach::Decode(message->payload, &reply));
      break;
    }
    return reply;
  }

  // Waits for the next message, which must be a reply.
  attach::AttachReply ReceiveReply() {
    attach::AttachReply reply;
    const std::optional<Message> message = Receive();
    EXPECT_TRUE(message.has_value());
    if (!message) return reply;
    EXPECT_EQ(message->type(), attach::MessageType::kAttachReply);
    EXPECT_TRUE(attach::Decode(message->payload, &reply));
    return reply;
  }

  void Close() { socket_.Reset(); }
  int fd() const { return socket_.get(); }

 private:
  bool ReceiveBytes(void* to, size_t bytes, Message* message) {
    char* at = static_cast<char*>(to);
    while (bytes > 0) {
      iovec part{at, bytes};
      alignas(cmsghdr) char control[256];
      msghdr header{};
      header.msg_iov = &part;
      header.msg_iovlen = 1;
      header.msg_control = control;
      header.msg_controllen = sizeof control;
      const ssize_t got = ::recvmsg(socket_.get(), &header, MSG_CMSG_CLOEXEC);
      if (got <= 0) {
        EXPECT_TRUE(got == 0 || errno == ECONNRESET) << std::strerror(errno);
        return false;
      }
      for (cmsghdr* c = CMSG_FIRSTHDR(&header); c != nullptr; c = CMSG_NXTHDR(&header, c)) {
        const size_t count = (c->cmsg_len - CMSG_LEN(0)) / sizeof(int);
        for (size_t i = 0; i < count; ++i) {
          int fd = -1;
          std::memcpy(&fd, CMSG_DATA(c) + i * sizeof fd, sizeof fd);
          message->descriptors.emplace_back(fd);
        }
      }
      at += got;
      bytes -= static_cast<size_t>(got);
    }
    return true;
  }

  FileDescriptor socket_;
};

}  // namespace weightmesh
