// DaemonMesh: real daemons, on loopback or in network namespaces, each with a state folder and a
// socket of its own. Also gives access to their statistics.
#pragma once

#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "proto/weightmesh/v1/mesh.grpc.pb.h"
#include "tests/process/testing/daemon.h"
#include "tests/testing/temporary_folder.h"

namespace weightmesh {

// Where a daemon runs, if not on loopback.
struct DaemonSite {
  std::string network_namespace;  // as `ip netns` names it
  std::string ip;                 // the daemon's address there
  int port = 0;                   // 0: any free port
};

struct DaemonMeshOptions {
  // DaemonConfig of all daemons, as textproto. DaemonMesh sets addresses, folders and seeds.
  std::string config = "";
  // More textproto for daemon k alone.
  std::vector<std::string> config_of = {};
  // Where daemon k runs; empty: all run on loopback. Trainers always run where the test does.
  std::vector<DaemonSite> sites = {};
  // The seeds of daemon k. Their sites must have a port. Empty: daemon 0 is the seed of all others.
  std::vector<std::vector<int>> seeds_of = {};
  // Daemons that do not run until Restart.
  std::vector<int> absent = {};
  // More arguments for every daemon.
  std::vector<std::string> arguments = {};
  // "NAME=value" for every daemon.
  std::vector<std::string> environment = {};
  // The program of every daemon.
  std::string weightmeshd = kWeightmeshd;
};

class DaemonMesh {
 public:
  // Starts the daemons and waits until each serves. With `seeds_of` all start at once, otherwise
  // one after the other.
  explicit DaemonMesh(int daemons, DaemonMeshOptions options = {});
  ~DaemonMesh();
  DaemonMesh(const DaemonMesh&) = delete;
  DaemonMesh& operator=(const DaemonMesh&) = delete;

  int size() const { return static_cast<int>(members_.size()); }
  Daemon& daemon(int k) const { return *members_[k].daemon; }
  std::string socket(int k) const { return folder_ / std::to_string(k) + "/attach.sock"; }
  const std::string& address(int k) const { return members_[k].address; }
  // The folder of the logs. The destructor deletes it.
  const std::string& Folder() const { return folder_.path(); }

  int Kill(int k, int signal_number = SIGKILL) { return daemon(k).Kill(signal_number); }
  // Starts daemon k again with its state and its socket. Its address changes unless its site has a
  // port, so do not do this to the seed of the others.
  void Restart(int k);
  // "NAME=value" for the daemons that start from now on, instead of DaemonMeshOptions::environment.
  void SetEnvironment(std::vector<std::string> environment) {
    options_.environment = std::move(environment);
  }
  // Starts daemon k again at another site.
  void RestartAt(int k, DaemonSite site);

  // These return an empty message if the daemon does not answer.
  v1::Stats Stats(int k, const std::string& run_id) const;
  v1::Topology Topology(int k, const std::string& run_id) const;
  v1::LinkList Links(int k) const;
  // Number of daemons that daemon k can reach, itself included.
  int Reachable(int k) const;
  // Number of replicas in the view of daemon k.
  int ViewSize(int k, const std::string& run_id) const;
  // Number of frames that the daemons have refused; 0 without faults.
  uint64_t FramesRefused() const;

  // All logs, for the message of a failed test.
  std::string Logs() const;

 private:
  struct Member {
    std::unique_ptr<Daemon> daemon;
    std::string address;
    std::unique_ptr<v1::MeshService::Stub> stub;
  };
  void Launch(int k);
  void AwaitServing(int k);
  std::vector<std::string> SeedsOf(int k) const;

  DaemonMeshOptions options_;
  const TemporaryFolder folder_;
  std::vector<Member> members_;
};

// Number of pulls that ended with `outcome`.
uint64_t CountOf(const v1::ReplicaStats& stats, v1::Outcome outcome);
// Number of pulls that ended.
uint64_t PullsOf(const v1::ReplicaStats& stats);

}  // namespace weightmesh
