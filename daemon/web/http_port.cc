// Accepts clients on one thread, and answers them on others.
#include "daemon/web/http_port.h"

#include <httplib.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <chrono>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/address.h"
#include "daemon/control/base/bind_failure.h"
#include "daemon/web/client_stream.h"

namespace weightmesh {
namespace {

constexpr int kBacklog = 64;  // connections that wait in the kernel
// A client is slow if its thread has waited for it for so long.
constexpr std::chrono::milliseconds kSlowAfter(250);
// Time between two looks at such clients, and until the next try when descriptors have run out.
constexpr int kPauseMs = 50;

void Pause() { ::poll(nullptr, 0, kPauseMs); }

// httplib's default would let a second daemon listen on the same port.
void SetSocketOptions(socket_t socket) {
  const int yes = 1;
  setsockopt(socket, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
}

// What the daemon does not offer: compression would take time from the trainers, and ranges of a
// page of some kilobytes serve nobody.
void RemoveWishes(httplib::Request& request) {
  request.headers.erase("Accept-Encoding");
  request.ranges.clear();
}

}  // namespace

// Gives access to the protected parts of httplib's server.
class HttpPort::Parser : public httplib::Server {
 public:
  Parser() {
    set_socket_options(SetSocketOptions);
    set_exception_handler([](const httplib::Request&, httplib::Response& answer,
                             std::exception_ptr) { answer.status = 500; });
  }

  // Returns the port, or a negative number.
  int Bind(const HostPort& address) {
    if (address.port == 0) return bind_to_any_port(address.host);
    return bind_to_port(address.host, address.port) ? address.port : -1;
  }
  FileDescriptor TakeListener() { return FileDescriptor(svr_sock_.exchange(-1)); }

  void SetHandler(HttpPort::Handler handler) {
    set_pre_routing_handler(
        [handler = std::move(handler)](const httplib::Request& request, httplib::Response& answer) {
          handler(request, &answer);
          return HandlerResponse::Handled;
        });
  }

  // A template, so that only the call which this release of httplib has is compiled. Newer
  // releases do not ask the stream for its addresses, and site.cc needs the local one.
  template <typename Stream>
  void Answer(Stream* client) {
    constexpr bool kCloseConnection = true;
    bool ignored = false;
    if constexpr (requires { process_request(*client, kCloseConnection, ignored, RemoveWishes); }) {
      process_request(*client, kCloseConnection, ignored, RemoveWishes);
    } else {
      std::string remote_host;
      std::string local_host;
      int remote_port = 0;
      int local_port = 0;
      client->get_remote_ip_and_port(remote_host, remote_port);
      client->get_local_ip_and_port(local_host, local_port);
      process_request(*client, remote_host, remote_port, local_host, local_port, kCloseConnection,
                      ignored, RemoveWishes);
    }
  }
};

absl::StatusOr<std::unique_ptr<HttpPort>> HttpPort::Listen(const std::string& address) {
  const absl::StatusOr<HostPort> wanted = ParseHostPort(address);
  if (!wanted.ok()) return wanted.status();
  auto parser = std::make_unique<Parser>();
  const int port = parser->Bind(*wanted);
  FileDescriptor listener = parser->TakeListener();
  if (port < 0 || !listener.valid() || ::listen(listener.get(), kBacklog) != 0) {
    return absl::UnavailableError(absl::StrCat("cannot listen on ", FormatHostPort(*wanted), ": ",
                                               DescribeBindFailure(*wanted)));
  }
  return std::unique_ptr<HttpPort>(
      new HttpPort(std::move(parser), std::move(listener),
                   FormatHostPort(HostPort{wanted->host, static_cast<uint16_t>(port)})));
}

HttpPort::HttpPort(std::unique_ptr<Parser> parser, FileDescriptor listener, std::string address)
    : parser_(std::move(parser)), listener_(std::move(listener)), address_(std::move(address)) {}

HttpPort::~HttpPort() { Stop(); }

void HttpPort::Serve(Handler handler, std::chrono::seconds request_time_max) {
  request_time_max_ = request_time_max;
  parser_->SetHandler(std::move(handler));
  threads_ = std::make_unique<httplib::ThreadPool>(kThreads);
  accepting_ = std::thread([this] { AcceptClients(); });
}

void HttpPort::Stop() {
  {
    MutexLock lock(&mutex_);
    if (std::exchange(stopping_, true)) return;
    for (const std::shared_ptr<ClientStream>& client : clients_) client->Cut();
  }
  ::shutdown(listener_.get(), SHUT_RDWR);  // wakes AcceptClients
  if (accepting_.joinable()) accepting_.join();
  if (threads_ != nullptr) threads_->shutdown();
}

void HttpPort::AcceptClients() {
  while (!IsStopping()) {
    const size_t open = CloseSlowClients();
    if (open < kClientsMax) {
      AcceptOne(open > kThreads ? kPauseMs : -1);
    } else {
      Pause();
    }
  }
}

void HttpPort::AcceptOne(int patience_ms) {
  pollfd listener{listener_.get(), POLLIN, 0};
  if (::poll(&listener, 1, patience_ms) <= 0) return;
  // weightmeshd's own accept4 guards the control port. This port judges each request instead.
  FileDescriptor socket(static_cast<int>(
      ::syscall(SYS_accept4, listener_.get(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK)));
  if (!socket.valid()) return Pause();
  const auto client = std::make_shared<ClientStream>(std::move(socket), request_time_max_);
  {
    MutexLock lock(&mutex_);
    if (stopping_) return;
    clients_.push_back(client);
  }
  threads_->enqueue([this, client] { Answer(client); });
}

bool HttpPort::IsStopping() {
  MutexLock lock(&mutex_);
  return stopping_;
}

size_t HttpPort::CloseSlowClients() {
  MutexLock lock(&mutex_);
  size_t waiting = clients_.size() > kThreads ? clients_.size() - kThreads : 0;
  for (const std::shared_ptr<ClientStream>& client : clients_) {
    if (waiting == 0) break;
    if (client->has_waited() < kSlowAfter) continue;
    client->Cut();
    --waiting;
  }
  return clients_.size();
}

void HttpPort::Answer(const std::shared_ptr<ClientStream>& client) {
  parser_->Answer(client.get());
  MutexLock lock(&mutex_);
  clients_.remove(client);
}

}  // namespace weightmesh
