// A Perfetto trace is a message with one repeated field, so its packets can be written one by one.
#include "daemon/ctl/traces/trace_file.h"

#include <algorithm>
#include <map>
#include <string>
#include <utility>

#include "absl/strings/str_cat.h"
#include "daemon/ctl/render/units.h"
#include "daemon/ctl/traces/trace_spans.h"
#include "proto/weightmesh/v1/perfetto.pb.h"

namespace weightmesh::ctl {
namespace {

using perfetto::TrackEvent;

class Writer {
 public:
  explicit Writer(std::ostream* out) : out_(out) {}

  TraceCounts Write(const std::vector<DaemonTrace>& daemons) {
    for (const DaemonTrace& daemon : daemons) {
      names_[daemon.node_id] = daemon.name;
      for (const auto& [attach, replica] : daemon.replicas) {
        names_[replica.replica_id()] = replica.name();
      }
    }
    for (const DaemonTrace& daemon : daemons) AddDaemon(daemon);
    return counts_;
  }

 private:
  using Track = uint64_t;                           // TrackDescriptor.uuid
  using ReplicaTracks = std::map<uint64_t, Track>;  // by attach
  struct Lane {
    Track track = 0;
    int64_t busy_until_ns = 0;
  };

  void AddDaemon(const DaemonTrace& daemon);
  ReplicaTracks AddReplicas(const DaemonTrace& daemon);
  void AddRound(Track track, const RoundSpan& round);
  void AddTransfer(Track replica, const char* kind, const std::string& name, uint64_t arrow,
                   const TransferSpan& span);

  Track AddTrack(perfetto::TrackDescriptor descriptor);
  Track AddTrack(Track parent, const std::string& name);
  // A track `name` below `parent` that has nothing from `begin_ns` on. It is taken until `end_ns`.
  Track FreeTrack(Track parent, const char* name, int64_t begin_ns, int64_t end_ns);
  void AddEvent(TrackEvent::Type type, Track track, int64_t at_ns, TrackEvent event = {});
  void AddSlice(Track track, int64_t begin_ns, int64_t end_ns, const char* name);
  void Write(perfetto::TracePacket packet);

  std::string NameOf(const std::string& id) const {
    const auto found = names_.find(id);
    return found == names_.end() ? ShortId(id) : found->second;
  }
  // The number of a pull in the whole mesh; `id`: as its daemon `node` calls it.
  uint64_t ArrowOf(const std::string& node, uint64_t id) {
    return arrows_.try_emplace({node, id}, arrows_.size() + 1).first->second;
  }

