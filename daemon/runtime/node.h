// Node: connects all parts of a daemon, and starts and stops them in order.
//
// Threads: the caller's (Open, Serve, Stop), the core's (executor, core, trainers), one for each
// transport, one that looks up seeds, one for tunnels, and gRPC's own. Everything runs on the
// core's thread, except gRPC's callbacks and the transports' sinks.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "absl/status/statusor.h"
#include "daemon/control/channel/proxy.h"
#include "daemon/control/tls/own_certificate.h"
#include "daemon/core/base/ids.h"
#include "daemon/core/messages/job_record.h"
#include "daemon/core/messages/last_member.h"
#include "daemon/runtime/loop/data_plane.h"
#include "proto/weightmesh/v1/daemon_config.pb.h"

namespace weightmesh {

struct NodeOptions {
  v1::DaemonConfig config;  // validated, defaults filled in
  NodeId node_id;
  std::string version;
  std::shared_ptr<OwnCertificate> certificate;  // null: the control plane speaks plaintext
  bool is_translated = false;                   // as in config/own_address.h
  Proxy proxy;
  // Whether an interface of this machine has the address.
  std::function<bool(const std::string& ip)> is_own;
  // Called once, when the daemon listens at `address`. It may wait for the network. While it waits,
  // it must call `report_waiting` with the reason, again and again; callers of the daemon get that
  // reason. Open returns its error.
  using ReportWaiting = std::function<void(const std::string& why)>;
  std::function<absl::StatusOr<RemotePaths>(const std::string& address,
                                            const ReportWaiting& report_waiting)>
      open_transport;
  // The last known members of an earlier process of this daemon.
  std::vector<LastMember> last_members;
  // Called on the core's thread with the currently known members, at most every few seconds.
  std::function<void(std::vector<LastMember> members)> on_members;
  // The generation in the state directory (state.h). on_generation is called on the core's thread
  // when this process gets a higher one.
  uint64_t generation = 0;
  std::function<void(uint64_t generation)> on_generation;
  // Of a daemon that a launcher has started. on_job is called on the core's thread.
  Launch launch;
  std::function<void(const JobState& state)> on_job;
  // Called at most once, on the core's thread, when the daemon must stop. `reason` also says what
  // to do.
  std::function<void(std::string reason)> on_end;
  // Called on the core's thread every `alive_interval` while the daemon's threads work.
  std::function<void()> on_alive;
  absl::Duration alive_interval = absl::InfiniteDuration();
};

class Node {
 public:
  // Opens all ports, sockets and devices. Does not answer calls yet. Errors name the address,
  // socket or limit, and say what to do.
  static absl::StatusOr<std::unique_ptr<Node>> Open(NodeOptions options);
  ~Node();  // Stop()
  Node(const Node&) = delete;
  Node& operator=(const Node&) = delete;

  // Begins to answer calls, and to look for other daemons. Cannot fail. Called at most once.
  void Serve();

  // The control address, with the actual port.
  const std::string& address() const;
  // That of the HTTP server; empty: there is none.
  std::string http_address() const;

  // Passes on what the launcher says. Any thread.
  void ChangeLaunch(Launch launch);

  // Makes the replicas of this daemon leave in order, each at a round that is announced ahead; then
  // the daemon leaves the mesh. Calls `done` once, on the core's thread, when that is finished or
  // `deadline` has passed. If the core has already ended, calls `done` before it returns. Call it
  // before Stop, at most once.
  void Drain(absl::Duration deadline, std::function<void()> done);

  // Refuses new calls, closes the trainers' sockets (they continue alone), ends all transfers and
  // threads. Idempotent.
  void Stop();

 private:
  class Impl;
  explicit Node(std::unique_ptr<Impl> impl);
  std::unique_ptr<Impl> impl_;
};

}  // namespace weightmesh
