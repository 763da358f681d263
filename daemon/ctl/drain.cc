// Starts the drain, then polls the topology until all replicas have left.
#include "daemon/ctl/drain.h"

#include <algorithm>
#include <cstdio>
#include <map>
#include <set>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "absl/time/clock.h"
#include "daemon/control/base/json.h"
#include "daemon/core/steering/machine_names.h"

namespace weightmesh::ctl {
namespace {

constexpr absl::Duration kLookInterval = absl::Milliseconds(100);

using ReplicaName = std::pair<std::string, std::string>;  // run_id, name

ReplicaName NameOf(const v1::Replica& replica) { return {replica.run_id(), replica.info().name()}; }

void Say(const CommandLine& line, const std::string& text) {
  if (line.json) return;
  std::fputs(text.c_str(), stdout);
  std::fflush(stdout);
}

std::vector<NamedNode> NamedNodesOf(const v1::Topology& topology) {
  std::vector<NamedNode> nodes;
  for (const v1::Node& node : topology.nodes()) {
    nodes.push_back({.node = ParseNodeId(node.info().node_id()).value_or(NodeId{}),
                     .host_name = node.host_name(),
                     .control_address = node.info().control_address(),
                     .answers = node.reachable()});
    for (const v1::Replica& replica : topology.replicas()) {
      if (replica.node_id() == node.info().node_id())
        nodes.back().replica_names.push_back(replica.info().name());
    }
  }
  return nodes;
}

}  // namespace

absl::Status DrainMachine(const CommandLine& line, const std::shared_ptr<const TlsMaterial>& tls,
                          MeshClient* client) {
  const absl::StatusOr<v1::Topology> topology = client->GetTopology({});
  if (!topology.ok()) return topology.status();
  const auto found = FindMachine(line.machine, NamedNodesOf(*topology));
  if (!found.ok()) return found.status();
  for (const NamedNode& node : *found) {
    if (!node.answers && std::ranges::any_of(*found, &NamedNode::answers)) continue;
    CommandLine there = line;
    if (node.node.ToString() != topology->self()) there.daemon = node.control_address;
    absl::StatusOr<MeshClient> other = MeshClient::Create(there.daemon, line.timeout, tls);
    if (!other.ok()) return other.status();
    // Behind NAT, its address may be another daemon's here.
    if (other->GetTopology({}).value_or(v1::Topology()).self() != node.node.ToString()) {
      return absl::UnavailableError(
          absl::StrCat(DescribeMachine(node.node, node.host_name, node.control_address),
                       " cannot be reached from here: run `drain` on that machine, or `evict` it"));
    }
    if (absl::Status drained = Drain(there, &*other); !drained.ok()) return drained;
  }
  return absl::OkStatus();
}

absl::Status Drain(const CommandLine& line, MeshClient* client) {
  v1::DrainRequest request;
  request.set_deadline_ms(line.deadline_ms);
  const absl::StatusOr<v1::DrainReply> reply = client->Drain(request);
  if (!reply.ok()) return reply.status();
  if (line.json) {
    const absl::StatusOr<std::string> text = ToJson(*reply, /*one_line=*/false);
    if (!text.ok()) return text.status();
    std::fputs(text->c_str(), stdout);
    std::fflush(stdout);
  }
  std::set<ReplicaName> leaving;
  for (const v1::Replica& replica : reply->replicas()) {
    leaving.insert(NameOf(replica));
    const uint64_t left_at = replica.info().left_at();
    Say(line,
        absl::StrCat("replica ", replica.info().name(), " of run ", replica.run_id(),
                     left_at == 0 ? " leaves as soon as it has joined"
                                  : absl::StrCat(" leaves: it takes no part from round ", left_at),
                     "\n"));
  }
  const size_t count = leaving.size();
  while (!leaving.empty()) {
    absl::SleepFor(kLookInterval);
    const absl::StatusOr<v1::Topology> topology = client->GetTopology({});
    if (!topology.ok()) return topology.status();
    std::map<ReplicaName, v1::ReplicaState> states;
    for (const v1::Replica& replica : topology->replicas()) {
      states[NameOf(replica)] = replica.info().state();
    }
    std::erase_if(leaving, [&](const ReplicaName& name) {
      const auto found = states.find(name);  // not found: the daemon has forgotten the run
      const bool died = found != states.end() && found->second == v1::REPLICA_STATE_DEAD;
      const bool left = found == states.end() || found->second == v1::REPLICA_STATE_LEFT;
      if (died || left) {
        Say(line, absl::StrCat("replica ", name.second, " of run ", name.first,
                               died ? " died\n" : " has left\n"));
      }
      return died || left;
    });
  }
  Say(line, absl::StrCat("drained: ", count, count == 1 ? " replica" : " replicas", "; ",
                         line.daemon, " accepts no more trainers\n"));
  return absl::OkStatus();
}

}  // namespace weightmesh::ctl
