// Filters the lists of UCX_NET_DEVICES and UCX_TLS.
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

// The network of a word of UCX_TLS ("rc_x", "\tcp", "ud:aux"); kAny for shared memory and CUDA.
UcxNetwork NetworkOf(absl::string_view word) {
  absl::ConsumePrefix(&word, "\\");
  absl::ConsumeSuffix(&word, ":aux");
  if (word == "tcp") return UcxNetwork::kTcp;
  const bool is_rdma = word == "ib" || (IsRdma(word) && word != "gdr_copy");
  return is_rdma ? UcxNetwork::kRdma : UcxNetwork::kAny;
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
  if (network == UcxNetwork::kAny) return "";
  const bool for_rdma = network == UcxNetwork::kRdma;
  const absl::string_view other = for_rdma ? "tcp" : "ib";
  const std::string users = ValueOf(user, "UCX_TLS");
  if (users.empty() || users == "all") return absl::StrCat("^", other);

  const absl::Status excluded = absl::UnimplementedError(
      absl::StrCat(Describe(user, "UCX_TLS"), " excludes ", for_rdma ? "RDMA" : "TCP"));
  absl::string_view list = users;
  const bool denies = absl::ConsumePrefix(&list, "^");
  std::vector<std::string> words = absl::StrSplit(list, ',', absl::SkipEmpty());
  if (denies) {
    if (absl::c_linear_search(words, for_rdma ? "ib" : "tcp")) return excluded;
    return absl::c_linear_search(words, other) ? "" : absl::StrCat(users, ",", other);
  }
  const size_t removed = std::erase_if(words, [&](const std::string& word) {
    return NetworkOf(word) != network && NetworkOf(word) != UcxNetwork::kAny;
  });
  const bool remains =
      absl::c_any_of(words, [&](const std::string& word) { return NetworkOf(word) == network; });
  // A list without any network is a mistake. CheckInUse reports it for TCP.
  if (!remains && (for_rdma || removed > 0)) return excluded;
  return absl::StrJoin(words, ",");
}

}  // namespace weightmesh
