// Clients that are slow, greedy or many do not keep the port from answering others.
#include "daemon/web/http_port.h"

#include <arpa/inet.h>
#include <sys/socket.h>

#include <string>
#include <vector>

#include "absl/strings/str_cat.h"
#include "daemon/mem/file_descriptor.h"
#include "tests/web/site_fixture.h"

namespace weightmesh {
namespace {

using ::testing::HasSubstr;
using ::testing::StartsWith;

class HttpPortTest : public testing::SiteFixture {
 protected:
  FileDescriptor Connect() const {
    FileDescriptor client(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_port = htons(static_cast<uint16_t>(port()));
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    const auto* const any = reinterpret_cast<const sockaddr*>(&address);
    EXPECT_EQ(::connect(client.get(), any, sizeof address), 0);
    return client;
  }
};

void Send(const FileDescriptor& client, const std::string& text) {
  ::send(client.get(), text.data(), text.size(), MSG_NOSIGNAL);
}

// Everything until the server closes the connection.
std::string Receive(const FileDescriptor& client) {
  std::string all;
  char buffer[4096];
  for (ssize_t got; (got = ::recv(client.get(), buffer, sizeof buffer, 0)) > 0;) {
    all.append(buffer, static_cast<size_t>(got));
  }
  return all;
}

TEST_F(HttpPortTest, SlowClientsHoldNoThread) {
  std::vector<FileDescriptor> slow;
  for (size_t k = 0; k < 3 * HttpPort::kThreads; ++k) {
    slow.push_back(Connect());
    Send(slow.back(), "GET /livez HTTP/1.1\r\nHost: loc");
  }
  EXPECT_EQ(Get("/livez").status, 200);
}

TEST_F(HttpPortTest, AClientMayTakeItsTimeWhileNobodyElseComes) {
  const FileDescriptor client = Connect();
  Send(client, "GET /livez HTTP/1.1\r\n");
  EXPECT_EQ(Get("/livez").status, 200);
  Send(client, "Host: localhost\r\n\r\n");
  EXPECT_THAT(Receive(client), StartsWith("HTTP/1.1 200 OK\r\n"));
}

TEST_F(HttpPortTest, RefusesEndlessRequests) {
  const FileDescriptor client = Connect();
  Send(client, "GET / HTTP/1.1\r\n");
  for (int k = 0; k < 1000; ++k)
    Send(client, absl::StrCat("X-", k, ": ", std::string(100, 'x'), "\r\n"));
  EXPECT_THAT(Receive(client), ::testing::Not(HasSubstr("200 OK")));
}

TEST_F(HttpPortTest, SurvivesNonsense) {
  for (const std::string& text :
       {std::string("\r\n\r\n"), std::string("GET\r\n\r\n"), std::string(5000, '\xff') + "\r\n\r\n",
        std::string("GET / HTTP/1.1\r\nRange: bytes=") + std::string(7000, '1') + "\r\n\r\n",
        std::string("GET /%00%ff%2e%2e/ HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        std::string("GET / HTTP/1.1\r\nContent-Length: 99999999999\r\nHost: localhost\r\n\r\n"),
        std::string("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")}) {
    const FileDescriptor client = Connect();
    Send(client, text);
    ::shutdown(client.get(), SHUT_WR);
    Receive(client);
  }
  EXPECT_EQ(Get("/livez").status, 200);
}

TEST_F(HttpPortTest, StopsAtOnceWithOpenClients) {
  std::vector<FileDescriptor> open;
  for (int k = 0; k < 20; ++k) open.push_back(Connect());
  port_->Stop();
  for (const FileDescriptor& client : open) EXPECT_EQ(Receive(client), "");
}

TEST_F(HttpPortTest, APortBelongsToOne) {
  const auto second = HttpPort::Listen(port_->address());
  EXPECT_EQ(second.status().code(), absl::StatusCode::kUnavailable);
  EXPECT_THAT(second.status().message(), HasSubstr("the port is in use"));
  EXPECT_EQ(HttpPort::Listen("localhost").status().code(), absl::StatusCode::kInvalidArgument);
  EXPECT_THAT(HttpPort::Listen("192.0.2.1:80").status().message(),
              HasSubstr("not an address of this machine"));
}

}  // namespace
}  // namespace weightmesh
