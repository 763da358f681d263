// Resolves the name that an operator gives to `evict`, `admit` or `undrain` to the daemons of one
// machine. The name may be a host name, an address with or without its port, the start of a
// daemon's id, or the name of a replica there. If no machine or several fit, the error lists the
// candidates.
#include "daemon/core/steering/machine_names.h"

#include <algorithm>
#include <iterator>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_join.h"
#include "daemon/core/base/clean_text.h"

namespace weightmesh {
namespace {

constexpr size_t kShortIdDigits = 8;  // as weightmeshctl shows an id
// Limits a list of names in an error. gRPC sends errors as headers, and clients refuse more than 8
// KiB of those.
constexpr size_t kListBytesMax = 700;

bool FitsName(const NamedNode& node, absl::string_view name) {
  const absl::string_view address = node.control_address;
  const absl::string_view host = address.substr(0, address.rfind(':'));
  if (name.empty()) return false;
  const bool is_host = name == host || host == absl::StrCat("[", name, "]");  // IPv6 has brackets
  const bool is_id = name.size() >= kShortIdDigits && absl::StartsWith(node.node.ToString(), name);
  const bool is_replica = std::ranges::contains(node.replica_names, name);
  return name == node.host_name || name == address || is_host || is_id || is_replica;
}

// Daemons that a launcher has started know their machine. For the others it is 0.
bool ShareMachine(const NamedNode& a, const NamedNode& b) {
  return a.node == b.node || (a.machine != 0 && a.machine == b.machine);
}

std::string ListMachines(const std::vector<NamedNode>& nodes) {
  std::vector<std::string> names;
  names.reserve(nodes.size());
  for (const NamedNode& node : nodes) {
    names.push_back(DescribeMachine(node.node, node.host_name, node.control_address));
  }
  std::ranges::sort(names);
  return ListNames(names);
}

}  // namespace

std::string DescribeMachine(NodeId node, absl::string_view host_name, absl::string_view address) {
  const std::string place =
      absl::StrCat(node.ToString().substr(0, kShortIdDigits), " at ", address);
  return host_name.empty() ? place : absl::StrCat(host_name, " (", place, ")");
}

std::string ListNames(const std::vector<std::string>& names) {
  std::string text;
  size_t listed = 0;
  for (const std::string& name : names) {
    if (listed > 0 && text.size() + name.size() > kListBytesMax) break;
    absl::StrAppend(&text, listed == 0 ? "" : ", ", name);
    ++listed;
  }
  if (listed < names.size()) absl::StrAppend(&text, " and ", names.size() - listed, " more");
  return text;
}

absl::StatusOr<std::vector<NamedNode>> FindMachine(absl::string_view name,
                                                   const std::vector<NamedNode>& nodes) {
  const std::string shown = absl::StrCat("\"", CleanText(name, kHostNameBytesMax), "\"");
  std::vector<NamedNode> found;
  std::ranges::copy_if(nodes, std::back_inserter(found),
                       [name](const NamedNode& node) { return FitsName(node, name); });
  if (found.empty()) {
    return absl::NotFoundError(
        absl::StrCat("no machine is named ", shown, "; there are ", ListMachines(nodes)));
  }
  // A daemon that is gone may have had the same name, so those that answer are preferred.
  if (std::ranges::any_of(found, &NamedNode::answers)) {
    std::erase_if(found, [](const NamedNode& node) { return !node.answers; });
  }
  const NamedNode first = found.front();
  const auto is_there = [&first](const NamedNode& node) { return ShareMachine(first, node); };
  if (!std::ranges::all_of(found, is_there)) {
    return absl::InvalidArgumentError(absl::StrCat(
        shown, " fits several machines, so give the id of one: ", ListMachines(found)));
  }
  // The action applies to all living daemons of that machine, even if the name fits only one.
  found = {first};
  std::ranges::copy_if(nodes, std::back_inserter(found), [&](const NamedNode& node) {
    return node.answers && node.node != first.node && is_there(node);
  });
  return found;
}

}  // namespace weightmesh
