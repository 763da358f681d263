// Reads a user's groups from the user database.
#include "daemon/runtime/local_users.h"

#include <grp.h>
#include <pwd.h>
#include <unistd.h>

#include <algorithm>
#include <cstddef>

#include "absl/algorithm/container.h"
#include "absl/strings/str_cat.h"

namespace weightmesh {
namespace {

constexpr size_t kUserEntryBytes = 16384;  // a line of /etc/passwd has about 100
constexpr int kUserGroupsMax = 65536;      // the kernel's NGROUPS_MAX

// Empty for a user whom the database does not know.
std::vector<gid_t> GroupsOfUser(uid_t user) {
  std::vector<char> buffer(kUserEntryBytes);
  passwd entry{};
  passwd* found = nullptr;
  getpwuid_r(user, &entry, buffer.data(), buffer.size(), &found);
  if (found == nullptr) return {};
  int count = kUserGroupsMax;
  std::vector<gid_t> groups(kUserGroupsMax);
  getgrouplist(entry.pw_name, entry.pw_gid, groups.data(), &count);
  groups.resize(static_cast<size_t>(std::min(count, kUserGroupsMax)));
  return groups;
}

}  // namespace

absl::StatusOr<LocalUsers> LocalUsers::OfTrainers(const v1::DaemonConfig& config) {
  LocalUsers users;
  absl::Status added = users.Add("attach_group", config.attach_group());
  if (!added.ok()) return added;
  return users;
}

absl::StatusOr<LocalUsers> LocalUsers::OfPage(const v1::DaemonConfig& config) {
  absl::StatusOr<LocalUsers> users = OfTrainers(config);
  if (!users.ok()) return users;
  absl::Status added = users->Add("http_group", config.http_group());
  if (!added.ok()) return added;
  return users;
}

absl::Status LocalUsers::Add(const char* field, const std::string& name) {
  if (name.empty()) return absl::OkStatus();
  absl::StatusOr<AttachGroup> group = FindAttachGroup(name, field);
  if (!group.ok()) return group.status();
  groups_.push_back(*std::move(group));
  return absl::OkStatus();
}

bool LocalUsers::Include(uid_t user) const {
  if (user == geteuid() || user == 0) return true;
  if (groups_.empty()) return false;
  const std::vector<gid_t> own = GroupsOfUser(user);
  return absl::c_any_of(
      groups_, [&own](const AttachGroup& group) { return absl::c_linear_search(own, group.id); });
}

std::string LocalUsers::Describe() const {
  std::string text = geteuid() == 0 ? "root" : absl::StrCat("user ", geteuid(), " and root");
  for (const AttachGroup& group : groups_) {
    absl::StrAppend(&text, ", and the members of the group ", group.name);
  }
  return text;
}

}  // namespace weightmesh
