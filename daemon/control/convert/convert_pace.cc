// Converts a replica's Pace, its speed and where its time goes, to and from protobuf, for the
// status messages between daemons. Fields are copied one to one, except that *shares* of the time
// are fractions in the struct, and whole percentages on the wire.
//
// The values are only shown to operators. So one from a peer that is out of range or NaN is
// clamped, and not refused.
#include <cmath>

#include "daemon/control/convert/convert_peer.h"

namespace weightmesh {

v1::Pace ToProto(const Pace& pace) {
  v1::Pace proto;
  proto.set_steps(pace.steps);
  proto.set_bytes_sent(pace.bytes_sent);
  proto.set_run_step(pace.run_step);
  proto.set_has_failed(pace.has_failed);
  proto.set_idle_seconds(pace.idle_seconds);
  proto.set_steps_per_second(pace.steps_per_second);
  proto.set_wait_percent(std::lround(100 * pace.wait_share));
  proto.set_encoding_percent(std::lround(100 * pace.encoding_share));
  proto.set_collective_percent(std::lround(100 * pace.collective_share));
  proto.set_owner_percent(std::lround(100 * pace.owner_share));
  proto.set_local_steps(pace.local_steps);
  proto.set_encoding_steps(pace.encoding_steps);
  proto.set_cap_steps(pace.cap_steps);
  if (pace.loss.has_value()) proto.set_loss(*pace.loss);
  proto.set_send_rate(pace.send_rate);
  proto.set_receive_rate(pace.receive_rate);
  proto.set_best_link_rate(pace.best_link_rate);
  proto.set_slow_node(pace.slow_node);
  proto.set_sources(pace.sources);
  proto.set_view(pace.view);
  proto.set_is_starved(pace.is_starved);
  proto.set_activity(static_cast<v1::Pace::Activity>(pace.activity));
  proto.set_activity_seconds(pace.activity_seconds);
  if (pace.ranks.count != 0) {
    v1::Pace::Ranks& ranks = *proto.mutable_ranks();
    ranks.set_first(pace.ranks.first);
    ranks.set_count(pace.ranks.count);
    ranks.set_step_seconds(pace.ranks.step_seconds);
    ranks.set_have_timed_out(pace.ranks.have_timed_out);
    ranks.set_stored_step(pace.ranks.stored_step);
    ranks.set_samples_read(pace.ranks.samples.read);
    ranks.set_samples_repeated(pace.ranks.samples.repeated);
    ranks.set_samples_unread(pace.ranks.samples.unread);
  }
  if (pace.link_load.has_value()) {
    v1::Pace::LinkLoad& load = *proto.mutable_link_load();
    load.set_busy_percent(std::lround(100 * pace.link_load->busy_share));
    load.set_awaited_percent(std::lround(100 * pace.link_load->awaited_share));
    load.set_best_rate(pace.link_load->best_rate);
    load.set_slow_node(pace.link_load->slow_node);
  }
  return proto;
}

Pace FromProto(const v1::Pace& proto) {
  const auto share = [](uint32_t percent) { return UpTo(1, percent / 100.0); };
  const auto number = [](float given) { return UpTo(kPaceNumberMax, given); };
  const LinkLoad load = {.busy_share = share(proto.link_load().busy_percent()),
                         .awaited_share = share(proto.link_load().awaited_percent()),
                         .best_rate = number(proto.link_load().best_rate()),
                         .slow_node = proto.link_load().slow_node()};
  return {.steps = proto.steps(),
          .bytes_sent = proto.bytes_sent(),
          .run_step = proto.run_step(),
          .has_failed = proto.has_failed(),
          .idle_seconds = proto.idle_seconds(),
          .steps_per_second = number(proto.steps_per_second()),
          .wait_share = share(proto.wait_percent()),
          .encoding_share = share(proto.encoding_percent()),
          .collective_share = share(proto.collective_percent()),
          .owner_share = share(proto.owner_percent()),
          .local_steps = number(proto.local_steps()),
          .encoding_steps = number(proto.encoding_steps()),
          .cap_steps = number(proto.cap_steps()),
          .loss = proto.has_loss() ? std::optional(proto.loss()) : std::nullopt,
          .send_rate = number(proto.send_rate()),
          .receive_rate = number(proto.receive_rate()),
          .best_link_rate = number(proto.best_link_rate()),
          .slow_node = proto.slow_node(),
          .sources = proto.sources().substr(0, kPaceSourcesMax),
          .view = proto.view(),
          .is_starved = proto.is_starved(),
          .activity = v1::Pace::Activity_IsValid(proto.activity())
                          ? static_cast<TrainerActivity>(proto.activity())
                          : TrainerActivity::kUnknown,
          .activity_seconds = proto.activity_seconds(),
          .ranks = {.first = proto.ranks().first(),
                    .count = proto.ranks().count(),
                    .step_seconds = number(proto.ranks().step_seconds()),
                    .have_timed_out = proto.ranks().have_timed_out(),
                    .stored_step = proto.ranks().stored_step(),
                    .samples = {proto.ranks().samples_read(), proto.ranks().samples_repeated(),
                                proto.ranks().samples_unread()}},
          .link_load = proto.has_link_load() ? std::optional(load) : std::nullopt};
}

}  // namespace weightmesh
