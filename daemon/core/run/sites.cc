// Decides whether a gossip round's schedule can follow the run's *sites*, the groups of machines
// that share an uplink, and explains to the user why if it cannot. Following them means that each
// segment of the model enters a site only once. It also counts the bytes that cross between sites.
//
// Only the schedule hash_cycle can follow sites. All daemons must compute the same schedule, so one
// replica of a release without sites makes the whole round ignore them.
#include "daemon/core/run/sites.h"

#include <set>

#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

bool CrossesSites(const ReplicaInfo& a, const ReplicaInfo& b) { return a.site != b.site; }

}  // namespace

std::vector<absl::string_view> SitesToFollow(const Run& run, absl::Span<const uint32_t> numbers) {
  if (run.config().schedule != ScheduleKind::kHashCycle) return {};
  std::vector<absl::string_view> sites;
  sites.reserve(numbers.size());
  for (uint32_t number : numbers) sites.emplace_back(run.MemberAt(number).info.site);
  return sites;
}

std::string WhySitesAreIgnored(const Run& run, const RoundView& view) {
  if (view.view().has_sites() || run.config().has_global_model()) return "";
  std::set<absl::string_view> names;
  for (uint32_t rank = 0; rank < view.size(); ++rank)
    names.insert(run.MemberAt(view.NumberOf(rank)).info.site);
  if (names.size() < 2 || run.config().schedule == ScheduleKind::kHashCycle) return "";
  return absl::StrCat("its schedule is ", ScheduleName(run.config().schedule),
                      ", and only hash_cycle follows sites");
}

void CountReceivedBySite(const ReplicaInfo& source, uint64_t bytes, ReplicaInfo* own) {
  if (ShareSite(source, *own)) own->site_traffic.from_own_site += bytes;
  if (CrossesSites(source, *own)) own->site_traffic.from_other_sites += bytes;
}

void CountSentBySite(const ReplicaInfo& reader, uint64_t bytes, ReplicaInfo* own) {
  if (CrossesSites(reader, *own)) own->site_traffic.to_other_sites += bytes;
}

}  // namespace weightmesh
