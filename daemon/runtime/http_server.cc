// Joins web/ with the configuration.
#include "daemon/runtime/http_server.h"

#include <spdlog/spdlog.h>

#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/control/base/socket_owners.h"
#include "daemon/runtime/config/config.h"
#include "daemon/runtime/local_users.h"
#include "daemon/web/page_files.h"
#include "daemon/web/site.h"

namespace weightmesh {
namespace {

// `reader` is the user who has sent a request, or the reason why that is unknown.
absl::Status CheckReader(const LocalUsers& users, const absl::StatusOr<uid_t>& reader) {
  if (!reader.ok()) {
    const absl::string_view cause = absl::IsNotFound(reader.status())
                                        ? "this request does not come from the daemon's machine"
                                        : reader.status().message();
    return absl::PermissionDeniedError(
        absl::StrCat(cause,
                     ", so it gets only /livez and /readyz. Use `ssh -L` or `kubectl "
                     "port-forward`, or start the daemon with --insecure-http to let everybody "
                     "read"));
  }
  if (users.Include(*reader)) return absl::OkStatus();
  return absl::PermissionDeniedError(
      absl::StrCat("user ", *reader, " may not read this page, which is for ", users.Describe(),
                   ". To admit another group, such as that of Prometheus, start the daemon with "
                   "--http-group GROUP"));
}

}  // namespace

absl::StatusOr<std::unique_ptr<HttpPort>> ListenForHttp(const v1::DaemonConfig& config) {
  if (config.has_http_address()) {
    if (config.http_address().empty()) return nullptr;
    absl::StatusOr<std::unique_ptr<HttpPort>> port = HttpPort::Listen(config.http_address());
    if (port.ok()) return port;
    return absl::Status(port.status().code(),
                        absl::StrCat("http_address: ", port.status().message()));
  }
  absl::StatusOr<std::unique_ptr<HttpPort>> port = HttpPort::Listen(kHttpAddressDefault);
  if (port.ok()) return port;
  spdlog::info("there is no HTTP server: {}; --http HOST:PORT chooses another address",
               std::string(port.status().message()));
  return nullptr;
}

absl::Status ServeSite(const v1::DaemonConfig& config, MeshSource* source, CurveRecorder* curves,
                       const std::string& version, HttpPort* port) {
  absl::StatusOr<LocalUsers> users = LocalUsers::OfPage(config);
  if (!users.ok()) return users.status();
  const bool is_open = config.insecure_http() || config.insecure_plaintext();
  const auto check_reader = [is_open, users = *std::move(users),
                             owners = std::make_shared<const SocketOwners>()](
                                const HostPort& reader, const HostPort& own) {
    return is_open ? absl::OkStatus() : CheckReader(users, owners->OfCaller(reader, own));
  };
  port->Serve([site = Site(source, curves, version, PageFiles(), check_reader)](
                  const httplib::Request& request, httplib::Response* answer) {
    site.Answer(request, answer);
  });
  return absl::OkStatus();
}

}  // namespace weightmesh
