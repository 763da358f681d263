// EventStream: the client's side of one watch. Reads an event only when the test asks for it.
#pragma once

#include <grpcpp/grpcpp.h>

#include <memory>
#include <string>

#include "daemon/control/channel/channel.h"
#include "proto/weightmesh/v1/mesh.grpc.pb.h"

namespace weightmesh::testing {

template <typename Event>
class EventStream {
 public:
  EventStream() = default;
  ~EventStream() { context_.TryCancel(); }
  EventStream(const EventStream&) = delete;
  EventStream& operator=(const EventStream&) = delete;

  void Begin(std::unique_ptr<grpc::ClientReader<Event>> reader) { reader_ = std::move(reader); }
  grpc::ClientContext* context() { return &context_; }

  // Reads the next event. Returns false if the stream has ended.
  bool Read() {
    event_.Clear();
    return reader_->Read(&event_);
  }
  const Event& event() const { return event_; }

  // Reads and drops all further events. Returns how the stream ended.
  grpc::Status Finish() {
    while (Read()) {
    }
    return reader_->Finish();
  }
  void Cancel() { context_.TryCancel(); }

 private:
  grpc::ClientContext context_;
  std::unique_ptr<grpc::ClientReader<Event>> reader_;
  Event event_;
};

class TopologyStream : public EventStream<v1::TopologyEvent> {
 public:
  explicit TopologyStream(v1::MeshService::Stub* stub,
                          const v1::WatchTopologyRequest& request = {}) {
    Begin(stub->WatchTopology(context(), request));
  }
};

class StatsStream : public EventStream<v1::StatsEvent> {
 public:
  explicit StatsStream(v1::MeshService::Stub* stub, const v1::WatchStatsRequest& request = {}) {
    Begin(stub->WatchStats(context(), request));
  }
};

}  // namespace weightmesh::testing
