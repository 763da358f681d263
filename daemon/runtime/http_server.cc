// Joins web/ with the configuration.
#include "daemon/runtime/http_server.h"

#include <spdlog/spdlog.h>

#include "absl/strings/str_cat.h"
#include "daemon/runtime/config/config.h"
#include "daemon/web/page_files.h"
#include "daemon/web/site.h"

namespace weightmesh {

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

void ServeSite(MeshSource* source, CurveRecorder* curves, const std::string& version,
               HttpPort* port) {
  port->Serve([site = Site(source, curves, version, PageFiles())](const httplib::Request& request,
                                                                  httplib::Response* answer) {
    site.Answer(request, answer);
  });
}

}  // namespace weightmesh
