// HttpPort: the daemon's HTTP port: accepts clients, and answers one request of each.
//
// cpp-httplib reads the requests and writes the answers. Connections and threads are handled here,
// because its own server lets slow clients hold all threads, and ends when descriptors run out.
#pragma once

#include <chrono>
#include <functional>
#include <list>
#include <memory>
#include <string>
#include <thread>

#include "absl/base/thread_annotations.h"
#include "absl/status/statusor.h"
#include "daemon/core/base/mutex.h"
#include "daemon/mem/file_descriptor.h"

namespace httplib {
struct Request;
struct Response;
class ThreadPool;
}  // namespace httplib

namespace weightmesh {

class ClientStream;

// Used by one thread.
class HttpPort {
 public:
  // Threads that answer. Each serves one client. When clients queue for a thread, the port closes
  // the connections of slow clients: one for each client in the queue.
  static constexpr size_t kThreads = 8;
  // Open connections; more wait in the kernel.
  static constexpr size_t kClientsMax = 64;

  // Fills in the answer to `request`. Several threads call it at the same time.
  using Handler = std::function<void(const httplib::Request& request, httplib::Response* answer)>;

  // Listens on `address`, "host:port"; port 0: any free one. InvalidArgument: not an address;
  // Unavailable: it cannot listen there, and the message says why.
  static absl::StatusOr<std::unique_ptr<HttpPort>> Listen(const std::string& address);
  ~HttpPort();  // Stop()
  HttpPort(const HttpPort&) = delete;
  HttpPort& operator=(const HttpPort&) = delete;

  // The address with the port that was taken.
  const std::string& address() const { return address_; }

  // Begins to answer. Called at most once. A client may take `request_time_max` to send its
  // request.
  void Serve(Handler handler, std::chrono::seconds request_time_max = std::chrono::seconds(5));

  // Cuts all clients. Afterwards the handler is not called any more. Idempotent.
  void Stop();

 private:
  class Parser;

  HttpPort(std::unique_ptr<Parser> parser, FileDescriptor listener, std::string address);
  void AcceptClients();
  // Waits at most so long for a client; negative: without limit.
  void AcceptOne(int patience_ms);
  void Answer(const std::shared_ptr<ClientStream>& client);
  bool IsStopping() ABSL_LOCKS_EXCLUDED(mutex_);
  // Returns the number of open connections.
  size_t CloseSlowClients() ABSL_LOCKS_EXCLUDED(mutex_);

  const std::unique_ptr<Parser> parser_;
  const FileDescriptor listener_;
  const std::string address_;
  std::chrono::seconds request_time_max_{};
  std::unique_ptr<httplib::ThreadPool> threads_;
  std::thread accepting_;

  Mutex mutex_;
  bool stopping_ ABSL_GUARDED_BY(mutex_) = false;
  std::list<std::shared_ptr<ClientStream>> clients_ ABSL_GUARDED_BY(mutex_);  // the oldest first
};

}  // namespace weightmesh