  std::ostream* const out_;
  TraceCounts counts_;
  int32_t processes_ = 0;
  Track tracks_ = 0;
  std::map<std::string, std::string> names_;  // of replicas and daemons, by id
  std::map<std::pair<Track, std::string>, std::vector<Lane>> lanes_;
  std::map<std::pair<std::string, uint64_t>, uint64_t> arrows_;
};

// A detail that Perfetto shows for the selected slice.
perfetto::DebugAnnotation* Annotate(const char* name, TrackEvent* event) {
  perfetto::DebugAnnotation* const added = event->add_debug_annotations();
  added->set_name(name);
  return added;
}

void Writer::AddDaemon(const DaemonTrace& daemon) {
  ReplicaTracks replicas = AddReplicas(daemon);
  const Spans spans = JoinEvents(daemon);
  for (const RoundSpan& round : spans.rounds) AddRound(replicas[round.attach], round);
  for (const v1::TraceEvent& skipped : spans.skipped_rounds) {
    TrackEvent event;
    event.set_name(absl::StrCat("round ", skipped.round(), " not published: no free slot"));
    AddEvent(TrackEvent::TYPE_INSTANT, replicas[skipped.attach()],
             static_cast<int64_t>(skipped.time_ns()), event);
  }
  for (const TransferSpan& pull : spans.pulls) {
    AddTransfer(
        replicas[pull.began.attach()], "pulls",
        absl::StrCat("segment ", pull.began.segment(), " from ", NameOf(pull.began.other())),
        ArrowOf(daemon.node_id, pull.began.id()), pull);
  }
  for (const TransferSpan& send : spans.sends) {
    AddTransfer(replicas[send.began.attach()], "transfers",
                absl::StrCat("segment ", send.began.segment(), " to ", NameOf(send.began.other())),
                ArrowOf(send.began.other(), send.began.pull()), send);
  }
  counts_.rounds += spans.rounds.size();
  counts_.pulls += spans.pulls.size();
  counts_.transfers += spans.sends.size();
}

Writer::ReplicaTracks Writer::AddReplicas(const DaemonTrace& daemon) {
  perfetto::TrackDescriptor descriptor;
  descriptor.mutable_process()->set_pid(++processes_);
  descriptor.mutable_process()->set_process_name(absl::StrCat("daemon ", daemon.name));
  const Track process = AddTrack(std::move(descriptor));
  ReplicaTracks tracks;
  for (const auto& [attach, replica] : daemon.replicas) {
    tracks[attach] = AddTrack(process, absl::StrCat(replica.name(), " of run ", replica.run_id()));
  }
  for (const v1::TraceEvent& event : daemon.events) {
    if (event.attach() == 0 || tracks.count(event.attach()) > 0) continue;
    tracks[event.attach()] = AddTrack(process, "a replica that has left");
  }
  return tracks;
}

void Writer::AddRound(Track track, const RoundSpan& round) {
  const auto& at_ns = round.at_ns;
  TrackEvent event;
  event.set_name(absl::StrCat("round ", round.round));
  event.add_categories("round");
  AddEvent(TrackEvent::TYPE_SLICE_BEGIN, track, at_ns[RoundSpan::kPublished], event);
  AddSlice(track, at_ns[RoundSpan::kCollects], at_ns[RoundSpan::kDelivered], "wait");
  AddSlice(track, at_ns[RoundSpan::kDelivered], at_ns[RoundSpan::kMixed], "mix, train");
  AddEvent(TrackEvent::TYPE_SLICE_END, track, at_ns[RoundSpan::kMixed]);
}

void Writer::AddTransfer(Track replica, const char* kind, const std::string& name, uint64_t arrow,
                         const TransferSpan& span) {
  const int64_t begin_ns = static_cast<int64_t>(span.began.time_ns());
  const Track track = FreeTrack(replica, kind, begin_ns, span.end_ns);
  TrackEvent event;
  event.set_name(span.failed ? absl::StrCat(name, ": ", span.story) : name);
  event.add_categories(kind);
  event.add_flow_ids(arrow);
  Annotate("round", &event)->set_uint_value(span.began.round());
  if (!span.story.empty()) Annotate("story", &event)->set_string_value(span.story);
  AddEvent(TrackEvent::TYPE_SLICE_BEGIN, track, begin_ns, event);
  AddEvent(TrackEvent::TYPE_SLICE_END, track, span.end_ns);
}

Writer::Track Writer::AddTrack(perfetto::TrackDescriptor descriptor) {
  descriptor.set_uuid(++tracks_);
  perfetto::TracePacket packet;
  *packet.mutable_track_descriptor() = std::move(descriptor);
  Write(std::move(packet));
  return tracks_;
}

Writer::Track Writer::AddTrack(Track parent, const std::string& name) {
  perfetto::TrackDescriptor descriptor;
  descriptor.set_name(name);
  descriptor.set_parent_uuid(parent);
  return AddTrack(std::move(descriptor));
}

Writer::Track Writer::FreeTrack(Track parent, const char* name, int64_t begin_ns, int64_t end_ns) {
  std::vector<Lane>& lanes = lanes_[{parent, name}];
  auto free = std::find_if(lanes.begin(), lanes.end(),
                           [&](const Lane& lane) { return lane.busy_until_ns <= begin_ns; });
  if (free == lanes.end()) free = lanes.insert(free, Lane{AddTrack(parent, name), 0});
  free->busy_until_ns = end_ns;
  return free->track;
}

void Writer::AddEvent(TrackEvent::Type type, Track track, int64_t at_ns, TrackEvent event) {
  event.set_type(type);
  event.set_track_uuid(track);
  perfetto::TracePacket packet;
  packet.set_timestamp(static_cast<uint64_t>(at_ns));
  *packet.mutable_track_event() = std::move(event);
  Write(std::move(packet));
}

void Writer::AddSlice(Track track, int64_t begin_ns, int64_t end_ns, const char* name) {
  if (begin_ns == end_ns) return;
  TrackEvent event;
  event.set_name(name);
  AddEvent(TrackEvent::TYPE_SLICE_BEGIN, track, begin_ns, event);
  AddEvent(TrackEvent::TYPE_SLICE_END, track, end_ns);
}

void Writer::Write(perfetto::TracePacket packet) {
  packet.set_trusted_packet_sequence_id(1);
  perfetto::Trace trace;
  *trace.add_packet() = std::move(packet);
  trace.SerializeToOstream(out_);
}

}  // namespace

TraceCounts WriteTrace(const std::vector<DaemonTrace>& daemons, std::ostream* out) {
  return Writer(out).Write(daemons);
}

}  // namespace weightmesh::ctl
