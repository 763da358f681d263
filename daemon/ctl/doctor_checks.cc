// One function for each check, or for a few that are alike.
#include "daemon/ctl/doctor_checks.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <functional>
#include <string>
#include <utility>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "absl/strings/str_split.h"
#include "daemon/ctl/render/units.h"

namespace weightmesh::ctl {
namespace {

// Files that a daemon should still be able to open: each other daemon and trainer takes some.
constexpr uint64_t kFilesLeftMin = 256;
constexpr uint64_t kFilesForCallsMin = 4;
// The state directory holds a few KiB.
constexpr uint64_t kStateBytesMin = uint64_t{16} << 20;
constexpr uint64_t kMegabitsMin = 1000;
constexpr double kClockAheadMaxMs = 1000;
constexpr size_t kPeersNamedMax = 3;

std::string Bytes(uint64_t bytes) { return FormatBytes(static_cast<double>(bytes)); }

v1::Check Good(const std::string& name, const std::string& found) {
  v1::Check check;
  check.set_name(name);
  check.set_ok(true);
  check.set_found(found);
  return check;
}

v1::Check Untested(const std::string& name, const std::string& why) {
  v1::Check check = Good(name, why);
  check.set_untested(true);
  return check;
}

v1::Check Bad(const std::string& name, const std::string& found, const std::string& cure) {
  v1::Check check;
  check.set_name(name);
  check.set_found(found);
  check.set_cure(cure);
  return check;
}

std::string PortOf(const std::string& address) { return address.substr(address.rfind(':') + 1); }

// --- test data ---

v1::Check Speed(const std::string& name, const v1::TestPull& pull) {
  if (!pull.problem().empty()) {
    // Some errors of the daemon say after a semicolon what to do.
    const std::pair<std::string, std::string> parts =
        absl::StrSplit(pull.problem(), absl::MaxSplits("; ", 1));
    return Bad(name,
               pull.source().empty()
                   ? parts.first
                   : absl::StrCat("no data from ", pull.source(), ": ", parts.first),
               parts.second.empty() ? "try again in some seconds; the logs of both daemons say more"
                                    : parts.second);
  }
  const std::string rate = FormatBytes(1e6 * static_cast<double>(pull.bytes()) /
                                       static_cast<double>(std::max<uint64_t>(pull.time_us(), 1)));
  if (pull.source().empty()) {
    return Good(name, rate + "/s inside this daemon, as no other one can be measured");
  }
  const std::string path = pull.transport().empty()
                               ? ""
                               : absl::StrCat(" over ", pull.transport(), " (", pull.device(), ")",
                                              pull.encrypted() ? ", encrypted" : "");
  return Good(name, absl::StrCat(rate, "/s from ", pull.source(), path));
}

v1::Check GpuSpeed(const v1::Examination& found) {
  if (found.has_gpu_memory()) return Speed("GPU memory", found.gpu_memory());
  return Untested("GPU memory", "holds no snapshots (gpu_snapshots is off)");
}

// --- ports and clocks ---

using ProblemOf = std::function<std::string(const v1::CalledPeer&)>;

// Names the peers with this problem, each with its reason; empty: none has it.
std::string PeersWith(const v1::Examination& found, const ProblemOf& problem_of) {
  std::vector<std::string> named;
  size_t more = 0;
  for (const v1::CalledPeer& peer : found.peers()) {
    const std::string problem = problem_of(peer);
    if (problem.empty()) continue;
    if (named.size() == kPeersNamedMax) {
      ++more;
    } else {
      named.push_back(absl::StrCat(peer.control_address(), " (", problem, ")"));
    }
  }
  return absl::StrCat(absl::StrJoin(named, ", "),
                      more > 0 ? absl::StrCat(" and ", more, " more") : "");
}

bool AnyPeer(const v1::Examination& found, const std::function<bool(const v1::CalledPeer&)>& is) {
  return std::any_of(found.peers().begin(), found.peers().end(), is);
}

// Then the data ports are of no use, whatever firewalls do.
bool IsBehindTranslation(const v1::CalledPeer& peer) {
  return peer.is_translated() || !peer.sees_this_as().empty() || !peer.detour().empty() ||
         peer.calls_by_tunnel();
}

std::string CureForSilence(const v1::Examination& found) {
  const v1::Machine& machine = found.machine();
  if (machine.files_open() + kFilesForCallsMin > machine.files_open_max()) {
    return "this daemon can open no connection; see the check of open files";
  }
  if (AnyPeer(found, [](auto& peer) { return peer.calls_by_tunnel(); })) {
    return "this machine cannot be dialed. If that daemon runs and cannot be dialed either, the "
           "two "
           "need one that both reach and that relays (--relay-mbit-max above 0)";
  }
  if (AnyPeer(found, [](auto& peer) { return peer.port_accepts(); })) {
    return AnyPeer(found, [](auto& peer) { return !peer.packet_problem().empty(); })
               ? "its port is open; see the check of packet sizes"
               : "its port is open, so the daemon there is paused, or refuses this one (both logs "
                 "say "
                 "why), or its large packets vanish on the way here (run the doctor there)";
  }
  const std::string start =
      AnyPeer(found, [](auto& peer) { return peer.port_refuses(); })
          ? "its machine answers that nothing listens at that port: start weightmeshd there"
          : "start weightmeshd there, and let its port through the firewall";
  return start + (found.peers_known() == 0
                      ? ", or correct the seeds"
                      : "; a daemon that is gone for good is forgotten after 10 minutes");
}

v1::Check PacketSizes(const v1::Examination& found) {
  for (const v1::CalledPeer& peer : found.peers()) {
    if (peer.packet_problem().empty()) continue;
    const std::pair<std::string, std::string> parts =
        absl::StrSplit(peer.packet_problem(), absl::MaxSplits("; ", 1));
    return Bad("packet sizes", absl::StrCat(peer.control_address(), ": ", parts.first),
               parts.second);
  }
  return Good("packet sizes", "none was seen to vanish");
}

v1::Check Translation(const v1::Examination& found) {
  const std::string peers = PeersWith(found, [](const v1::CalledPeer& peer) {
    if (!peer.detour().empty()) return absl::StrCat("cannot be dialed from here: ", peer.detour());
    if (!peer.sees_this_as().empty())
      return absl::StrCat("sees this machine as ", peer.sees_this_as());
    return std::string(peer.is_translated() ? "has a private address behind that one" : "");
  });
  return Good("NAT", peers.empty() ? "no address is translated"
                                   : absl::StrCat("segments pass it by the stream: ", peers));
}

v1::Check Daemons(const v1::Examination& found) {
  if (found.peers().empty()) return Good("other daemons", "this daemon knows none");
  const std::string silent = PeersWith(found, [](auto& peer) { return peer.control_problem(); });
  if (silent.empty()) {
    return Good("other daemons", absl::StrCat("known: ", found.peers_known(),
                                              "; called: ", found.peers_size(), "; silent: 0"));
  }
  return Bad("other daemons", absl::StrCat("no answer from ", silent), CureForSilence(found));
}

v1::Check TheirDataPorts(const v1::Examination& found) {
  const std::string closed = PeersWith(
      found, [](auto& peer) { return IsBehindTranslation(peer) ? "" : peer.data_problem(); });
  if (closed.empty())
    return Good("their data ports", "can be reached from here, or are not needed");
  return Bad("their data ports", absl::StrCat("cannot be reached from here: ", closed),
             "let them through the firewall there; --data-ports 7474 gives a daemon a fixed one. "
             "Until then segments take the slower stream");
}

v1::Check OwnControlPort(const v1::Examination& found) {
  const std::string failing =
      PeersWith(found, [](auto& peer) { return peer.control_back_problem(); });
  const std::string& address = found.control_address();
  if (failing.empty()) return Good("control port", absl::StrCat("others reach ", address));
  if (!AnyPeer(found, [](auto& peer) {
        return !peer.control_back_problem().empty() && !peer.calls_by_tunnel();
      })) {
    return Good("control port",
                absl::StrCat("others cannot dial ", address,
                             ", so they call over connections that this daemon opens"));
  }
  for (const v1::CalledPeer& peer : found.peers()) {
    if (peer.control_back_problem().empty() || peer.sees_this_as().empty()) continue;
    return Bad("control port",
               absl::StrCat("others cannot reach ", address, ", and see this machine as ",
                            peer.sees_this_as(), ": ", failing),
               "it is behind address translation: update the other daemons, and give this one "
               "certificates; or forward a port to it, and name that one by --advertise");
  }
  return Bad("control port", absl::StrCat("others cannot reach ", address, ": ", failing),
             absl::StrCat("let TCP port ", PortOf(address),
                          " through the firewall here; if others "
                          "see this machine under another address, set advertise_address"));
}

v1::Check OwnDataPort(const v1::Examination& found) {
  const std::string failing = PeersWith(
      found, [](auto& peer) { return IsBehindTranslation(peer) ? "" : peer.data_back_problem(); });
  const std::string address = absl::StrJoin(found.data_addresses(), ", ");
  if (address.empty()) return Good("data port", "not needed, as UCX sends no data over TCP");
  if (failing.empty() && AnyPeer(found, IsBehindTranslation)) {
    return Good("data port", absl::StrCat(address, "; not needed across address translation"));
  }
  if (failing.empty()) return Good("data port", absl::StrCat("others reach ", address));
  return Bad("data port", absl::StrCat("others cannot reach ", address, ": ", failing),
             absl::StrCat(
                 "let TCP port ", PortOf(address),
                 " through the firewall here; "
                 "--data-ports ",
                 PortOf(address),
                 " keeps that number after a restart. Until then segments take the slower stream"));
}

v1::Check Clock(const v1::Examination& found) {
  const auto worst = std::max_element(
      found.peers().begin(), found.peers().end(), [](const v1::CalledPeer& a, const auto& b) {
        return std::abs(a.clock_ahead_ms()) < std::abs(b.clock_ahead_ms());
      });
  const std::string apart = FormatMicroseconds(1e3 * std::abs(worst->clock_ahead_ms()));
  if (std::abs(worst->clock_ahead_ms()) <= kClockAheadMaxMs) {
    return Good("clock", absl::StrCat("at most ", apart, " from the others"));
  }
  return Bad("clock",
             absl::StrCat("that of ", worst->control_address(), " is ", apart,
                          worst->clock_ahead_ms() > 0 ? " ahead" : " behind"),
             "let an NTP client such as chrony set the clock on both machines, or their logs and "
             "events cannot be compared");
}

// --- the machine ---

v1::Check Device(const v1::NetworkDevice& device) {
  const std::string name = absl::StrCat("device ", device.name());
  if (!device.problem().empty()) {
    return Bad(name, device.problem(),
               "look at its cable and at `ip link`, or name another device (--device)");
  }
  const uint64_t megabits = device.megabits_per_second();
  const std::string speed = megabits == 0 ? "unknown speed" : absl::StrCat(megabits, " Mbit/s");
  if (megabits == 0 || megabits >= kMegabitsMin) {
    return Good(name, absl::StrCat(device.transport(), ", ", speed));
  }
  return Bad(name, absl::StrCat("runs at ", speed, " only"),
             "look at its cable and the switch, or name another device (--device)");
}

bool UsesRdma(const v1::Machine& machine) {
  return std::any_of(machine.devices().begin(), machine.devices().end(),
                     [](const v1::NetworkDevice& device) { return device.transport() != "tcp"; });
}

v1::Check LockedMemory(const v1::Examination& found) {
  const v1::Machine& machine = found.machine();
  const uint64_t most = machine.locked_bytes_max();
  if (most == UINT64_MAX) return Good("locked memory", "no limit");
  const std::string limit = absl::StrCat("at most ", Bytes(most));
  if (!UsesRdma(machine) && !absl::StrContains(found.rdma_problem(), "locked memory")) {
    return Good("locked memory", absl::StrCat(limit, "; only RDMA needs more"));
  }
  if (most >= machine.arena_bytes_max() && UsesRdma(machine)) return Good("locked memory", limit);
  return Bad("locked memory", absl::StrCat(limit, ", and RDMA locks all snapshots"),
             "set LimitMEMLOCK=infinity in the systemd unit, or ulimit -l unlimited");
}

v1::Check Snapshots(const v1::Machine& machine) {
  return Good("snapshot memory", absl::StrCat("at most ", Bytes(machine.arena_bytes_max()), " (",
                                              machine.arena_bytes_max_origin(),
                                              "), by memfd: /dev/shm does not matter"));
}

v1::Check OpenFiles(const v1::Machine& machine) {
  const uint64_t most = machine.files_open_max();
  const std::string found =
      absl::StrCat(machine.files_open(), " of ",
                   most == UINT64_MAX ? "any number" : absl::StrCat("at most ", most));
  if (machine.files_open() + kFilesLeftMin <= most) return Good("open files", found);
  return Bad("open files", found,
             "set LimitNOFILE=65536 in the systemd unit, or ulimit -n 65536; the daemon takes all "
             "that the hard limit allows");
}

v1::Check ProcessLimits(const v1::Machine& machine) {
  if (machine.process_limits().empty()) return Good("process limits", "none is in the way");
  return Bad(
      "process limits", absl::StrJoin(machine.process_limits(), ", "),
      "set them to infinity in the systemd unit, or by ulimit (-f, -v, -t); if less memory for "
      "snapshots is meant, say so by limits.arena_bytes_max");
}

v1::Check StateDirectory(const v1::Machine& machine) {
  const std::string& folder = machine.state_directory();
  if (!machine.state_problem().empty()) {
    return Bad("state directory",
               absl::StrCat("no file can be written in ", folder, ": ", machine.state_problem()),
               "let the daemon's user write there, or name another one (--state-directory)");
  }
  const std::string free = Bytes(machine.state_bytes_free());
  if (machine.state_bytes_free() >= kStateBytesMin) {
    return Good("state directory", absl::StrCat(folder, " is writable, ", free, " are free"));
  }
  return Bad("state directory", absl::StrCat("only ", free, " are free for ", folder),
             "free space on that disk");
}

v1::Check Certificate(const v1::Machine& machine) {
  const v1::OwnCertificate& own = machine.certificate();
  if (!machine.has_certificate()) return Good("certificate", "none: calls are not encrypted");
  constexpr char kCure[] =
      "`weightmeshctl certificates new` makes one; the daemon takes it over itself";
  if (!own.problem().empty()) return Bad("certificate", own.problem(), kCure);
  const std::string found =
      absl::StrCat(own.identity(), ", valid for ", FormatMicroseconds(1e6 * own.valid_for_s()));
  if (!own.ends_soon()) return Good("certificate", found);
  return Bad("certificate", found, kCure);
}

v1::Check Ucx(const v1::Examination& found) {
  if (found.ucx_version().empty())
    return Untested(
        "UCX",
        "not in use: with TLS it needs --trusted-fabric, and transport.paths can exclude it");
  std::vector<std::string> lanes;
  for (const v1::NetworkDevice& device : found.machine().devices()) {
    lanes.push_back(absl::StrCat(device.transport(), "/", device.name()));
  }
  std::string text = absl::StrCat(found.ucx_version(), ", ", absl::StrJoin(lanes, ", "));
  if (found.machine().rdma_devices().empty()) return Good("UCX", text);
  if (!found.rdma_problem().empty()) {
    absl::StrAppend(&text, "; no RDMA: ", found.rdma_problem());
  } else if (!UsesRdma(found.machine())) {
    absl::StrAppend(&text, "; --device would let it use RDMA: ",
                    absl::StrJoin(found.machine().rdma_devices(), ", "));
  }
  return Good("UCX", text);
}

v1::Check Driver(const v1::Machine& machine) {
  if (machine.nvidia_driver().empty()) return Untested("CUDA driver", "none");
  return Good("CUDA driver", machine.nvidia_driver());
}

}  // namespace

std::vector<v1::Check> ChecksOf(const v1::Examination& found) {
  const v1::Machine& machine = found.machine();
  std::vector<v1::Check> checks = {Speed("host memory", found.host_memory()), GpuSpeed(found)};
  for (const v1::NetworkDevice& device : machine.devices()) checks.push_back(Device(device));
  checks.push_back(Daemons(found));
  if (!found.peers().empty()) checks.push_back(PacketSizes(found));
  const bool any_answers = std::any_of(found.peers().begin(), found.peers().end(),
                                       [](auto& peer) { return peer.control_problem().empty(); });
  if (any_answers) {
    for (const auto& check : {Translation, TheirDataPorts, OwnControlPort, OwnDataPort, Clock}) {
      checks.push_back(check(found));
    }
  }
  checks.push_back(LockedMemory(found));
  for (const auto& check : {Snapshots, OpenFiles, ProcessLimits, StateDirectory, Certificate}) {
    checks.push_back(check(machine));
  }
  checks.push_back(Ucx(found));
  checks.push_back(Driver(machine));
  return checks;
}

}  // namespace weightmesh::ctl
