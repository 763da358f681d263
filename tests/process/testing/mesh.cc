// Starts daemons, and calls MeshService.
#include "tests/process/testing/mesh.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <sstream>
#include <utility>

#include "grpcpp/grpcpp.h"

namespace weightmesh {
namespace {

template <typename Reply, typename Call>
Reply Ask(Call call) {
  grpc::ClientContext context;
  context.set_deadline(std::chrono::system_clock::now() + std::chrono::seconds(60));
  Reply reply;
  const grpc::Status status = call(&context, &reply);
  return status.ok() ? reply : Reply();
}

}  // namespace

DaemonMesh::DaemonMesh(int daemons, DaemonMeshOptions options)
    : options_(std::move(options)), members_(daemons) {
  const auto is_absent = [&](int k) {
    return std::find(options_.absent.begin(), options_.absent.end(), k) != options_.absent.end();
  };
  const bool at_once = !options_.seeds_of.empty();
  for (int k = 0; k < daemons; ++k) {
    if (is_absent(k)) continue;
    Launch(k);
    if (!at_once) AwaitServing(k);
  }
  for (int k = 0; k < daemons && at_once; ++k) {
    if (!is_absent(k)) AwaitServing(k);
  }
}

DaemonMesh::~DaemonMesh() {
  const auto& tests = *::testing::UnitTest::GetInstance();
  const bool in_a_test = tests.current_test_info() != nullptr;
  if (in_a_test ? ::testing::Test::HasFailure() : tests.Failed())
    std::fputs(Logs().c_str(), stderr);
}

std::vector<std::string> DaemonMesh::SeedsOf(int k) const {
  if (options_.seeds_of.empty()) {
    return k > 0 ? std::vector{members_[0].address} : std::vector<std::string>();
  }
  std::vector<std::string> seeds;
  for (int seed : options_.seeds_of[k]) {
    const DaemonSite& site = options_.sites[seed];
    seeds.push_back(site.ip + ":" + std::to_string(site.port));
  }
  return seeds;
}

void DaemonMesh::Restart(int k) {
  Launch(k);
  AwaitServing(k);
}

void DaemonMesh::RestartAt(int k, DaemonSite site) {
  options_.sites[k] = std::move(site);
  Restart(k);
}

void DaemonMesh::Launch(int k) {
  const std::string own = folder_ / std::to_string(k);
  const bool has_own_config = static_cast<size_t>(k) < options_.config_of.size();
  const std::string config = options_.config + "\n" + (has_own_config ? options_.config_of[k] : "");
  std::vector<std::string> arguments = options_.arguments;
  arguments.push_back("--config=" + folder_.Write(std::to_string(k) + ".textproto", config));
  for (const std::string& seed : SeedsOf(k)) arguments.push_back("--seed=" + seed);
  std::vector<std::string> program;
  if (!options_.sites.empty()) {
    const DaemonSite& site = options_.sites[k];
    program = {"/usr/bin/env", "ip", "netns", "exec", site.network_namespace};
    arguments.push_back("--listen=" + site.ip + ":" + std::to_string(site.port));
  }
  program.push_back(options_.weightmeshd);
  members_[k].daemon = std::make_unique<Daemon>(own, arguments, program, options_.environment);
}

void DaemonMesh::AwaitServing(int k) {
  members_[k].address = daemon(k).Address();
  members_[k].stub = v1::MeshService::NewStub(
      grpc::CreateChannel(members_[k].address, grpc::InsecureChannelCredentials()));
}

v1::Stats DaemonMesh::Stats(int k, const std::string& run_id) const {
  return Ask<v1::Stats>([&](auto* context, v1::Stats* reply) {
    v1::GetStatsRequest request;
    request.set_run_id(run_id);
    return members_[k].stub->GetStats(context, request, reply);
  });
}

v1::Topology DaemonMesh::Topology(int k, const std::string& run_id) const {
  return Ask<v1::Topology>([&](auto* context, v1::Topology* reply) {
    v1::GetTopologyRequest request;
    request.set_run_id(run_id);
    return members_[k].stub->GetTopology(context, request, reply);
  });
}

v1::LinkList DaemonMesh::Links(int k) const {
  return Ask<v1::LinkList>([&](auto* context, v1::LinkList* reply) {
    return members_[k].stub->ListLinks(context, v1::ListLinksRequest(), reply);
  });
}

int DaemonMesh::Reachable(int k) const {
  const v1::Topology topology = Topology(k, "");
  int count = 0;
  for (const v1::Node& node : topology.nodes()) count += node.reachable();
  return count;
}

int DaemonMesh::ViewSize(int k, const std::string& run_id) const {
  const v1::Topology topology = Topology(k, run_id);
  return static_cast<int>(
      std::count_if(topology.replicas().begin(), topology.replicas().end(),
                    [](const v1::Replica& replica) { return replica.rank() >= 0; }));
}

uint64_t DaemonMesh::FramesRefused() const {
  uint64_t refused = 0;
  for (int k = 0; k < size(); ++k) refused += Stats(k, "").frames_refused();
  return refused;
}

std::string DaemonMesh::Logs() const {
  std::ostringstream all;
  for (const auto& entry : std::filesystem::recursive_directory_iterator(Folder())) {
    if (entry.path().extension() != ".log") continue;
    all << "--- " << entry.path().string() << "\n" << ReadFile(entry.path()) << "\n";
  }
  return all.str();
}

uint64_t CountOf(const v1::ReplicaStats& stats, v1::Outcome outcome) {
  for (const v1::OutcomeCount& row : stats.pulls()) {
    if (row.outcome() == outcome) return row.count();
  }
  return 0;
}

uint64_t PullsOf(const v1::ReplicaStats& stats) {
  uint64_t sum = 0;
  for (const v1::OutcomeCount& row : stats.pulls()) sum += row.count();
  return sum;
}

}  // namespace weightmesh
