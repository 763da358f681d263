// `weightmeshctl contact`: one handshake with a daemon, whose outcome the launcher explains.
#include "daemon/ctl/contact.h"

#include <google/protobuf/struct.pb.h>

#include <cerrno>
#include <cstdlib>
#include <cstring>

#include "absl/strings/escaping.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/base/json.h"
#include "daemon/control/channel/proxy.h"
#include "daemon/control/tls/handshake.h"

namespace weightmesh::ctl {
namespace {

constexpr uint16_t kUsualPort = 7473;
constexpr size_t kProxyHeadBytesMax = 16384;

std::string ExplainSilence(int error) {
  if (error == ENOENT) return "the name is not found; give the address instead";
  if (error == ECONNREFUSED)
    return "the machine refuses the connection, so probably nothing listens on that port";
  if (error == ENETUNREACH || error == EAFNOSUPPORT || error == EADDRNOTAVAIL)
    return "this machine has no route to that address, or no address of its kind (IPv4, IPv6)";
  if (error == EAGAIN || error == EINPROGRESS || error == EHOSTUNREACH)
    return "the machine is off or busy, or NAT or a firewall is in the way";
  return absl::StrCat("the handshake has failed (", std::strerror(error), ")");
}

std::string Explain(const HostPort& member, const HandshakeResult& result) {
  const std::string place = FormatHostPort(member);
  if (result.error != 0) return place + " does not answer: " + ExplainSilence(result.error);
  if (result.fault == HandshakeFault::kNone) return "";
  if (result.fault == HandshakeFault::kSpeaksPlaintext) {
    return "the server at " + place +
           " does not use TLS, so `weightmesh run` has not started it: check the port";
  }
  return "the token is refused: " + place +
         " belongs to a job with another token. Check the token, and the address and port that the "
         "job's first machine has printed" +
         (member.port == kUsualPort ? ": it uses a different port if another job occupies this one"
                                    : "");
}

// Asks the proxy for a tunnel. Returns its refusal with the fix, or "". That never has the
// password.
std::string OpenTunnel(const Proxy& proxy, const std::string& target, int socket) {
  std::string request = "CONNECT " + target + " HTTP/1.1\r\nHost: " + target + "\r\n";
  if (!proxy.credentials.empty())
    request += "Proxy-Authorization: Basic " + absl::Base64Escape(proxy.credentials) + "\r\n";
  request += "\r\n";
  send(socket, request.data(), request.size(), MSG_NOSIGNAL);
  // Single bytes are read, so that none of the tunnel's data is taken with the headers.
  std::string head;
  for (char byte; !head.ends_with("\n\r\n") && !head.ends_with("\n\n") &&
                  head.size() < kProxyHeadBytesMax && recv(socket, &byte, 1, 0) == 1;) {
    head += byte;
  }
  if (!head.starts_with("HTTP/") || !head.contains(' ')) return "gives no answer for it in HTTP";
  const int status = std::atoi(&head[head.find(' ')]);
  if (status / 100 == 2) return "";
  const char* fix = "does not reach it either";
  if (status == 401) fix = "refuses the user or the password: correct them in https_proxy";
  if (status == 407)
    fix = "wants a valid user and password: set https_proxy=http://USER:PASSWORD@HOST:PORT";
  if (status == 403) {
    fix =
        "forbids it. Many allow only port 443: start a machine of the job with --port 443, which "
        "needs root or `sysctl net.ipv4.ip_unprivileged_port_start=443`. Or let a router or "
        "container map port 443 to its port 7473, and start it with --address HOST:443";
  }
  return absl::StrCat("(status ", status, ") ", fix);
}

}  // namespace

std::string Contact(const HostPort& member, const TlsMaterial& own, absl::Duration timeout) {
  HandshakeResult result = TryHandshake(member, &own, timeout);
  std::string problem = Explain(member, result);
  bool is_final = result.fault != HandshakeFault::kNone;
  const absl::StatusOr<Proxy> proxy = FindProxy(
      [](const char* name) { return std::getenv(name) != nullptr ? std::getenv(name) : ""; });
  if (!problem.empty() && !proxy.ok() && !IsLoopbackHost(member.host))
    absl::StrAppend(&problem, "; and ", proxy.status().message());
  if (!problem.empty() && proxy.ok() && proxy->Serves(FormatHostPort(member))) {
    std::optional<std::string> refusal;
    const HandshakeResult proxied =
        TryHandshake(*ParseHostPort(proxy->address), &own, timeout, [&](int socket) {
          refusal = OpenTunnel(*proxy, FormatHostPort(member), socket);
          return refusal->empty();
        });
    if (refusal != "") {
      problem += "; and the proxy " + proxy->address + " " +
                 refusal.value_or(absl::StrCat("is out of reach (", std::strerror(proxied.error),
                                               "): check https_proxy"));
    } else if (Explain(member, proxied).empty()) {
      problem.clear();
      is_final = false;
      result = {.text = "", .name = proxied.name};  // no own host: the proxy may be on loopback
    } else if (!is_final) {
      problem += "; and through the proxy, which must not inspect TLS, " + Explain(member, proxied);
      // If the port is merely closed, the member may still start, whatever the proxy has met.
      is_final = proxied.fault != HandshakeFault::kNone && result.error != ECONNREFUSED;
    }
  }
  google::protobuf::Struct json;
  auto& fields = *json.mutable_fields();
  fields["problem"].set_string_value(problem);
  fields["is_final"].set_bool_value(is_final);
  fields["is_closed"].set_bool_value(result.error == ECONNREFUSED);
  fields["own_host"].set_string_value(result.own_host);
  fields["name"].set_string_value(result.name);
  return ToJson(json, /*one_line=*/true).value_or("");
}

}  // namespace weightmesh::ctl
