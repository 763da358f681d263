// Copies the bytes of *tunnels*, which carry gRPC connections to daemons that cannot be dialed. On
// this daemon a tunnel has two *ends*, each a Pipe: a local socket, or a gRPC stream to another
// daemon. All copying happens in Pump, on the splicer's own thread, whenever an end has news.
//
// An end is read only while the other has room, so the slowest part of a tunnel sets its pace, and
// no queue grows. Tunnels that are *relayed* between two other daemons also share a rate limit.
//
// Join hands a tunnel over from another thread, and Add keeps it in tunnels_. Its `owner` is the
// daemon that has asked for it. by_owner_ counts each one's tunnels, so that none can use up the
// limit, and relayed_ counts the relayed ones. read_at is the time until which the rate limit
// pauses each end. drop_at is set once one end has ended. due_ lists when to pump which tunnel. A
// Pipe never blocks: Write queues a *frame* of bytes, Flush sends the queue, and end() has a value
// once the pipe has ended and all was read.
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
// After one end of a tunnel has ended, the other has this long to send what it has and end, too.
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
  if (relay_bytes_per_second > 0) rate_limit_.emplace(relay_bytes_per_second);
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

// A tunnel beyond the limits is dropped, which breaks its ends.
void Splicer::Add(Tunnel tunnel) {
  if (tunnels_.size() >= kTunnelsMax || by_owner_[tunnel.owner] >= kTunnelsPerOwnerMax) return;
  ++by_owner_[tunnel.owner];
  if (tunnel.is_relayed) ++relayed_;
  const uint64_t id = ++last_id_;
  const Joined& joined = tunnels_[id] = Joined{std::move(tunnel)};
  // An end wakes, on any thread, when it has something to read, new room, or has ended.
  for (const auto& end : joined.tunnel.ends) end->SetWake([this, id] { PumpSoon(id); });
  Pump(id);
}

void Splicer::PumpSoon(uint64_t id) {
  executor_->Post([this, id] { Pump(id); });
}

// Copies in both directions. Closes the second end when the first has ended, and frees the tunnel
// when both have, or after kTunnelLinger.
void Splicer::Pump(uint64_t id) {
  const auto found = tunnels_.find(id);
  if (found == tunnels_.end()) return;
  Joined& joined = found->second;
  const auto& [first, second] = joined.tunnel.ends;
  CopyFrom(id, &joined, 0);
  second->Flush();
  CopyFrom(id, &joined, 1);
  first->Flush();
  const bool first_has_ended = first->end().has_value();
  const bool second_has_ended = second->end().has_value();
  if (first_has_ended != second_has_ended && joined.drop_at == absl::InfiniteFuture()) {
    (first->end().has_value() ? second : first)->Close(absl::OkStatus());
    joined.drop_at = Executor::Now() + kTunnelLinger;
    PumpAt(joined.drop_at, id);
    PumpSoon(id);
  }
  const bool both_have_ended = first_has_ended && second_has_ended;
  if (!both_have_ended && Executor::Now() < joined.drop_at) return;
  const NodeId owner = joined.tunnel.owner;
  --by_owner_[owner];
  if (by_owner_[owner] == 0) by_owner_.erase(owner);
  if (joined.tunnel.is_relayed) --relayed_;
  tunnels_.erase(found);
}

// Copies from the end `from` to the other one, as far as that has room and the rate limit allows.
void Splicer::CopyFrom(uint64_t id, Joined* joined, size_t from) {
  Pipe& source = *joined->tunnel.ends[from];
  Pipe& target = *joined->tunnel.ends[1 - from];
  // If the target has ended, the source is still read, because only then does it report its own
  // end.
  const bool discards = target.end().has_value();
  for (int frames = 0; discards || target.unsent_bytes() < kTunnelQueueBytes; ++frames) {
    if (frames == kFramesPerPass) return PumpSoon(id);
    const absl::Time now = Executor::Now();
    if (now < joined->read_at[from]) return PumpAt(joined->read_at[from], id);
    std::optional<PipeFrame> frame = source.Read();
    if (!frame.has_value()) return;
    if (discards) continue;
    if (joined->tunnel.is_relayed) {
      // Each relayed tunnel is two flows, one in each direction.
      joined->read_at[from] = rate_limit_->Passed(now, frame->data.size(), 2 * relayed_);
    }
    target.Write("", frame->data.parts());  // a tunnel's frames have no head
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
