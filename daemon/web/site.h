// Site: what each address of the HTTP server answers.
//
//   /livez     200 while the core's loop turns
//   /readyz    200, or 503 with the reason why trainers cannot attach
//   /metrics   for Prometheus
//   /api/...   JSON for programs (api.h, curve_recorder.h)
//   /          the page for people
//
// The first two say nothing about a job, and answer everybody. The others need a ReaderCheck.
#pragma once

#include <functional>
#include <string>
#include <utility>

#include "absl/strings/string_view.h"
#include "absl/types/span.h"
#include "daemon/control/base/address.h"
#include "daemon/control/mesh/mesh_source.h"
#include "daemon/web/api.h"
#include "daemon/web/curve_recorder.h"
#include "daemon/web/page_files.h"

namespace httplib {
struct Request;
struct Response;
}  // namespace httplib

namespace weightmesh {

// Has no state of its own; all data comes from the MeshSource and the recorder. Any thread, several
// at the same time. Methods wait for the core, but at most for some seconds.
class Site {
 public:
  // Whether the client at `reader`, which has connected to `own`, may see the mesh. The error is
  // its answer otherwise.
  using ReaderCheck = std::function<absl::Status(const HostPort& reader, const HostPort& own)>;

  // `source` and `curves` must outlive the site. `version`: weightmeshd --version.
  Site(MeshSource* source, CurveRecorder* curves, std::string version,
       absl::Span<const PageFile> page, ReaderCheck check_reader)
      : source_(source),
        curves_(curves),
        version_(std::move(version)),
        page_(page),
        check_reader_(std::move(check_reader)) {}

  // Fills in the answer, errors included.
  void Answer(const httplib::Request& request, httplib::Response* answer) const;

 private:
  struct Content {
    std::string type;
    std::string text;
  };

  absl::StatusOr<Content> Find(const httplib::Request& request) const;
  absl::StatusOr<Content> Live() const;
  absl::StatusOr<Content> Ready() const;
  absl::StatusOr<Content> ShowMetrics() const;

  MeshSource* const source_;
  CurveRecorder* const curves_;
  const std::string version_;
  const absl::Span<const PageFile> page_;
  const ReaderCheck check_reader_;
};

}  // namespace weightmesh
