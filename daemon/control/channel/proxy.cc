// Reads the HTTP proxy from the environment's https_proxy and no_proxy, and decides which addresses
// may go through it. A daemon that cannot dial another one directly may get through that way.
//
// gRPC can read these variables itself. But its releases differ, it ignores the upper-case names,
// and it fails on a password with "@".
#include "daemon/control/channel/proxy.h"

#include <arpa/inet.h>

#include <array>
#include <bitset>

#include "absl/strings/ascii.h"
#include "absl/strings/match.h"
#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/str_split.h"
#include "absl/strings/strip.h"
#include "daemon/control/base/address.h"

namespace weightmesh {
namespace {

// Replaces each "%XX" of a URL with its byte.
std::string PercentDecoded(absl::string_view text) {
  std::string decoded;
  while (!text.empty()) {
    const bool is_code = text.size() >= 3 && text[0] == '%' && absl::ascii_isxdigit(text[1]) &&
                         absl::ascii_isxdigit(text[2]);
    int code = 0;
    const bool is_parsed = is_code && absl::SimpleHexAtoi(text.substr(1, 2), &code);
    decoded += is_parsed ? static_cast<char>(code) : text[0];
    text.remove_prefix(is_code ? 3 : 1);
  }
  return decoded;
}

// An IP address as a string of 32 or 128 binary digits, so that a network is a prefix of its
// addresses. Empty for a host name.
std::string BinaryDigits(absl::string_view host) {
  const bool is_v6 = absl::StrContains(host, ':');
  std::array<unsigned char, 16> bytes{};
  if (inet_pton(is_v6 ? AF_INET6 : AF_INET, std::string(host).c_str(), bytes.data()) != 1) {
    return "";
  }
  std::string digits;
  for (const unsigned char byte : bytes) digits += std::bitset<8>(byte).to_string();
  return digits.substr(0, is_v6 ? 128 : 32);
}

// Whether one entry of no_proxy covers `target`. An entry is "*", a domain, an IP address or a CIDR
// network, and may end with a port.
bool IsExcepted(const HostPort& target, absl::string_view entry) {
  if (entry == "*") return true;
  // A bare IPv6 address may end in what looks like a port, so it is left whole.
  if (BinaryDigits(entry).empty()) absl::ConsumeSuffix(&entry, absl::StrCat(":", target.port));
  entry = absl::StripSuffix(absl::StripPrefix(entry, "["), "]");
  const std::string digits = BinaryDigits(target.host);
  if (digits.empty()) {  // a host name matches a domain and all its subdomains
    entry = absl::StripPrefix(absl::StripPrefix(entry, "*"), ".");
    return absl::EndsWithIgnoreCase(absl::StrCat(".", target.host), absl::StrCat(".", entry));
  }
  const size_t slash = entry.find('/');
  const std::string network = BinaryDigits(entry.substr(0, slash));
  size_t length = network.size();
  if (slash != absl::string_view::npos && !absl::SimpleAtoi(entry.substr(slash + 1), &length)) {
    return false;
  }
  return network.size() == digits.size() && absl::StartsWith(digits, network.substr(0, length));
}

}  // namespace

bool Proxy::Serves(absl::string_view target) const {
  if (address.empty()) return false;
  const absl::StatusOr<HostPort> parsed = ParseHostPort(target);
  // The zone of an IPv6 address means nothing on another machine, and may be any text.
  if (!parsed.ok() || IsLoopbackHost(parsed->host) || absl::StrContains(target, '%')) return false;
  bool is_excepted = false;
  for (const absl::string_view entry :
       absl::StrSplit(exceptions, absl::ByAnyChar(", "), absl::SkipEmpty())) {
    is_excepted |= IsExcepted(*parsed, entry);
  }
  return !is_excepted;
}

// The value has the form [http://][USER[:PASSWORD]@]HOST[:PORT][/...].
absl::StatusOr<Proxy> FindProxy(const std::function<std::string(const char*)>& variable) {
  const auto either = [&variable](const char* lower, const char* upper) {
    return variable(variable(lower).empty() ? upper : lower);
  };
  const std::string value = either("https_proxy", "HTTPS_PROXY");
  absl::string_view url = absl::StripAsciiWhitespace(value);
  Proxy proxy;
  if (url.empty()) return proxy;
  constexpr absl::string_view kScheme = "http://";
  if (absl::StartsWithIgnoreCase(url, kScheme)) url.remove_prefix(kScheme.size());
  const bool is_http = !absl::StrContains(url, "://");
  // The last "@" ends the credentials, because a password may contain one.
  if (const size_t at = url.rfind('@'); at != absl::string_view::npos) {
    proxy.credentials = PercentDecoded(url.substr(0, at));
    if (!absl::StrContains(proxy.credentials, ':')) proxy.credentials += ':';
    url.remove_prefix(at + 1);
  }
  url = url.substr(0, url.find('/'));
  proxy.address = absl::StrCat(url, ParseHostPort(url).ok() ? "" : ":80");
  proxy.exceptions = absl::AsciiStrToLower(either("no_proxy", "NO_PROXY"));
  if (is_http && ParseHostPort(proxy.address).ok()) return proxy;
  return absl::InvalidArgumentError(
      "https_proxy is not used: it must have the form http://[USER:PASSWORD@]HOST:PORT");
}

}  // namespace weightmesh
