// UcxSettings: the user's UCX_* settings, and our defaults for the others.
#pragma once

#include <map>
#include <string>

#include "absl/strings/string_view.h"

namespace weightmesh {

struct UcxSetting {
  std::string value;
  std::string origin;  // "environment", "ucx.conf", "weightmesh"
};

// By name: "UCX_TLS".
using UcxSettings = std::map<std::string, UcxSetting>;

// The user's settings: all UCX_* variables of the environment, and UCX_TLS and UCX_NET_DEVICES also
// from a ucx.conf. UCX reads both by itself. This function reads them too, because the user's
// settings must win over our defaults, and are shown.
UcxSettings UserUcxSettings();

// Empty if it is not set.
std::string ValueOf(const UcxSettings& settings, absl::string_view name);

// "UCX_TLS=rc (environment)".
std::string Describe(const UcxSettings& settings, absl::string_view name);

// All that the user has set, as by Describe; empty if there is nothing.
std::string DescribeUsers(const UcxSettings& settings);

}  // namespace weightmesh
