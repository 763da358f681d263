// Reads the environment, and the configuration that UCX has read.
#include "daemon/transport/ucx/ucx_settings.h"

#include <ucp/api/ucp.h>
#include <unistd.h>

#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_split.h"
#include "absl/strings/strip.h"
#include "daemon/transport/ucx/guards/printed_by_ucx.h"

namespace weightmesh {

UcxSettings UserUcxSettings() {
  UcxSettings settings;
  for (char** entry = environ; *entry != nullptr; ++entry) {
    const absl::string_view variable(*entry);
    const size_t equals = variable.find('=');
    if (!absl::StartsWith(variable, "UCX_") || equals == absl::string_view::npos) continue;
    settings[std::string(variable.substr(0, equals))] = {std::string(variable.substr(equals + 1)),
                                                         "environment"};
  }
  ucp_config_t* config = nullptr;
  if (ucp_config_read(nullptr, nullptr, &config) != UCS_OK) return settings;
  const std::string all = PrintedByUcx(
      [&](FILE* stream) { ucp_config_print(config, stream, nullptr, UCS_CONFIG_PRINT_CONFIG); });
  ucp_config_release(config);
  for (const absl::string_view name : {"UCX_TLS", "UCX_NET_DEVICES"}) {
    for (absl::string_view line : absl::StrSplit(all, '\n')) {
      if (!absl::ConsumePrefix(&line, name) || !absl::ConsumePrefix(&line, "=")) continue;
      // "all" is UCX's own default.
      if (line != "all") settings.insert({std::string(name), {std::string(line), "ucx.conf"}});
    }
  }
  return settings;
}

std::string ValueOf(const UcxSettings& settings, absl::string_view name) {
  const auto found = settings.find(std::string(name));
  return found == settings.end() ? "" : found->second.value;
}

std::string Describe(const UcxSettings& settings, absl::string_view name) {
  const auto found = settings.find(std::string(name));
  if (found == settings.end()) return std::string(name);
  return absl::StrCat(name, "=", found->second.value, " (", found->second.origin, ")");
}

std::string DescribeUsers(const UcxSettings& settings) {
  std::string text;
  for (const auto& [name, setting] : settings) {
    if (setting.origin == "weightmesh") continue;
    absl::StrAppend(&text, text.empty() ? "" : ", ", Describe(settings, name));
  }
  return text;
}

}  // namespace weightmesh
