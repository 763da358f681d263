// One question to the core for each command.
#include "daemon/web/api.h"

#include <cstdint>
#include <utility>
#include <vector>

#include "absl/status/status.h"
#include "absl/strings/numbers.h"
#include "absl/strings/str_cat.h"
#include "daemon/control/base/json.h"
#include "daemon/control/mesh/convert_mesh.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/web/question.h"

namespace weightmesh {
namespace {

// An error message repeats at most this much of what the caller has sent.
constexpr size_t kEchoBytesMax = 64;

std::string Text(const Parameters& parameters, const std::string& name) {
  const auto found = parameters.find(name);
  return found == parameters.end() ? "" : found->second;
}

// A number from 0; 0 if it is missing.
template <typename Number>
absl::StatusOr<Number> NumberOf(const Parameters& parameters, const std::string& name) {
  const std::string text = Text(parameters, name);
  Number number = 0;
  if (text.empty() || absl::SimpleAtoi(text, &number)) return number;
  return absl::InvalidArgumentError(absl::StrCat("the parameter ", name, " is \"",
                                                 CleanText(text, kEchoBytesMax),
                                                 "\"; give a whole number from 0"));
}

template <typename T>
absl::StatusOr<std::string> Json(const absl::StatusOr<T>& answer) {
  if (!answer.ok()) return answer.status();
  return ToJson(ToProto(*answer), /*one_line=*/false);
}

// Names the known runs where `run_id` is unknown.
absl::Status Explain(const absl::Status& status, const std::string& run_id, MeshSource* source) {
  if (!absl::IsNotFound(status)) return status;
  absl::StatusOr<std::vector<RunSnapshot>> known =
      Question<std::vector<RunSnapshot>>([&](auto done) { source->Runs(std::move(done)); }).Await();
  return known.ok() ? UnknownRun(run_id, *known) : status;
}

absl::StatusOr<std::string> Topology(const Parameters& parameters, MeshSource* source) {
  const std::string run_id = Text(parameters, "run");
  const absl::StatusOr<TopologySnapshot> answer = Question<TopologySnapshot>([&](auto done) {
                                                    source->Topology(run_id, std::move(done));
                                                  }).Await();
  if (!answer.ok()) return Explain(answer.status(), run_id, source);
  return ToJson(ToProtoWithTraffic(*answer), /*one_line=*/false);
}

absl::StatusOr<std::string> Progress(const Parameters& parameters, MeshSource* source) {
  const std::string run_id = Text(parameters, "run");
  const absl::StatusOr<uint32_t> with_curve = NumberOf<uint32_t>(parameters, "curve");
  if (!with_curve.ok()) return with_curve.status();
  const auto runs = Question<std::vector<RunProgress>>([&](auto done) {
                      source->Progress(run_id, /*is_watched=*/true, std::move(done));
                    }).Await();
  if (!runs.ok()) return Explain(runs.status(), run_id, source);
  return ToJson(ToProto(*runs, *with_curve > 0), /*one_line=*/false);
}

absl::StatusOr<std::string> Stats(const Parameters& parameters, MeshSource* source) {
  const std::string run_id = Text(parameters, "run");
  const absl::StatusOr<uint32_t> with_segments = NumberOf<uint32_t>(parameters, "segments");
  if (!with_segments.ok()) return with_segments.status();
  const absl::StatusOr<StatsReport> answer =
      Question<StatsReport>([&](auto done) {
        source->Stats(run_id, *with_segments > 0, std::move(done));
      }).Await();
  if (!answer.ok()) return Explain(answer.status(), run_id, source);
  return ToJson(ToProto(*answer, *with_segments > 0), /*one_line=*/false);
}

absl::StatusOr<std::string> Events(const Parameters& parameters, MeshSource* source) {
  const absl::StatusOr<uint64_t> after = NumberOf<uint64_t>(parameters, "after");
  if (!after.ok()) return after.status();
  return Json(
      Question<EventsReport>([&](auto done) { source->Events(*after, std::move(done)); }).Await());
}

absl::StatusOr<std::string> Schedule(const Parameters& parameters, MeshSource* source) {
  const std::string run_id = Text(parameters, "run");
  if (run_id.empty()) {
    return absl::InvalidArgumentError(
        "the parameter run is missing: /api/schedule?run=RUN_ID&round=N&segment=K; /api/runs lists "
        "the runs");
  }
  const absl::StatusOr<uint64_t> round = NumberOf<uint64_t>(parameters, "round");
  if (!round.ok()) return round.status();
  const absl::StatusOr<uint32_t> segment = NumberOf<uint32_t>(parameters, "segment");
  if (!segment.ok()) return segment.status();
  const absl::StatusOr<ScheduleSnapshot> answer =
      Question<ScheduleSnapshot>([&](auto done) {
        source->Schedule(run_id, Round{*round}, SegmentId{*segment}, std::move(done));
      }).Await();
  if (!answer.ok()) return Explain(answer.status(), run_id, source);
  return ToJson(ToProto(*answer, run_id, SegmentId{*segment}), /*one_line=*/false);
}

}  // namespace

absl::StatusOr<std::string> AnswerApi(absl::string_view command, const Parameters& parameters,
                                      MeshSource* source) {
  if (command == "topology") return Topology(parameters, source);
  if (command == "status") return Progress(parameters, source);
  if (command == "stats") return Stats(parameters, source);
  if (command == "events") return Events(parameters, source);
  if (command == "schedule") return Schedule(parameters, source);
  if (command == "links") {
    return Json(Question<LinksReport>([&](auto done) { source->Links(std::move(done)); }).Await());
  }
  if (command == "runs") {
    return Json(Question<std::vector<RunSnapshot>>([&](auto done) {
                  source->Runs(std::move(done));
                }).Await());
  }
  if (command == "config") {
    return Json(
        Question<ConfigReport>([&](auto done) { source->Config(std::move(done)); }).Await());
  }
  return absl::NotFoundError(absl::StrCat(
      "there is no /api/", CleanText(command, kEchoBytesMax),
      "; there are topology, stats, links, runs, status, config, events, schedule and curves"));
}

}  // namespace weightmesh
