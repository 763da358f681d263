// Validation, digests and derived times of a run's configuration.
#include "daemon/core/messages/run_config.h"

#include <algorithm>

#include "absl/strings/str_cat.h"
#include "daemon/core/base/clean_text.h"
#include "daemon/core/base/hash.h"

namespace weightmesh {

absl::Status ValidateRunConfig(const RunConfig& config) {
  if (!(config.alpha > 0.0 && config.alpha <= 1.0)) {
    return absl::InvalidArgumentError(
        absl::StrCat("RunConfig.alpha is ", config.alpha, "; it must be above 0 and at most 1"));
  }
  if (config.round_deadline < kRoundDeadlineMin || config.round_deadline > kRoundDeadlineMax) {
    return absl::InvalidArgumentError(absl::StrCat("RunConfig.round_deadline_ms is ",
                                                   absl::ToInt64Milliseconds(config.round_deadline),
                                                   "; it must be between 10 and 3600000"));
  }
  if (config.replicas_min < 1 || config.replicas_min > kReplicasPerRunMax) {
    return absl::InvalidArgumentError(
        absl::StrCat("RunConfig.replicas_min is ", config.replicas_min,
                     "; it must be between 1 and ", kReplicasPerRunMax));
  }
  if (config.peers < 1 || config.peers > kPeersMax) {
    return absl::InvalidArgumentError(absl::StrCat("RunConfig.peers is ", config.peers,
                                                   "; it must be between 1 and ", kPeersMax));
  }
  const bool limited = config.replicas_max != 0;
  if (limited &&
      (config.replicas_max < config.replicas_min || config.replicas_max > kReplicasPerRunMax)) {
    return absl::InvalidArgumentError(absl::StrCat(
        "RunConfig.replicas_max is ", config.replicas_max, "; it must be between replicas_min, ",
        config.replicas_min, ", and ", kReplicasPerRunMax, ", or 0 for any number"));
  }
  if (config.mode != Mode::kAsync && config.staleness_rounds_max != 0) {
    return absl::InvalidArgumentError(
        absl::StrCat("RunConfig.staleness_rounds_max is ", config.staleness_rounds_max,
                     " and RunConfig.mode is ", ModeName(config.mode),
                     "; it belongs to mode async: leave it 0, or choose that mode"));
  }
  if (config.mode == Mode::kAsync &&
      (config.staleness_rounds_max < 1 || config.staleness_rounds_max > kStalenessRoundsMax)) {
    return absl::InvalidArgumentError(
        absl::StrCat("RunConfig.staleness_rounds_max is ", config.staleness_rounds_max,
                     "; in mode async it must be between 1 and ", kStalenessRoundsMax));
  }
  if (config.fragments > kFragmentsMax ||
      (config.fragments != 0 && config.mode != Mode::kLockstep)) {
    return absl::InvalidArgumentError(absl::StrCat(
        "RunConfig.fragments is ", config.fragments, " in mode ", ModeName(config.mode),
        "; it must be at most ", kFragmentsMax, ", and needs lockstep"));
  }
  if (!config.counts_steps && (!config.settings.empty() || config.is_transfer)) {
    return absl::InvalidArgumentError("RunConfig.settings and is_transfer need counts_steps");
  }
  if (config.settings.size() > kSettingsBytesMax || !IsCleanText(config.settings)) {
    return absl::InvalidArgumentError(absl::StrCat("RunConfig.settings must be at most ",
                                                   kSettingsBytesMax, " bytes of printable UTF-8"));
  }
  return CheckDerivedTimes(DeriveTimes(config, absl::ZeroDuration()));
}

Round OldestRound(const RunConfig& config, Round round) {
  const uint64_t newest = Value(round);
  return Round{newest -
               std::min<uint64_t>(config.staleness_rounds_max, std::max<uint64_t>(newest, 1) - 1)};
}

absl::Status CheckDerivedTimes(const DerivedTimes& times) {
  const auto check = [&](const char* name, absl::Duration time) {
    if (time > absl::ZeroDuration() && time <= times.round_deadline) return absl::OkStatus();
    return absl::InvalidArgumentError(
        absl::StrCat(name, " is ", absl::FormatDuration(time),
                     "; it must be above 0 and at most round_deadline, ",
                     absl::FormatDuration(times.round_deadline)));
  };
  absl::Status status = check("probe_timeout", times.probe_timeout);
  status.Update(check("overlap_grace", times.overlap_grace));
  status.Update(check("publish_wait", times.publish_wait));
  return status;
}

Digest FoundingDigest(const FoundingRecord& record) {
  const RunConfig& config = record.config;
  return Hash128(ToBytes(config.seed, config.schedule, config.mode, config.wire, config.alpha,
                         absl::ToInt64Milliseconds(config.round_deadline), config.replicas_min,
                         config.staleness_rounds_max, config.replicas_max, config.peers,
                         config.counts_steps, config.settings, config.is_transfer, config.fragments,
                         config.engine, record.schema_digest, record.weights_digest,
                         record.start_round, record.parameters, record.segments));
}

namespace {

constexpr char kOtherLanguage[] =
    " (Python always counts steps, and C++ only if its options say so)";

// weightmesh_options.allow_different_init, which led to this digest.
int AllowDifferentInit(const Digest& weights_digest) {
  if (weights_digest == kWeightsCopied) return 3;
  return weights_digest.IsZero() ? 1 : 0;
}

}  // namespace

std::string DescribeDifference(const FoundingRecord& here, const FoundingRecord& in_the_run) {
  const auto differ = [](const char* field, const auto& mine, const auto& theirs) {
    return absl::StrCat(field, " is ", mine, " here and ", theirs, " in the run");
  };
  const RunConfig& a = here.config;
  const RunConfig& b = in_the_run.config;
  if (a.counts_steps != b.counts_steps) {
    return differ("RunConfig.counts_steps", a.counts_steps, b.counts_steps) + kOtherLanguage;
  }
  if (a.settings != b.settings) {
    return absl::StrCat("the trainer's settings are '", a.settings, "' here and '", b.settings,
                        "' in the run");
  }
  if (a.is_transfer != b.is_transfer) {
    return differ("RunConfig.is_transfer", a.is_transfer, b.is_transfer);
  }
  if (a.seed != b.seed) return differ("RunConfig.seed", a.seed, b.seed);
  if (a.schedule != b.schedule) {
    return differ("RunConfig.schedule", ScheduleName(a.schedule), ScheduleName(b.schedule));
  }
  if (a.mode != b.mode) return differ("RunConfig.mode", ModeName(a.mode), ModeName(b.mode));
  if (a.wire != b.wire) return differ("RunConfig.wire", WireName(a.wire), WireName(b.wire));
  if (a.engine != b.engine) {
    return differ("RunConfig.engine", std::to_underlying(a.engine), std::to_underlying(b.engine));
  }
  if (a.fragments != b.fragments) return differ("RunConfig.fragments", a.fragments, b.fragments);
  if (a.peers != b.peers) return differ("RunConfig.peers", a.peers, b.peers);
  if (a.alpha != b.alpha) return differ("RunConfig.alpha", a.alpha, b.alpha);
  if (a.round_deadline != b.round_deadline) {
    return differ("RunConfig.round_deadline", absl::FormatDuration(a.round_deadline),
                  absl::FormatDuration(b.round_deadline));
  }
  if (a.replicas_min != b.replicas_min) {
    return differ("RunConfig.replicas_min", a.replicas_min, b.replicas_min);
  }
  if (a.replicas_max != b.replicas_max) {
    return differ("RunConfig.replicas_max", a.replicas_max, b.replicas_max);
  }
  if (a.staleness_rounds_max != b.staleness_rounds_max) {
    return differ("RunConfig.staleness_rounds_max", a.staleness_rounds_max, b.staleness_rounds_max);
  }
  if (here.parameters != in_the_run.parameters) {
    return differ("the number of parameters", here.parameters, in_the_run.parameters);
  }
  if (here.segments != in_the_run.segments) {
    const bool one_is_default = here.segments == 18 || in_the_run.segments == 18;
    return differ("the number of segments", here.segments, in_the_run.segments) +
           (one_is_default ? kOtherLanguage : "");
  }
  if (here.schema_digest != in_the_run.schema_digest) {
    return differ("the schema (tensor names, shapes, kinds, ties, order, segment bounds)",
                  here.schema_digest.ToString(), in_the_run.schema_digest.ToString());
  }
  if (here.start_round != in_the_run.start_round) {
    return differ("start_round", Value(here.start_round), Value(in_the_run.start_round));
  }
  if (here.weights_digest != in_the_run.weights_digest) {
    const int allowed_here = AllowDifferentInit(here.weights_digest);
    const int allowed_in_the_run = AllowDifferentInit(in_the_run.weights_digest);
    if (allowed_here != allowed_in_the_run) {
      const bool both_take_first = std::min(allowed_here, allowed_in_the_run) >= 2;
      return differ("allow_different_init", allowed_here, allowed_in_the_run) +
             (both_take_first ? kOtherLanguage : "");
    }
    return "the initial weights differ from the run's (start all replicas from one seed or "
           "checkpoint, or set allow_different_init)";
  }
  return "";
}

const char* ScheduleName(ScheduleKind schedule) {
  switch (schedule) {
    case ScheduleKind::kHashCycle:
      return "hash_cycle";
    case ScheduleKind::kDerangement:
      return "derangement";
    case ScheduleKind::kExponential:
      return "exponential";
  }
  return "unknown";
}

const char* ModeName(Mode mode) {
  switch (mode) {
    case Mode::kLockstep:
      return "lockstep";
    case Mode::kOverlap:
      return "overlap";
    case Mode::kAsync:
      return "async";
  }
  return "unknown";
}

const char* WireName(WireFormat wire) {
  switch (wire) {
    case WireFormat::kFp32:
      return "fp32";
    case WireFormat::kBf16:
      return "bf16";
    case WireFormat::kInt8:
      return "int8";
    case WireFormat::kMod8:
      return "mod8";
    case WireFormat::kMod4:
      return "mod4";
  }
  return "unknown";
}

DerivedTimes DeriveTimes(const RunConfig& config, absl::Duration median_round) {
  DerivedTimes times;
  times.round_deadline = config.round_deadline;
  times.probe_timeout =
      std::min(config.round_deadline,
               std::clamp(config.round_deadline / 5, absl::Milliseconds(100), absl::Seconds(1)));
  times.overlap_grace = config.round_deadline / 10;
  if (median_round > absl::ZeroDuration()) {
    times.overlap_grace = std::min(times.overlap_grace, median_round / 10);
  }
  times.publish_wait = config.mode == Mode::kLockstep ? times.round_deadline : times.overlap_grace;
  times.claim_time = times.round_deadline - times.round_deadline / 10;
  return times;
}

}  // namespace weightmesh
