// Records the *curves* of the daemon's web page, such as each local trainer's loss over the gossip
// rounds, and serves them as JSON. A sample of the statistics is taken when a trainer publishes its
// weights for a round, and for each request of the page.
//
// source_ answers asynchronously, from the daemon's event loop (the *core*). Samples are added
// within its callbacks, so they keep the order in which they were taken.
#include "daemon/web/curve_recorder.h"

#include <utility>
#include <vector>

#include "absl/strings/str_cat.h"
#include "absl/strings/str_format.h"
#include "absl/strings/str_join.h"
#include "daemon/control/mesh/convert_mesh.h"
#include "daemon/web/question.h"

namespace weightmesh {
namespace {

// A JSON string with its quotes.
std::string JsonText(const std::string& text) {
  std::string json = "\"";
  for (const char c : text) {
    if (c == '"' || c == '\\' || static_cast<unsigned char>(c) < ' ') {
      absl::StrAppendFormat(&json, "\\u%04x", static_cast<int>(c));
    } else {
      json += c;
    }
  }
  return json + "\"";
}

std::string JsonPoints(const Curve& curve) {
  return absl::StrJoin(curve.points(), ",", [](std::string* json, const Curve::Point& point) {
    absl::StrAppend(json, "[", point.round, ",", point.value, "]");
  });
}

std::string JsonCurves(const CurveLog& log) {
  std::vector<std::string> rows;
  for (const auto& [key, replica] : log.replicas()) {
    for (const auto& [name, curve] : replica.curves) {
      rows.push_back(absl::StrFormat(
          "\n"
          R"({"run_id":%s,"replica_id":"%s","name":%s,"points":[%s]})",
          JsonText(key.first), IdText(key.second), JsonText(name), JsonPoints(curve)));
    }
  }
  return absl::StrCat(R"({"curves":[)", absl::StrJoin(rows, ","), "]}\n");
}

}  // namespace

void CurveRecorder::OnPublished(absl::Time now) {
  if (now < next_sample_) return;
  next_sample_ = now + kSamplePauseMin;
  source_->Stats(/*run_id=*/"", /*with_segments=*/false,
                 [this](const absl::StatusOr<StatsReport>& stats) {
                   if (!stats.ok()) return;  // the core's queue is full: the curves lack one point
                   const MutexLock lock(&mutex_);
                   log_.Add(*stats);
                 });
}

// Forgets the replicas that are gone, so that a new trainer cannot inherit the curves of an earlier
// run of the same name.
void CurveRecorder::BeforeAttach(const std::vector<ReplicaStatsSnapshot>& all) {
  const MutexLock lock(&mutex_);
  log_.KeepOnly(all);
}

// Takes a fresh sample, and copies the log. A Question makes that asynchronous query, and lets this
// thread wait for it. The JSON is built here, and not on the event loop.
absl::StatusOr<std::string> CurveRecorder::Json() {
  Question<CurveLog> question([this](MeshSource::Done<CurveLog> done) {
    source_->Stats(/*run_id=*/"", /*with_segments=*/false,
                   [this, done = std::move(done)](const absl::StatusOr<StatsReport>& stats) {
                     if (!stats.ok()) return done(stats.status());
                     const MutexLock lock(&mutex_);
                     log_.Add(*stats);
                     done(log_);
                   });
  });
  const absl::StatusOr<CurveLog> log = question.Await();
  if (!log.ok()) return log.status();
  return JsonCurves(*log);
}

}  // namespace weightmesh
