// Copies data in both directions between the two pipes of each tunnel, on its own thread
// (splicer.h). An end is read only while the other has room, so the slowest part of a tunnel sets
// its pace, and no queue grows.
#include "daemon/runtime/reach/splicer.h"

#include <system_error>
#include <utility>

#include "daemon/runtime/reach/socket_pipe.h"

namespace weightmesh {
namespace {

// How much may wait at one end. More would take memory for each of thousands of tunnels, and delay
// the calls within it.
constexpr size_t kTunnelQueueBytes = size_t{256} << 10;
// After this many frames of one tunnel the others get their turn.
constexpr int kFramesPerPass = 16;
// How long the second end of a tunnel may take to end.
constexpr absl::Duration kTunnelLinger = absl::Seconds(10);

}  // namespace

absl::StatusOr<std::unique_ptr<Splicer>> Splicer::Start(double relay_bytes_per_second) {
  absl::StatusOr<std::unique_ptr<Executor>> executor = Executor::Create();
  if (!executor.ok()) return executor.status();
  std::unique_ptr<Splicer> splicer(new Splicer(*std::move(executor), relay_bytes_per_second));
  Splicer* const self = splicer.get();
  auto timer = Timer::Create(self->executor_.get(), [self] { self->OnTimer(); });
  if (!timer.ok()) return timer.status();
  self->timer_ = *std::move(timer);
  try {
    self->thread_ = std::thread([self] { self->executor_->RunUntilStopped(); });
  } catch (const std::system_error&) {
    return absl::ResourceExhaustedError("the daemon can start no thread; raise ulimit -u");
  }
  return splicer;
}

Splicer::Splicer(std::unique_ptr<Executor> executor, double relay_bytes_per_second)
    : executor_(std::move(executor)) {
  if (relay_bytes_per_second > 0) pace_.emplace(relay_bytes_per_second);
}

Splicer::~Splicer() {
  executor_->Stop();
  if (thread_.joinable()) thread_.join();
}

std::shared_ptr<Pipe> Splicer::PipeOver(FileDescriptor socket) {
  return PipeOverSocket(std::move(socket), executor_.get());
}

void Splicer::Join(Tunnel tunnel) {
  executor_->Post([this, tunnel = std::move(tunnel)]() mutable { Add(std::move(tunnel)); });
}

void Splicer::Add(Tunnel tunnel) {
  if (tunnels_.size() >= kTunnelsMax || by_owner_[tunnel.owner] >= kTunnelsPerOwnerMax) return;
  ++by_owner_[tunnel.owner];
  relayed_ += tunnel.is_relayed ? 1 : 0;
  const uint64_t id = ++last_id_;
  const Joined& joined = tunnels_[id] = Joined{std::move(tunnel)};
  for (const auto& end : joined.tunnel.ends) end->SetWake([this, id] { PumpSoon(id); });
  Pump(id);
}

void Splicer::PumpSoon(uint64_t id) {
  executor_->Post([this, id] { Pump(id); });
}

void Splicer::Pump(uint64_t id) {
  const auto found = tunnels_.find(id);
  if (found == tunnels_.end()) return;
  Joined& joined = found->second;
  const auto& [first, second] = joined.tunnel.ends;
  Pass(id, &joined, 0);
  second->Flush();
  Pass(id, &joined, 1);
  first->Flush();
  const int ended = (first->end().has_value() ? 1 : 0) + (second->end().has_value() ? 1 : 0);
  if (ended == 1 && joined.drop_at == absl::InfiniteFuture()) {
    (first->end().has_value() ? second : first)->Close(absl::OkStatus());
    joined.drop_at = Executor::Now() + kTunnelLinger;
    PumpAt(joined.drop_at, id);
    PumpSoon(id);
  }
  if (ended < 2 && Executor::Now() < joined.drop_at) return;
  if (--by_owner_[joined.tunnel.owner] == 0) by_owner_.erase(joined.tunnel.owner);
  relayed_ -= joined.tunnel.is_relayed ? 1 : 0;
  tunnels_.erase(found);
}

void Splicer::Pass(uint64_t id, Joined* joined, size_t from) {
  Pipe& source = *joined->tunnel.ends[from];
  Pipe& target = *joined->tunnel.ends[1 - from];
  const bool discards = target.end().has_value();
  for (int frames = 0; discards || target.unsent_bytes() < kTunnelQueueBytes; ++frames) {
    if (frames == kFramesPerPass) return PumpSoon(id);
    const absl::Time now = Executor::Now();
    if (now < joined->read_at[from]) return PumpAt(joined->read_at[from], id);
    std::optional<PipeFrame> frame = source.Read();
    if (!frame.has_value()) return;
    if (discards) continue;
    if (joined->tunnel.is_relayed) {
      joined->read_at[from] = pace_->Passed(now, frame->data.size(), 2 * relayed_);
    }
    target.Write("", frame->data.parts());
  }
}

void Splicer::PumpAt(absl::Time time, uint64_t id) {
  due_.emplace(time, id);
  timer_->Set(due_.begin()->first);
}

void Splicer::OnTimer() {
  const absl::Time now = Executor::Now();
  while (!due_.empty() && due_.begin()->first <= now) {
    Pump(due_.extract(due_.begin()).value().second);
  }
  if (!due_.empty()) timer_->Set(due_.begin()->first);
}

}  // namespace weightmesh
