// Tests how the daemon reads the variables https_proxy and no_proxy: which forms it accepts, which
// addresses bypass the proxy, and that no error message shows a password.
#include "daemon/control/channel/proxy.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <fstream>
#include <map>
#include <string>
#include <vector>

#include "absl/strings/str_split.h"
#include "tests/testing/paths.h"

namespace weightmesh {
namespace {

absl::StatusOr<Proxy> ProxyIn(std::map<std::string, std::string> variables) {
  return FindProxy([&variables](const char* name) { return variables[name]; });
}

// Returns the cases of one kind from proxy_forms.txt. The launcher's tests read the same file, so
// that both parse alike. A row is "url|value|address|credentials", without an address if the value
// is invalid, or "except|no_proxy|address|yes" if the proxy serves that address.
std::vector<std::vector<std::string>> ProxyForms(const std::string& kind) {
  std::vector<std::vector<std::string>> rows;
  std::ifstream file(SourcePath("tests/config/proxy_forms.txt"));
  for (std::string line; std::getline(file, line);) {
    const std::vector<std::string> row = absl::StrSplit(line, '|');
    if (row[0] == kind) rows.push_back(row);
  }
  EXPECT_FALSE(rows.empty());
  return rows;
}

TEST(Proxy, ReadsTheUrlAndNeverQuotesThePassword) {
  for (const auto& row : ProxyForms("url")) {
    SCOPED_TRACE(row[1]);
    const absl::StatusOr<Proxy> proxy = ProxyIn({{"HTTPS_PROXY", row[1]}});
    EXPECT_EQ(proxy.ok(), !row[2].empty());
    EXPECT_EQ(proxy.value_or(Proxy{}).address, row[2]);
    EXPECT_EQ(proxy.value_or(Proxy{}).credentials, row[3]);
    EXPECT_THAT(proxy.status().ToString(), ::testing::Not(::testing::HasSubstr("secret")));
  }
}

TEST(Proxy, ServesAllButLoopbackAndTheExceptions) {
  for (const auto& row : ProxyForms("except")) {
    EXPECT_EQ(ProxyIn({{"https_proxy", "gate"}, {"NO_PROXY", row[1]}})->Serves(row[2]),
              row[3] == "yes")
        << row[1] << " " << row[2];
  }
}

TEST(Proxy, SmallLettersWinAndOtherVariablesDoNotCount) {
  EXPECT_EQ(ProxyIn({{"https_proxy", "a:1"}, {"HTTPS_PROXY", "b:1"}})->address, "a:1");
  EXPECT_FALSE(ProxyIn({{"http_proxy", "a:1"}, {"grpc_proxy", "a:1"}})->Serves("node:7"));
}

}  // namespace
}  // namespace weightmesh
