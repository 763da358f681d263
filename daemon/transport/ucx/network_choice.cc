// The daemon runs separate UCX workers for RDMA and for TCP. This file filters the user's
// UCX_NET_DEVICES and UCX_TLS down to the entries that belong to one of the two (network_choice.h).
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

// The transport in a word of UCX_TLS ("rc_x", "\tcp", "ud:aux").
absl::string_view TransportOf(absl::string_view word) {
  absl::ConsumePrefix(&word, "\\");
  absl::ConsumeSuffix(&word, ":aux");
  return word;
}

// kAny for shared memory and CUDA.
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
  const std::vector<std::string> of_host = RdmaPorts(sys_root);
  if (for_rdma && of_host.empty()) return absl::UnimplementedError("no RDMA device on this host");
  const std::string all_names = absl::StrJoin(wanted.names, ",");
  const bool is_list = !wanted.list.empty() && wanted.list == all_names;
  std::erase_if(wanted.names,
                [&](const std::string& name) { return IsRdmaDevice(name, sys_root) != for_rdma; });
  if (!is_list) return wanted;  // "all" or a pattern: UCX_TLS keeps the other network out
  wanted.list = absl::StrJoin(wanted.names, ",");
  if (!wanted.names.empty()) return wanted;
  if (!for_rdma) {
    return absl::UnimplementedError(absl::StrCat(wanted.setting, " names only RDMA devices"));
  }
  return absl::UnimplementedError(absl::StrCat("no RDMA device is among ", all_names, " (",
                                               wanted.setting, "); --device may name ",
                                               absl::StrJoin(of_host, " or "), ", too"));
}

absl::StatusOr<std::string> TransportsFor(UcxNetwork network, const UcxSettings& user) {
  const bool narrows = network != UcxNetwork::kAny;
  const bool for_rdma = network == UcxNetwork::kRdma;
  const absl::Status excluded = absl::UnimplementedError(
      absl::StrCat(Describe(user, "UCX_TLS"), " excludes ", for_rdma ? "RDMA" : "TCP"));
  const std::string users = ValueOf(user, "UCX_TLS");
  absl::string_view list = users == "all" ? absl::string_view() : users;
  const bool denies = list.empty() || absl::ConsumePrefix(&list, "^");
  std::vector<std::string> words = absl::StrSplit(list, ',', absl::SkipEmpty());
  if (denies) {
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
  // A list without any network is a mistake. CheckInUse reports it for TCP.
  if (!remains && (for_rdma || removed > 0)) return excluded;
  std::erase_if(words, IsSharedMemory);
  return words.empty() ? "self" : absl::StrJoin(words, ",");
}

}  // namespace weightmesh
