// Decides whether a run's gossip schedule can follow its sites, the groups of machines that share
// an uplink, and explains why if it cannot (sites.h). It also counts the bytes that cross between
// sites.
#include "daemon/core/run/sites.h"

#include <set>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

// A founder's site is unknown until its daemon reports it. No round begins before that.
bool IsBlindToSites(const ReplicaInfo& info) { return !info.knows_sites && !info.name.empty(); }

bool CrossesSites(const ReplicaInfo& a, const ReplicaInfo& b) { return a.site != b.site; }

}  // namespace

std::vector<absl::string_view> SitesToFollow(const Run& run, absl::Span<const uint32_t> numbers) {
  if (run.config().schedule != ScheduleKind::kHashCycle) return {};
  std::vector<absl::string_view> sites;
  for (uint32_t number : numbers) {
    const ReplicaInfo& info = run.MemberAt(number).info;
    if (IsBlindToSites(info)) return {};
    sites.emplace_back(info.site);
  }
  return sites;
}

std::string WhySitesAreIgnored(const Run& run, const RoundView& view) {
  if (view.view().has_sites() || run.config().has_global_model()) return "";
  std::set<absl::string_view> names;
  const ReplicaInfo* blind = nullptr;
  for (uint32_t rank = 0; rank < view.size(); ++rank) {
    const ReplicaInfo& info = run.MemberAt(view.NumberOf(rank)).info;
    names.insert(info.site);
    if (blind == nullptr && IsBlindToSites(info)) blind = &info;
  }
  if (names.size() < 2) return "";
  if (run.config().schedule != ScheduleKind::kHashCycle) {
    return absl::StrCat("its schedule is ", ScheduleName(run.config().schedule),
                        ", and only hash_cycle follows sites");
  }
  if (blind == nullptr) return "";
  // An older daemon sends no site, and an older library is an obstacle only with a modulo wire.
  const char* const old = !IsModulo(run.config().wire) ? "daemon"
                          : blind->site.empty()        ? "daemon or library"
                                                       : "library";
  return absl::StrCat("the ", old, " of replica ", blind->name,
                      " is of a release without sites; upgrade it");
}

void CountReceivedBySite(const ReplicaInfo& source, uint64_t bytes, ReplicaInfo* own) {
  if (ShareSite(source, *own)) own->site_traffic.from_own_site += bytes;
  if (CrossesSites(source, *own)) own->site_traffic.from_other_sites += bytes;
}

void CountSentBySite(const ReplicaInfo& reader, uint64_t bytes, ReplicaInfo* own) {
  if (CrossesSites(reader, *own)) own->site_traffic.to_other_sites += bytes;
}

}  // namespace weightmesh
