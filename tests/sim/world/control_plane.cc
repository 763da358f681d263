// Calls with delays, losses and dead nodes.
#include "tests/sim/world/control_plane.h"

#include "absl/strings/numbers.h"
#include "absl/strings/strip.h"
#include "daemon/core/messages/member_message.h"
#include "tests/sim/world/data_plane.h"
#include "tests/sim/world/node.h"

namespace weightmesh::sim {
namespace {

constexpr char kAnother[] = "another daemon answers at its address";
constexpr char kRefused[] = "connection refused";

// A daemon refuses a call that is meant for another node.
bool IsAnother(NodeId meant_for, const SimNode* callee) {
  return !meant_for.IsZero() && meant_for != callee->id();
}

}  // namespace

// No node answers at a former address, unless another one has moved there.
std::optional<uint32_t> ControlPlane::IndexOf(const World& world, const std::string& address) {
  uint32_t index = 0;
  const absl::string_view name = absl::string_view(address).substr(0, address.find(':'));
  const bool known = absl::SimpleAtoi(absl::StripPrefix(name, "node"), &index) &&
                     index < world.nodes.size() && world.nodes[index]->address() == address;
  if (known && world.nodes[index]->process().is_up()) return index;
  for (SimNode* const node : world.nodes) {
    if (node->address() == address && node->process().is_up()) return node->index();
  }
  return known ? std::optional(index) : std::nullopt;
}

// TCP, TLS and HTTP/2 each take a round trip before the first call.
absl::Duration ControlPlane::TimeToConnect(uint32_t from, uint32_t to) {
  if (!world_->network.exists()) return absl::ZeroDuration();
  const absl::Time now = world_->queue.now();
  const auto [entry, is_new] = connected_at_.try_emplace({from, to});
  if (is_new) entry->second = now + 3 * (Delay(from, to) + Delay(to, from));
  return std::max(entry->second, now) - now;
}

// Call it before TimeToConnect.
absl::Duration ControlPlane::TimeToServe(uint32_t from, uint32_t to) {
  const SimOptions& options = world_->options;
  if (options.call_work == absl::ZeroDuration()) return absl::ZeroDuration();
  absl::Time& end = busy_until_[to];
  end = std::max(end, world_->queue.now()) + options.call_work;
  if (!connected_at_.contains({from, to})) end += options.handshake_work;
  return end - world_->queue.now();
}

// Frees the messages of a call when it has ended and no node will serve it any more, and not only
// at its timeout. With thousands of nodes there are many calls within a timeout.
void ControlPlane::Start(Call new_call) {
  struct Open : Call {
    bool ended = false;
    int unserved = 0;
  };
  const auto call = std::make_shared<Open>(Open{std::move(new_call)});
  const auto let_go = [call] {
    if (!call->ended || call->unserved > 0) return;
    call->serve = nullptr;
    call->fail = nullptr;
  };
  SimNode* const caller = world_->nodes[call->caller];
  const auto end = [call, caller, let_go](const Event& event) {
    call->ended = true;
    caller->Step(event);
    let_go();
  };
  const auto fail = [call, end](const char* reason) {
    if (!call->ended) end(call->fail(reason));
  };
  caller->process().PostToSelf(call->timeout, [fail] { fail("deadline exceeded"); });
  if (!call->callee.has_value()) return;
  SimNode* const callee = world_->nodes[*call->callee];
  if (!Passes(call->caller, *call->callee)) return;
  if (!callee->process().is_up()) {
    caller->process().PostToSelf(Delay(*call->callee, call->caller), [fail] { fail(kRefused); });
    return;
  }
  const auto reply = [this, call, end, caller,
                      life = caller->process().generation()](Event answer) {
    if (caller->process().generation() != life) return;  // its connection is closed
    if (!Passes(*call->callee, call->caller)) return;
    caller->process().PostToSelf(Delay(*call->callee, call->caller),
                                 [call, end, answer = std::move(answer)] {
                                   if (!call->ended) end(answer);
                                 });
  };
  call->unserved = world_->Chance(world_->options.control_duplicate) ? 2 : 1;
  for (int copy = 0, copies = call->unserved; copy < copies; ++copy) {
    const absl::Duration work = TimeToServe(call->caller, *call->callee);
    const absl::Duration delay =
        work + TimeToConnect(call->caller, *call->callee) + Delay(call->caller, *call->callee);
    callee->process().PostToSelf(delay, [call, reply, let_go] {
      call->serve(reply);
      --call->unserved;
      let_go();
    });
  }
}

void ControlPlane::Sync(uint32_t node, const struct Sync& action) {
  const auto callee = IndexOf(*world_, action.address);
  const auto message = std::make_shared<const SyncMessage>(world_->nodes[node]->core().MakeSync());
  Call call{node, callee, action.timeout, nullptr, nullptr};
  call.serve = [this, callee, message, action](const Reply& reply) {
    SimNode* const peer = world_->nodes[*callee];
    if (IsAnother(action.node, peer)) {
      return reply(SyncFailed{action.address, kAnother, /*is_another=*/true, action.node});
    }
    peer->Step(SyncReceived{*message});
    if (absl::Status known = peer->core().CheckCaller(message->self); !known.ok()) {
      return reply(SyncRefused{action.address, std::string(known.message()), action.node});
    }
    reply(SyncAnswered{action.address, peer->core().MakeSync(message.get()), action.node});
  };
  call.fail = [action](std::string reason) -> Event {
    return SyncFailed{action.address, std::move(reason), false, action.node};
  };
  Start(std::move(call));
}

void ControlPlane::Probe(uint32_t node, const struct Probe& action) {
  const auto callee = IndexOf(*world_, action.address);
  Call call{node, callee, action.timeout, nullptr, nullptr};
  call.serve = [this, callee, id = action.node](const Reply& reply) {
    const NodeInfo& self = world_->nodes[*callee]->core().self();
    if (self.node_id != id) return reply(ProbeFailed{id, kAnother});
    reply(ProbeAnswered{self.node_id, self.session});
  };
  call.fail = [id = action.node](std::string reason) -> Event {
    return ProbeFailed{id, std::move(reason)};
  };
  Start(std::move(call));
}

void ControlPlane::PassMemberMessage(uint32_t node, const SendMemberMessage& action) {
  const auto callee = IndexOf(*world_, action.address);
  Call call{node, callee, action.timeout, nullptr, nullptr};
  call.serve = [this, callee, action](const Reply& reply) {
    SimNode* const peer = world_->nodes[*callee];
    const bool is_another = IsAnother(action.message->meant_for, peer);
    const bool is_taken = !is_another && peer->core().Knows(action.message->self.node_id);
    if (is_taken) peer->Step(MemberMessageReceived{action.message});
    reply(MemberMessageEnded{action.attach, action.call, is_taken, is_another});
  };
  call.fail = [action](const std::string& reason) -> Event {
    return MemberMessageEnded{action.attach, action.call, false, reason == kRefused};
  };
  Start(std::move(call));
}

void ControlPlane::Gossip(uint32_t node, const struct Gossip& action) {
  const auto callee = IndexOf(*world_, action.address);
  Call call{node, callee, action.timeout, nullptr, nullptr};
  call.serve = [this, callee, action](const Reply& reply) {
    if (IsAnother(action.message.meant_for, world_->nodes[*callee])) {
      return reply(GossipFailed{action.address, action.probe, kAnother});
    }
    const swim::CallId id{++last_call_};
    fed_[id] = [action, reply](const absl::StatusOr<swim::Message>& answer, bool) {
      if (answer.ok()) return reply(GossipAnswered{action.address, action.probe, *answer});
      reply(GossipFailed{action.address, action.probe, std::string(answer.status().message()),
                         absl::IsAlreadyExists(answer.status())});
    };
    world_->nodes[*callee]->Step(GossipReceived{id, action.message});
  };
  call.fail = [action](std::string reason) -> Event {
    return GossipFailed{action.address, action.probe, std::move(reason)};
  };
  Start(std::move(call));
}

void ControlPlane::IndirectProbe(uint32_t node, const swim::IndirectProbe& action) {
  const auto callee = IndexOf(*world_, action.via_address);
  Call call{node, callee, action.timeout, nullptr, nullptr};
  call.serve = [this, callee, action](const Reply& reply) {
    if (IsAnother(action.via, world_->nodes[*callee])) return reply(IndirectProbeFailed{action.id});
    const swim::CallId id{++last_call_};
    fed_[id] = [probe = action.id, reply](const absl::StatusOr<swim::Message>& answer, bool ack) {
      if (!answer.ok()) return reply(IndirectProbeFailed{probe});
      reply(IndirectProbeAnswered{probe, ack, *answer});
    };
    world_->nodes[*callee]->Step(
        IndirectProbeReceived{id, action.target, action.timeout, action.message});
  };
  call.fail = [probe = action.id](const std::string&) -> Event {
    return IndirectProbeFailed{probe};
  };
  Start(std::move(call));
}

void ControlPlane::End(swim::CallId call, const absl::StatusOr<swim::Message>& answer, bool ack) {
  if (const auto fed = fed_.extract(call)) fed.mapped()(answer, ack);
}

void ControlPlane::Connect(uint32_t node, const struct Connect& action) {
  const auto callee = IndexOf(*world_, action.address);
  Call call{node, callee, action.timeout, nullptr, nullptr};
  call.serve = [this, node, callee, id = action.node,
                life = world_->nodes[node]->process().generation()](const Reply& reply) {
    if (IsAnother(id, world_->nodes[*callee])) return reply(LinkFailed{id, kAnother});
    const NodeInfo& self = world_->nodes[*callee]->core().self();
    SimProcess& caller = world_->nodes[node]->process();
    if (caller.is_up() && caller.generation() == life) data_->Link(node, *callee);
    reply(LinkReady{self.node_id, self.session});
  };
  call.fail = [id = action.node](std::string reason) -> Event {
    return LinkFailed{id, std::move(reason)};
  };
  Start(std::move(call));
}

}  // namespace weightmesh::sim
