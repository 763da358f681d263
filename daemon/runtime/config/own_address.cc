// Finds the best address of each name.
#include "daemon/runtime/config/own_address.h"

#include <algorithm>
#include <utility>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/string_view.h"
#include "daemon/control/base/address.h"

namespace weightmesh {
namespace {

// Orders addresses by how well other machines can reach them; the first is the best.
enum class Rank { kOwn, kOwnV6, kLoopback, kLoopbackV6, kForeign };

Rank RankOf(const std::string& ip, const HostNames& names) {
  const bool v6 = absl::StrContains(ip, ':');
  if (!names.is_own(ip)) return Rank::kForeign;
  if (IsLoopbackHost(ip)) return v6 ? Rank::kLoopbackV6 : Rank::kLoopback;
  return v6 ? Rank::kOwnV6 : Rank::kOwn;
}

struct Found {
  std::string ip;
  Rank rank;
};

// The best address of `host`, or `host` itself if it is an address.
absl::StatusOr<Found> BestAddress(absl::string_view field, const std::string& host,
                                  const HostNames& names) {
  if (IsNumericHost(host)) return Found{host, RankOf(host, names)};
  const absl::StatusOr<std::vector<std::string>> ips = names.look_up(host);
  if (!ips.ok() || ips->empty()) {
    return absl::UnavailableError(
        absl::StrCat(field, ": the host name \"", host, "\" cannot be looked up on this machine (",
                     ips.ok() ? "it has no address" : ips.status().message(),
                     "); correct the name, /etc/hosts or DNS, or give the address as numbers"));
  }
  Found best{"", Rank::kForeign};
  for (const std::string& ip : *ips) {
    const Rank rank = RankOf(ip, names);
    if (best.ip.empty() || rank < best.rank) best = {ip, rank};
  }
  return best;
}

// The warning for a name that stands for loopback.
std::string LoopbackWarning(absl::string_view field, absl::string_view host, absl::string_view ip) {
  return absl::StrCat(field, ": the host name \"", host, "\" is ", ip,
                      " on this machine, where no other machine can reach it");
}

}  // namespace

absl::StatusOr<OwnAddresses> FindOwnAddresses(const v1::DaemonConfig& config,
                                              const HostNames& names) {
  OwnAddresses own;
  absl::StatusOr<HostPort> listen = ParseHostPort(config.listen_address());
  if (!listen.ok()) return listen.status();
  const std::string listen_host = listen->host;
  const absl::StatusOr<Found> here = BestAddress("listen_address", listen_host, names);
  if (!here.ok()) return here.status();
  listen->host = here->ip;
  own.listen = FormatHostPort(*listen);
  own.data_ip = IsWildcardHost(here->ip) ? "" : here->ip;
  if (IsLoopbackHost(here->ip) && !IsLoopbackHost(listen_host)) {
    own.warning =
        absl::StrCat(LoopbackWarning("listen_address", listen_host, here->ip),
                     "; give the address that other machines know, or correct /etc/hosts");
  }
  if (config.advertise_address().empty()) return own;

  absl::StatusOr<HostPort> told = ParseHostPort(config.advertise_address());
  if (!told.ok()) return told.status();
  const std::string told_host = told->host;
  const absl::StatusOr<Found> found = BestAddress("advertise_address", told_host, names);
  if (!found.ok()) return found.status();
  // In /etc/hosts a machine's own name often has a loopback address: on Debian 127.0.1.1.
  const bool only_here = IsLoopbackHost(found->ip) && !IsLoopbackHost(told_host);
  own.is_translated = found->rank == Rank::kForeign && !only_here;
  if (own.is_translated) {
    own.advertise = config.advertise_address();
    return own;
  }
  if (!only_here || IsLoopbackHost(here->ip)) {
    own.data_ip = told->host = found->ip;
  } else if (!IsWildcardHost(here->ip)) {
    told->host = here->ip;
  } else {
    own.warning = absl::StrCat(LoopbackWarning("advertise_address", told_host, found->ip),
                               "; peers are told the name, and must know it by another address: if "
                               "they do not, advertise the address as numbers");
  }
  own.advertise = FormatHostPort(*told);
  return own;
}

}  // namespace weightmesh
