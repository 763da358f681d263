// The daemon runs one UCX worker for RDMA and another for TCP, so that it can fall back from one to
// the other by itself. A UcxNetwork says which of the two a worker is for, and kAny means no
// restriction. This file narrows the user's UCX_NET_DEVICES and UCX_TLS to the entries that belong
// to one network. If none is left, the error Unimplemented says why that worker cannot exist.
#include "daemon/transport/ucx/network_choice.h"

#include <utility>
#include <vector>

#include "absl/algorithm/container.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "absl/strings/str_split.h"
#include "absl/strings/strip.h"
#include "daemon/transport/ucx/network_device.h"
#include "daemon/transport/ucx/path_report.h"

namespace weightmesh {
namespace {

// The transport's name in an entry of UCX_TLS, without UCX's prefix "\" and suffix ":aux".
absl::string_view TransportOf(absl::string_view word) {
  absl::ConsumePrefix(&word, "\\");
  absl::ConsumeSuffix(&word, ":aux");
  return word;
}

// The network of an entry of UCX_TLS. It is kAny for shared memory and CUDA.
UcxNetwork NetworkOf(absl::string_view word) {
  const absl::string_view transport = TransportOf(word);
  if (transport == "tcp") return UcxNetwork::kTcp;
  const bool is_rdma = transport == "ib" || (IsRdma(transport) && transport != "gdr_copy");
  return is_rdma ? UcxNetwork::kRdma : UcxNetwork::kAny;
}

bool IsSharedMemory(absl::string_view word) {
  constexpr absl::string_view kNames[] = {"sm",   "shm",   "mm",   "posix",
                                          "sysv", "xpmem", "knem", "cma"};
  return absl::c_linear_search(kNames, TransportOf(word));
}

}  // namespace

absl::StatusOr<WantedDevices> DevicesFor(UcxNetwork network, WantedDevices wanted,
                                         const std::string& sys_root) {
  if (network == UcxNetwork::kAny) return wanted;
  const bool for_rdma = network == UcxNetwork::kRdma;
  const std::vector<std::string> host_rdma_ports = RdmaPorts(sys_root);
  if (for_rdma && host_rdma_ports.empty())
    return absl::UnimplementedError("no RDMA device on this host");
  const std::string all_names = absl::StrJoin(wanted.names, ",");
  // `names` has the devices, and `list` the value for UCX, which may also be "all" or a pattern.
  const bool is_list = !wanted.list.empty() && wanted.list == all_names;
  std::erase_if(wanted.names,
                [&](const std::string& name) { return IsRdmaDevice(name, sys_root) != for_rdma; });
  if (!is_list) return wanted;  // UCX_TLS then keeps the other network out
  wanted.list = absl::StrJoin(wanted.names, ",");
  if (!wanted.names.empty()) return wanted;
  if (!for_rdma) {
    return absl::UnimplementedError(absl::StrCat(wanted.setting, " names only RDMA devices"));
  }
  return absl::UnimplementedError(absl::StrCat("no RDMA device is among ", all_names, " (",
                                               wanted.setting, "); --device may name ",
                                               absl::StrJoin(host_rdma_ports, " or "), ", too"));
}

// UCX_TLS lists either the allowed transports, or after "^" the forbidden ones. The result has the
// same form. It also excludes UCX's shared memory, which the daemon cannot use.
absl::StatusOr<std::string> TransportsFor(UcxNetwork network, const UcxSettings& user) {
  const bool narrows = network != UcxNetwork::kAny;
  const bool for_rdma = network == UcxNetwork::kRdma;
  absl::Status excluded = absl::UnimplementedError(
      absl::StrCat(Describe(user, "UCX_TLS"), " excludes ", for_rdma ? "RDMA" : "TCP"));
  const std::string user_value = ValueOf(user, "UCX_TLS");
  absl::string_view list = user_value == "all" ? absl::string_view() : user_value;
  const bool is_deny_list = list.empty() || absl::ConsumePrefix(&list, "^");
  std::vector<std::string> words = absl::StrSplit(list, ',', absl::SkipEmpty());
  if (is_deny_list) {
    if (narrows && absl::c_linear_search(words, for_rdma ? "ib" : "tcp")) return excluded;
    words.emplace_back("sm");
    if (narrows) words.emplace_back(for_rdma ? "tcp" : "ib");
    return absl::StrCat("^", absl::StrJoin(words, ","));
  }
  const size_t removed = std::erase_if(words, [&](const std::string& word) {
    return narrows && NetworkOf(word) != network && NetworkOf(word) != UcxNetwork::kAny;
  });
  const bool remains =
      absl::c_any_of(words, [&](const std::string& word) { return NetworkOf(word) == network; });
  // An allow list that names no network at all is the user's mistake. For TCP it is let through
  // here, and a later check reports it.
  if (!remains && (for_rdma || removed > 0)) return excluded;
  std::erase_if(words, IsSharedMemory);
  return words.empty() ? "self" : absl::StrJoin(words, ",");
}

}  // namespace weightmesh
