// Finds the answer to each path, and guards the site against other sites.
#include "daemon/web/site.h"

#include <httplib.h>

#include <utility>
#include <vector>

#include "absl/status/status.h"
#include "absl/strings/match.h"
#include "absl/strings/str_cat.h"
#include "absl/strings/strip.h"
#include "daemon/control/base/address.h"
#include "daemon/web/metrics.h"
#include "daemon/web/question.h"

namespace weightmesh {
namespace {

constexpr char kPlainText[] = "text/plain; charset=utf-8";

// The page may load its own files and ask its own daemon, and nothing else. No other site may show
// it in a frame.
constexpr char kContentSecurityPolicy[] =
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

int HttpStatus(const absl::Status& status) {
  switch (status.code()) {
    case absl::StatusCode::kNotFound:
      return 404;
    case absl::StatusCode::kInvalidArgument:
    case absl::StatusCode::kOutOfRange:
      return 400;
    case absl::StatusCode::kPermissionDenied:
      return 403;
    case absl::StatusCode::kUnimplemented:
      return 405;
    case absl::StatusCode::kFailedPrecondition:
      return 409;
    case absl::StatusCode::kDeadlineExceeded:
      return 504;
    case absl::StatusCode::kUnavailable:
    case absl::StatusCode::kResourceExhausted:
      return 503;
    default:
      return 500;
  }
}

// Against DNS rebinding: a foreign site can give its own name the address 127.0.0.1. The browser
// then takes this daemon for that site, and lets its scripts read everything. But it still sends
// the foreign name.
absl::Status CheckHost(const httplib::Request& request) {
  if (!IsLoopbackHost(request.local_addr)) return absl::OkStatus();
  const std::string host = request.get_header_value("Host");
  const absl::StatusOr<HostPort> parsed = ParseHostPort(
      absl::StrContains(host, ':') && !absl::EndsWith(host, "]") ? host : host + ":80");
  if (host.empty() || (parsed.ok() && IsLoopbackHost(parsed->host))) return absl::OkStatus();
  return absl::PermissionDeniedError(
      absl::StrCat("\"", host,
                   "\" is not a name of this machine's loopback; use http://127.0.0.1 "
                   "or http://localhost, with the port"));
}

absl::Status CheckRequest(const httplib::Request& request) {
  if (request.method != "GET" && request.method != "HEAD") {
    return absl::UnimplementedError("only GET and HEAD: this server changes nothing");
  }
  return CheckHost(request);
}

}  // namespace

void Site::Answer(const httplib::Request& request, httplib::Response* answer) const {
  answer->set_header("Content-Security-Policy", kContentSecurityPolicy);
  answer->set_header("X-Content-Type-Options", "nosniff");
  answer->set_header("Referrer-Policy", "no-referrer");
  answer->set_header("Cache-Control", "no-store");
  const absl::Status allowed = CheckRequest(request);
  const absl::StatusOr<Content> content =
      allowed.ok() ? Find(request) : absl::StatusOr<Content>(allowed);
  if (content.ok()) {
    answer->status = 200;
    answer->set_content(content->text, content->type);
  } else {
    answer->status = HttpStatus(content.status());
    answer->set_content(absl::StrCat(content.status().message(), "\n"), kPlainText);
  }
}

absl::StatusOr<Site::Content> Site::Find(const httplib::Request& request) const {
  const std::string& path = request.path;
  if (path == "/livez") return Live();
  if (path == "/readyz") return Ready();
  const absl::Status may_read =
      check_reader_({request.remote_addr, static_cast<uint16_t>(request.remote_port)},
                    {request.local_addr, static_cast<uint16_t>(request.local_port)});
  if (!may_read.ok()) return may_read;
  if (path == "/metrics") return ShowMetrics();
  absl::string_view name = path;
  if (absl::ConsumePrefix(&name, "/api/")) {
    absl::StatusOr<std::string> json =
        name == "curves" ? curves_->Json() : AnswerApi(name, request.params, source_);
    if (!json.ok()) return json.status();
    return Content{"application/json", *std::move(json)};
  }
  name = path == "/" ? "index.html" : absl::StripPrefix(path, "/");
  for (const PageFile& file : page_) {
    if (file.name == name)
      return Content{std::string(file.content_type), std::string(file.content)};
  }
  return absl::NotFoundError(
      "nothing is here; there are /, /metrics, /livez, /readyz, and /api/topology, stats, links, "
      "runs, status, config, events, schedule and curves");
}

// Any answer shows that the loop turns, except for that to a full queue.
absl::StatusOr<Site::Content> Site::Live() const {
  const absl::StatusOr<std::string> answer =
      Question<std::string>([this](auto done) { source_->WhyNotReady(std::move(done)); }).Await();
  if (absl::IsDeadlineExceeded(answer.status()) || absl::IsResourceExhausted(answer.status())) {
    return absl::UnavailableError(answer.status().message());
  }
  return Content{kPlainText, "live\n"};
}

absl::StatusOr<Site::Content> Site::Ready() const {
  const absl::StatusOr<std::string> answer =
      Question<std::string>([this](auto done) { source_->WhyNotReady(std::move(done)); }).Await();
  if (!answer.ok()) return absl::UnavailableError(answer.status().message());
  if (!answer->empty()) return absl::UnavailableError(*answer);
  return Content{kPlainText, "ready\n"};
}

absl::StatusOr<Site::Content> Site::ShowMetrics() const {
  constexpr char kType[] = "text/plain; version=0.0.4; charset=utf-8";
  Question<std::string> why_not_ready([this](auto done) { source_->WhyNotReady(std::move(done)); });
  Question<TopologySnapshot> topology(
      [this](auto done) { source_->Topology("", std::move(done)); });
  Question<StatsReport> stats(
      [this](auto done) { source_->Stats("", /*with_segments=*/false, std::move(done)); });
  Question<std::vector<RunSnapshot>> runs([this](auto done) { source_->Runs(std::move(done)); });
  Question<std::vector<RunProgress>> progress(
      [this](auto done) { source_->Progress("", /*is_watched=*/false, std::move(done)); });
  Question<LinksReport> links([this](auto done) { source_->Links(std::move(done)); });

  const absl::StatusOr<std::string> reason = why_not_ready.Await();
  if (absl::IsUnavailable(reason.status())) {
    return Content{kType, Metrics(version_, false, nullptr, MeasureProcess())};
  }
  absl::StatusOr<TopologySnapshot> topology_now = topology.Await();
  absl::StatusOr<StatsReport> stats_now = stats.Await();
  absl::StatusOr<std::vector<RunSnapshot>> runs_now = runs.Await();
  absl::StatusOr<LinksReport> links_now = links.Await();
  absl::StatusOr<std::vector<RunProgress>> progress_now = progress.Await();
  for (const absl::Status& status :
       {reason.status(), topology_now.status(), stats_now.status(), runs_now.status(),
        links_now.status(), progress_now.status()}) {
    if (!status.ok()) return status;
  }
  const MeshReports reports{*std::move(topology_now), *std::move(stats_now), *std::move(runs_now),
                            *std::move(links_now), *std::move(progress_now)};
  return Content{kType, Metrics(version_, reason->empty(), &reports, MeasureProcess())};
}

}  // namespace weightmesh
