// One examination: the machine, then all other daemons at once, then test data from one of them.
#include "daemon/runtime/doctor/doctor.h"

#include <algorithm>
#include <future>
#include <system_error>
#include <utility>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "absl/strings/str_split.h"
#include "absl/time/clock.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/control/channel/connection_failure.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/runtime/doctor/machine.h"
#include "daemon/runtime/reach/lost_packets.h"
#include "daemon/runtime/surroundings/shortage.h"

namespace weightmesh {
namespace {

constexpr size_t kPeersExaminedMax = 64;
// How long a call to another daemon may take. That one tries two ports of this one meanwhile, each
// for PortTrials::kPatience.
constexpr absl::Duration kCallPatience = absl::Seconds(5);
// How long a source may take to answer a pull, and then its data: a piece at 2 Mbit/s.
constexpr absl::Duration kAnswerPatience = absl::Seconds(5);
constexpr absl::Duration kPiecePatience = absl::Seconds(35);
constexpr int kPieces = 8;
constexpr uint32_t kLargeReplyBytes = 10000;
// Daemons to whose ports packets of several sizes are sent.
constexpr size_t kPortsExaminedMax = 8;
// A slow link is measured with fewer pieces.
constexpr absl::Duration kMeasuringMax = absl::Seconds(3);
// Training waits behind a piece. So pieces grow fourfold only while their bytes take less than
// this.
constexpr absl::Duration kQuickPiece = absl::Milliseconds(100);

// Why a call to `address` has failed, in a few words.
std::string Reason(const absl::Status& status, const std::string& address) {
  if (absl::IsDeadlineExceeded(status)) return "no answer in time";
  const std::string text = CleanText(status.message(), kReasonBytesMax);
  if (absl::IsUnavailable(status)) return WhyNotConnected(text);
  const size_t at = text.find(address + ": ");  // PeerClient puts it before the reason
  return at == std::string::npos ? text : text.substr(at + address.size() + 2);
}

std::string SettingOf(const DataPlane& data_plane, const std::string& name) {
  const auto found = data_plane.settings().find(name);
  return found == data_plane.settings().end() ? "" : found->second;
}

NodeId NodeIdOf(const v1::Id& id) { return NodeId{id.high(), id.low()}; }

// As NTP computes it.
double ClockAheadMs(absl::Time asked_at, const v1::TryBackReply& reply) {
  const absl::Time received = absl::FromUnixMicros(static_cast<int64_t>(reply.received_unix_us()));
  const absl::Time replied = absl::FromUnixMicros(static_cast<int64_t>(reply.replied_unix_us()));
  return absl::ToDoubleMilliseconds((received - asked_at) + (replied - absl::Now())) / 2;
}

bool CanBePulledFrom(const v1::CalledPeer& peer) {
  return peer.control_problem().empty() && peer.packet_problem().empty();
}

}  // namespace

// The first daemon that data can be pulled from, or the examined one if there is none.
Doctor::Source Doctor::ChooseSource(const v1::Examination& found, bool needs_gpu) {
  for (const v1::CalledPeer& peer : found.peers()) {
    if (!CanBePulledFrom(peer) || (needs_gpu && !peer.has_gpu_memory())) continue;
    return {*ParseNodeId(peer.node_id()), peer.control_address(),
            peer.sizes_test_data() ? kTestHalvingsMax : 0};
  }
  return {*ParseNodeId(found.node_id()), ""};
}

absl::StatusOr<std::unique_ptr<Doctor>> Doctor::Create(DoctorOptions options) {
  auto pulls = TestPulls::Create(options.devices, options.data_plane, options.executor);
  if (!pulls.ok()) return pulls.status();
  return std::unique_ptr<Doctor>(new Doctor(std::move(options), *std::move(pulls)));
}

Doctor::Doctor(DoctorOptions options, std::unique_ptr<TestPulls> pulls)
    : options_(std::move(options)), ports_(options_.executor), pulls_(std::move(pulls)) {}

void Doctor::Stop() {
  if (stopping_.exchange(true)) return;
  if (thread_.joinable()) thread_.join();
  pulls_->Stop();
}

// --- for other daemons ---

void Doctor::TryBack(const v1::TryBackRequest& request, Done<v1::TryBackReply> done) {
  v1::TryBackReply reply;
  reply.set_received_unix_us(static_cast<uint64_t>(absl::ToUnixMicros(absl::Now())));
  *reply.mutable_node_id() = ToProto(options_.core->self().node_id);
  for (const std::string& address : DataAddresses()) reply.add_data_addresses(address);
  reply.set_sizes_test_data(true);
  reply.set_is_translated(options_.is_translated);
  const Callee known{NodeIdOf(request.self().node_id()), request.self().control_address()};
  reply.set_calls_by_tunnel(options_.router->RouteOf(known).kind != Route::kDirect);
  reply.set_has_gpu_memory(options_.devices->AnyGpu().ok());
  const auto tried = [reply, done = std::move(done)](std::string control, std::string data) {
    v1::TryBackReply answer = reply;
    answer.set_control_problem(std::move(control));
    answer.set_data_problem(std::move(data));
    answer.set_replied_unix_us(static_cast<uint64_t>(absl::ToUnixMicros(absl::Now())));
    done(std::move(answer));
  };
  const std::string& address = request.self().control_address();
  options_.peers->Probe(
      address, options_.core->self(),
      std::clamp(options_.core->LongestCallTimeout(), PortTrials::kPatience, kCallPatience),
      [this, request, address, tried](const absl::StatusOr<NodeInfo>& caller) {
        std::string control = caller.ok() ? "" : Reason(caller.status(), address);
        if (caller.ok() && caller->node_id != NodeIdOf(request.self().node_id())) {
          control = "another daemon answers there";
        }
        options_.executor->Post([this, request, tried, control] {
          ports_.Try({request.data_addresses().begin(), request.data_addresses().end()},
                     [tried, control](std::string data) { tried(control, std::move(data)); });
        });
      });
}

// --- the examination, on the executor's thread ---

std::vector<std::string> Doctor::DataAddresses() const {
  if (!options_.data_plane->WhyNot(DataPath::kTcp).empty()) return {};
  std::vector<std::string> all =
      absl::StrSplit(SettingOf(*options_.data_plane, "data port"), ", ", absl::SkipEmpty());
  if (all.size() > kDataAddressesMax) all.resize(kDataAddressesMax);
  return all;
}

Doctor::Start Doctor::MakeStart() const {
  const NodeInfo& self = options_.core->self();
  Start start{{}, {}, options_.devices->AnyGpu()};
  start.found.set_node_id(self.node_id.ToString());
  start.found.set_control_address(self.control_address);
  start.found.set_version(self.version);
  for (const std::string& address : DataAddresses()) start.found.add_data_addresses(address);
  start.found.set_ucx_version(SettingOf(*options_.data_plane, "UCX version"));
  start.found.set_rdma_problem(options_.data_plane->WhyNot(DataPath::kRdma));

  // Each daemon calls those that follow it in the order of node ids, and measures the first of
  // them. So daemons that are examined at the same time do not all measure the same one.
  std::vector<NodeInfo>& peers = start.peers;
  for (const NodeSnapshot& node : options_.core->Topology(Executor::Now(), "").nodes) {
    if (node.info.node_id != self.node_id) peers.push_back(node.info);
  }
  start.found.set_peers_known(static_cast<uint32_t>(peers.size()));
  std::sort(peers.begin(), peers.end(), [&self](const NodeInfo& a, const NodeInfo& b) {
    return std::pair(a.node_id < self.node_id, a.node_id) <
           std::pair(b.node_id < self.node_id, b.node_id);
  });
  if (peers.empty()) {
    for (const std::string& seed : options_.config->seeds()) peers.push_back({{}, 0, seed, ""});
  }
  if (peers.size() > kPeersExaminedMax) peers.resize(kPeersExaminedMax);
  return start;
}

void Doctor::CallPeers(const std::vector<NodeInfo>& peers,
                       std::function<void(std::vector<v1::CalledPeer>)> done) {
  if (peers.empty()) return done({});
  const auto called = std::make_shared<std::vector<v1::CalledPeer>>(peers.size());
  const auto missing = std::make_shared<size_t>(peers.size());
  for (size_t k = 0; k < peers.size(); ++k) {
    CallPeer(peers[k], [=](v1::CalledPeer peer) {
      (*called)[k] = std::move(peer);
      if (--*missing == 0) done(*called);
    });
  }
}

void Doctor::CallPeer(const NodeInfo& called, std::function<void(v1::CalledPeer)> done) {
  const std::string address = called.control_address;
  const Route route = options_.router->RouteOf({called.node_id, address});
  const std::string dialed = options_.router->AddressOf({called.node_id, address});
  v1::TryBackRequest request;
  *request.mutable_meant_for() = ToProto(called.node_id);
  *request.mutable_self() = ToProto(options_.core->self());
  for (const std::string& mine : DataAddresses()) request.add_data_addresses(mine);
  const auto answered = [=, this, asked_at = absl::Now()](absl::StatusOr<v1::TryBackReply> reply) {
    v1::CalledPeer peer;
    peer.set_control_address(address);
    if (route.kind != Route::kDirect) peer.set_detour(Describe(route));
    std::vector<std::string> data_addresses;
    if (reply.ok()) {
      peer.set_node_id(NodeIdOf(reply->node_id()).ToString());
      peer.set_control_back_problem(CleanText(reply->control_problem(), kReasonBytesMax));
      peer.set_data_back_problem(CleanText(reply->data_problem(), kReasonBytesMax));
      peer.set_clock_ahead_ms(ClockAheadMs(asked_at, *reply));
      peer.set_has_gpu_memory(reply->has_gpu_memory());
      peer.set_sizes_test_data(reply->sizes_test_data());
      peer.set_is_translated(reply->is_translated());
      peer.set_calls_by_tunnel(reply->calls_by_tunnel());
      data_addresses.assign(reply->data_addresses().begin(), reply->data_addresses().end());
      if (data_addresses.size() > kDataAddressesMax) data_addresses.resize(kDataAddressesMax);
    } else {
      peer.set_control_problem(Reason(reply.status(), dialed));
    }
    options_.executor->Post([=, this] { FinishCall(peer, dialed, data_addresses, done); });
  };
  options_.peers->TryBack(dialed, std::move(request), kCallPatience, answered);
}

// Asks under which address the daemon sees this one, and tries its data port.
void Doctor::FinishCall(v1::CalledPeer peer, const std::string& dialed,
                        const std::vector<std::string>& data_addresses,
                        const std::function<void(v1::CalledPeer)>& done) {
  if (!peer.control_problem().empty() || !ParseHostPort(dialed).ok()) return done(std::move(peer));
  const auto try_port = [=, this](const std::string& seen_as) {
    ports_.Try(data_addresses, [=, this](const std::string& problem) {
      v1::CalledPeer all = peer;
      if (!seen_as.empty() && !options_.is_own(seen_as)) all.set_sees_this_as(seen_as);
      if (!problem.empty()) {
        all.set_data_problem(absl::StrCat(absl::StrJoin(data_addresses, ", "), ": ", problem));
      }
      done(std::move(all));
    });
  };
  options_.peers->Look(
      dialed, options_.core->self(), 0, PortTrials::kPatience,
      [this, try_port](const absl::StatusOr<v1::ProbeReply>& reply) {
        options_.executor->Post(
            [try_port, seen_as = reply.ok() ? reply->caller_host() : ""] { try_port(seen_as); });
      });
}

void Doctor::Examine(Done<v1::Examination> done) {
  if (examining_) {
    return done(absl::ResourceExhaustedError(
        "this daemon is being examined already; ask again in some seconds"));
  }
  if (thread_.joinable()) thread_.join();
  examining_ = true;
  try {
    thread_ = std::thread([this, done, start = MakeStart()] {
      v1::Examination found = Run(start);
      examining_ = false;
      if (!stopping_) done(std::move(found));
    });
  } catch (const std::system_error&) {
    examining_ = false;
    done(absl::ResourceExhaustedError("the daemon can start no thread; raise ulimit -u"));
  }
}

// --- the examination, on its own thread ---

template <typename T>
std::optional<T> Doctor::Await(absl::Duration limit,
                               std::function<void(std::function<void(T)> done)> start,
                               std::function<bool()> goes_on) {
  const auto answer = std::make_shared<std::promise<T>>();
  std::future<T> future = answer->get_future();
  options_.executor->Post(
      [start, answer] { start([answer](T value) { answer->set_value(std::move(value)); }); });
  const absl::Time began = Executor::Now();
  while (!stopping_ && Executor::Now() - began < (goes_on && goes_on() ? kPiecePatience : limit)) {
    if (future.wait_for(std::chrono::milliseconds(50)) == std::future_status::ready) {
      return future.get();
    }
  }
  return std::nullopt;
}

v1::Examination Doctor::Run(Start start) {
  v1::Examination found = std::move(start.found);
  *found.mutable_machine() =
      LookAtMachine(*options_.config, SettingOf(*options_.data_plane, "network"));
  for (const std::string& limit : TightLimits(found.machine().arena_bytes_max())) {
    found.mutable_machine()->add_process_limits(limit);
  }

  using Peers = std::vector<v1::CalledPeer>;
  const Peers peers = Await<Peers>(3 * kCallPatience, [this, called = start.peers](auto done) {
                        CallPeers(called, std::move(done));
                      }).value_or(Peers{});
  for (const v1::CalledPeer& peer : peers) {
    if (peer.node_id() != found.node_id()) *found.add_peers() = peer;  // a seed may be this daemon
  }
  ExaminePorts(&found);
  *found.mutable_host_memory() = Measure(ChooseSource(found, false), options_.devices->host());
  LookForLostReplies(found.host_memory(), &found);
  if (options_.config->gpu_snapshots() == v1::GPU_SNAPSHOTS_OFF) return found;
  if (start.gpu.ok()) {
    *found.mutable_gpu_memory() = Measure(ChooseSource(found, true), *start.gpu);
  } else {
    found.mutable_gpu_memory()->set_problem(std::string(start.gpu.status().message()));
  }
  return found;
}

// Silent daemons come first, since for them the findings decide the advice.
void Doctor::ExaminePorts(v1::Examination* found) {
  std::vector<v1::CalledPeer*> peers;
  for (v1::CalledPeer& peer : *found->mutable_peers()) {
    if (peer.detour().empty()) peers.push_back(&peer);
  }
  std::ranges::stable_partition(peers, [](auto* peer) { return !peer->control_problem().empty(); });
  if (peers.size() > kPortsExaminedMax) peers.resize(kPortsExaminedMax);
  std::vector<std::future<PortFindings>> findings;
  for (const v1::CalledPeer* peer : peers) {
    findings.push_back(std::async(std::launch::async | std::launch::deferred, ExaminePort,
                                  *ParseHostPort(peer->control_address()),
                                  options_.config->has_tls()));
  }
  for (size_t k = 0; k < peers.size(); ++k) {
    const PortFindings port = findings[k].get();
    peers[k]->set_packet_problem(port.packet_problem);
    if (peers[k]->control_problem().empty()) continue;
    peers[k]->set_port_accepts(port.accepts);
    peers[k]->set_port_refuses(port.refuses);
  }
}

// Large packets may vanish only on their way here. Then a small reply comes, and a large one does
// not.
void Doctor::LookForLostReplies(const v1::TestPull& pull, v1::Examination* found) {
  if (pull.problem().empty()) return;
  const auto comes = [&](uint32_t bytes) {
    return Await<bool>(2 * kCallPatience,
                       [this, bytes, address = pull.source()](auto done) {
                         options_.peers->Look(address, options_.core->self(), bytes,
                                              kCallPatience / 2,
                                              [done](const auto& reply) { done(reply.ok()); });
                       })
        .value_or(false);
  };
  for (v1::CalledPeer& peer : *found->mutable_peers()) {
    if (peer.control_address() != pull.source() || !peer.detour().empty()) continue;
    if (comes(kLargeReplyBytes) || !comes(1)) return;
    peer.set_packet_problem(
        "large packets vanish on the way from there, while small ones arrive; the MTU of the path "
        "is "
        "smaller than that of its interface: lower that one, or run `sysctl "
        "net.ipv4.tcp_mtu_probing=1` there");
  }
}

v1::TestPull Doctor::Measure(const Source& source, Device* device) {
  const std::string& address = source.address;
  v1::TestPull pull;
  pull.set_source(address);
  absl::StatusOr<std::shared_ptr<TestMemory>> landing =
      TestMemory::Make(device, options_.data_plane);
  if (!landing.ok()) {
    pull.set_problem(std::string(landing.status().message()));
    return pull;
  }
  if (!address.empty()) {
    const absl::Status linked = Await<absl::Status>(2 * kCallPatience, [this, source](auto done) {
                                  options_.link(source.node, source.address, std::move(done));
                                }).value_or(absl::DeadlineExceededError(""));
    if (!linked.ok()) {
      pull.set_problem(Reason(linked, address));
      return pull;
    }
  }
  pull.set_problem(PullPieces(source, *std::move(landing), &pull));
  using Paths = std::vector<PathReport>;
  const auto ask = [this](auto done) { done(options_.data_plane->Paths()); };
  for (const PathReport& path : Await<Paths>(kCallPatience, ask).value_or(Paths{})) {
    if (path.peer != source.node || device->kind() != MemoryKind::kHost) continue;
    pull.set_transport(path.transport);
    pull.set_device(path.device);
    pull.set_encrypted(path.encrypted);
  }
  return pull;
}

std::string Doctor::PullPieces(const Source& source, std::shared_ptr<TestMemory> landing,
                               v1::TestPull* pull) {
  const absl::Time end = Executor::Now() + kMeasuringMax;
  uint32_t halvings = source.halvings;
  absl::Duration round_trip = absl::InfiniteDuration();
  for (int piece = 0; piece <= kPieces && Executor::Now() < end; ++piece) {
    const uint64_t bytes = kTestPieceBytes >> halvings;
    const absl::Time asked_at = Executor::Now();
    const std::optional<std::string> problem = Await<std::string>(
        kAnswerPatience,
        [=, this](auto done) { pulls_->Pull(source.node, halvings, landing, std::move(done)); },
        [this] { return pulls_->is_receiving(); });
    if (!problem.has_value()) {
      options_.executor->Post([this] { pulls_->Cancel(); });
      const absl::Duration waited = pulls_->is_receiving() ? kPiecePatience : kAnswerPatience;
      return absl::StrCat(bytes >> 10, " KiB did not come within ", absl::FormatDuration(waited));
    }
    if (!problem->empty()) return *problem;
    const absl::Duration time = Executor::Now() - asked_at;
    // The first piece of a size touches new memory, so it counts only until the second has come.
    pull->set_bytes((piece > 1 ? pull->bytes() : 0) + bytes);
    pull->set_time_us((piece > 1 ? pull->time_us() : 0) + absl::ToInt64Microseconds(time));
    // The very first one opens the connection, too.
    if (piece == 0 && halvings == source.halvings) continue;
    round_trip = std::min(round_trip, time);
    if (halvings == 0 || time > round_trip + kQuickPiece) continue;
    halvings -= std::min(halvings, 2U);
    piece = -1;
  }
  return "";
}

}  // namespace weightmesh
