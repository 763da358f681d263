// GlobalWorld: simulates the replicas of a global model in virtual time, with the library's real
// protocol and arithmetic but no daemons. The network can lose, repeat and reorder datagrams, and
// replicas learn of joins and deaths with a delay. One tick is 0.05 s, and a training step takes
// four ticks.
//
// With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its
// weights minus that model) for a slice of the model, a *segment*, to the replica that *owns* the
// segment. The owner combines the updates into an *outer step*, and broadcasts it. In each replica,
// the Updater is the trainer's side, and the Protocol talks to the peers. A *consensus* is an exact
// average of all replicas' weights, as from an all-reduce. A *site* is a group of machines that
// share one slow uplink.
//
// A test sets the public fields, calls RunFor and Disturb, and then inspects the replicas.
#pragma once

#include <array>
#include <functional>
#include <map>
#include <memory>
#include <random>
#include <set>
#include <vector>

#include "client/src/sync/global/updater/updater.h"
#include "client/src/weights/host_coder.h"

namespace weightmesh::client::global {

struct GlobalWorld {
  static constexpr double kTick = 0.05;
  static constexpr uint64_t kTicksOfStep = 4;
  // After a fault the replicas hear of it within 2 s, and give up on a missing update within 3 s.
  static constexpr double kRecoverySeconds = 5;

  struct Replica {
    Replica(const Layout* layout, PeerId id, Coder* coder)
        : x(layout->parameters, 1),
          model(layout),
          updater(&model, {coder}),
          protocol(&model, id, Affinity(id, 0)) {}
    Weights weights() const { return {data.data()}; }

    std::vector<float> x;
    // Where each tensor begins in x.
    std::array<float*, 2> data = {x.data(), x.data() + x.size() / 2};
    GlobalModel model;
    Updater updater;
    Protocol protocol;
    bool is_joining = false;
    bool trains = true;
    int side = 0;  // replicas on different sides of a partition cannot talk
    double hangs_until = 0;
    double samples = 0;               // in each of its steps
    double delay = 0;                 // added to each datagram that it sends
    double downlink_rate = INFINITY;  // in bytes a second
    double downlink_free_at = 0;
    double uplink_rate = INFINITY;
    double uplink_free_at = 0;
    // The delay per message that its daemon reports under overload. It does not delay any datagram.
    uint32_t backlog_ms = 0;
    double membership_at = 0;                             // when it next learns the membership
    uint32_t tickets = 0;                                 // numbers the datagrams that it sends
    std::multimap<double, std::function<void()>> events;  // by their time, in seconds
  };

  // Starts `count` replicas, whose ids begin at 1 and whose weights are all 1. They take the sites
  // in `places` in turn, where 0 means no site. The model has one or two `tensors`, and is split
  // into segments for at least `owners` replicas.
  GlobalWorld(uint32_t count, uint64_t seed, uint64_t parameters = 4096,
              std::vector<uint64_t> places = {0}, uint32_t tensors = 1, uint32_t owners = 0)
      : layout(std::vector<TensorShape>(tensors, {parameters / tensors}), std::max(count, owners)),
        sites(std::move(places)),
        random(seed) {
    while (replicas.size() < count) Add(/*joins=*/false);
    for (auto& [id, replica] : replicas) ShowMembership(&replica);
  }

  double now() const { return kTick * static_cast<double>(ticks); }
  double Uniform() { return static_cast<double>(random() % 10000) / 10000; }
  uint64_t SiteOf(PeerId id) const { return sites[id % sites.size()]; }
  PeerId Anyone() {
    return std::next(replicas.begin(), static_cast<int>(random() % replicas.size()))->first;
  }

  // Adds a replica that either fetches the model from the others, or starts it from its own
  // weights.
  void Add(bool joins) {
    ++last_id;
    Replica& added = replicas.try_emplace(last_id, &layout, last_id, &coder).first->second;
    added.is_joining = joins;
    if (joins && joiners_rate != 0) {
      added.downlink_rate = joiners_rate;
      added.protocol.BeginQuantizedJoin();
    }
    if (joins) return Announce();
    (void)added.updater.Found(added.weights(), 0);
  }
  // The replica's datagrams that are still in flight are lost, so a broadcast may reach only some.
  void Kill(PeerId id) {
    replicas.erase(id);
    Announce();
  }
  // Lets each replica learn the new membership at a random time within 2 s.
  void Announce() {
    for (auto& [id, replica] : replicas)
      replica.membership_at = std::min(replica.membership_at, now() + 2 * Uniform());
  }
  // Puts the replicas up to `last` on one side, and the rest on the other; 0 ends the partition.
  // It pauses the training until all have noticed, so that no update is under way meanwhile.
  void PartitionAtRest(PeerId last) {
    trains = false;
    RunFor(2);
    for (auto& [id, replica] : replicas) replica.side = id <= last ? 1 : 0;
    for (auto& [id, replica] : replicas) ShowMembership(&replica);
    RunFor(2);
    trains = true;
  }
  // Tells the replica which replicas are on its side, as its daemon would.
  void ShowMembership(Replica* to) {
    std::vector<mail::Member> members;
    for (const auto& [id, other] : replicas) {
      if (other.side == to->side)
        members.push_back({.id = id,
                           .site = SiteOf(id),
                           .round_trip_ms = &other == to ? to->backlog_ms : 0,
                           .is_joining = other.is_joining});
    }
    to->membership_at = INFINITY;
    to->protocol.SetMembership(members);
  }

  void RunFor(double seconds) {
    for (const double end = now() + seconds; now() < end;) {
      if (++ticks % kTicksOfStep == 0 && trains) {
        ++step;
        disturbed_steps += now() <= disturbed_until ? 1 : 0;
      }
      for (auto& [id, replica] : replicas) {
        if (now() >= replica.hangs_until) Run(id, replica);
      }
    }
  }

  static void Deliver(Replica& replica, double until) {
    while (!replica.events.empty() && replica.events.begin()->first <= until) {
      replica.events.extract(replica.events.begin()).mapped()();
    }
  }

  // Computes the outer steps and the sites' sums that are due, and records the outer steps.
  void Reduce(Protocol& protocol) {
    while (std::optional<Reduction> reduction = protocol.TakeReduction()) {
      reduction->Compute(&scratch);
      if (!reduction->result.is_sum()) {
        const StepMessage made = reduction->ToStep();
        const MinoritySteps& minority = reduction->state.minority;
        steps[{made.segment, After(made).id}] = {made, reduction->replicas, minority.is_minority(),
                                                 minority.is_first(), minority.share_to_undo()};
      }
      protocol.Finish(&*reduction);
    }
  }

  // With `interleaves`, half a tick of messages arrives whenever the trainer releases the
  // protocol's lock.
  Unlocked UnlockedOf(Replica& replica) {
    if (!interleaves) return {};
    return [this, &replica, until = now()](const std::function<void()>& work) mutable {
      advanced(replica.protocol.context().membership.self());
      Deliver(replica, until += kTick / 2);
      Reduce(replica.protocol);
      work();
    };
  }

  // One tick of one replica: it receives, trains if a step is due, reduces, and sends.
  void Run(PeerId id, Replica& replica) {
    Protocol& protocol = replica.protocol;
    protocol.SetTime(now());
    if (now() >= replica.membership_at) ShowMembership(&replica);
    Deliver(replica, now());
    if (ticks % kTicksOfStep == 0) {
      if (replica.is_joining) {
        TryToEnter(replica);
      } else {
        Train(id, replica, UnlockedOf(replica));
      }
    }
    Reduce(protocol);
    // Up to three datagrams may be in flight to each peer. A datagram normally takes up to one tick
    // longer than its links need, and a delayed one up to 3 s.
    while (const auto datagram = protocol.TakeDatagram(
               ++replica.tickets, {3, [this](auto) { return datagram_bytes; }})) {
      const double arrival = PassLinks(replica, datagram->first, datagram->second) + replica.delay +
                             (Uniform() < faults ? 3 : kTick) * Uniform();
      replica.events.emplace(arrival,
                             [&protocol, ticket = replica.tickets] { protocol.Sent(ticket); });
      if (Uniform() >= faults) Carry(id, datagram->first, datagram->second, arrival);
      if (Uniform() < faults) Carry(id, datagram->first, datagram->second, arrival + 2 * Uniform());
    }
  }

  // Queues the datagram on the sender's uplink and the reader's downlink. Returns the time at which
  // it has passed both.
  double PassLinks(Replica& sender, PeerId to, const Datagram& datagram) {
    if (!replicas.contains(to)) return now();
    Replica& reader = replicas.at(to);
    double& down = reader.downlink_free_at = std::max(reader.downlink_free_at, now());
    double& up = sender.uplink_free_at = std::max(sender.uplink_free_at, now());
    for (const Message& message : datagram.messages) {
      if (CodeOf(message) == nullptr) continue;
      down += static_cast<double>(CodeOf(message)->size()) / reader.downlink_rate;
      up += static_cast<double>(CodeOf(message)->size()) / sender.uplink_rate;
    }
    return std::max(down, up);
  }

  // Serializes the datagram, and lets it arrive unless its sender is then dead or cut off.
  void Carry(PeerId from, PeerId to, const Datagram& datagram, double arrival) {
    if (!replicas.contains(to)) return;
    Replica& reader = replicas.at(to);
    size_t size = kDatagramHeaderBytes;
    for (const Message& message : datagram.messages) {
      size += BytesMax(message);
      if (std::holds_alternative<CopyMessage>(message)) ++copies[CodeOf(message)->front()];
      codes_between_sites += SiteOf(from) != SiteOf(to) && CodeOf(message) != nullptr ? 1 : 0;
    }
    std::vector<uint8_t> bytes(size);
    bytes.resize(WriteDatagram(datagram, 0, bytes));
    if (SiteOf(from) != SiteOf(to)) arrival += uplink_delay;
    reader.events.emplace(arrival, [this, from, bytes, &reader] {
      if (replicas.contains(from) && replicas.at(from).side == reader.side)
        reader.protocol.Receive(from, ReadDatagram(bytes, 0, layout).value());
    });
  }

  // Lets a joiner begin to train once it has all segments.
  void TryToEnter(Replica& replica) {
    if (replica.protocol.join_progress().Awaited() != 0) return;
    (void)replica.updater.TakeGlobal(replica.weights(), step, UnlockedOf(replica));
    replica.is_joining = false;
    Announce();
  }

  void Train(PeerId id, Replica& replica, const Unlocked& unlocked = {}) {
    if (trains && replica.trains) {
      learn(id, replica.x);
      terms.step = step;
      terms.samples = replica.samples;
      if (std::isfinite(replica.uplink_rate)) terms.link_rate = replica.uplink_rate;
      replica.updater.BeginStep(terms, replica.protocol);
    }
    Progress progress;
    (void)replica.updater.Advance(replica.protocol, replica.weights(), &progress, unlocked);
    if (progress.problem != SyncProblem::kNone) problems.emplace(id, progress.problem);
    anomalies += progress.anomaly != Anomaly::kNone ? 1 : 0;
    advanced(id);
  }

  // Injects one random fault: a death, a join, a hang, a partition, or an unreliable network.
  void Disturb() {
    const PeerId victim = Anyone();
    const auto lasts = [this](double seconds) {
      disturbed_until = std::max(disturbed_until, now() + seconds + kRecoverySeconds);
      return seconds;
    };
    const auto is_in = [](const auto& each) { return !each.second.is_joining; };
    switch (random() % 5) {
      case 0:
        if (std::ranges::count_if(replicas, is_in) > 2) Kill(victim);
        lasts(0);
        break;
      case 1:
        lasts(0);
        return Add(/*joins=*/true);
      case 2:
        replicas.at(victim).hangs_until = now() + lasts(15 * Uniform());
        break;
      case 3:
        for (auto& [id, replica] : replicas) replica.side = Uniform() < 0.4 ? 1 : 0;
        Announce();
        RunFor(lasts(15 * Uniform()));
        for (auto& [id, replica] : replicas) replica.side = 0;
        return Announce();
      default:
        faults = 0.05 * Uniform();
    }
  }

  // Runs a consensus to its end, and calls `meanwhile` just after its start. Returns how many
  // replicas have succeeded.
  size_t RunConsensus(const std::function<void()>& meanwhile = [] {}) {
    trains = false;
    for (auto& [id, each] : replicas)
      each.updater.BeginConsensus(ticks, replicas.size(), /*is_outdated=*/false, each.protocol);
    meanwhile();
    const auto count = [this](ConsensusExchange::State state) {
      return std::ranges::count_if(
          replicas, [&](auto& each) { return each.second.protocol.consensus().state() == state; });
    };
    // The library gives up when it has seen no progress for some time.
    std::map<PeerId, std::pair<uint64_t, double>> progress;
    for (bool keeps_waiting = true; keeps_waiting && count(ConsensusExchange::State::kOpen) > 0;
         RunFor(0.5)) {
      for (auto& [id, each] : replicas) {
        const uint64_t seen = each.protocol.context().counts.awaited_messages;
        auto& last = progress.try_emplace(id, seen, now()).first->second;
        if (last.first != seen) last = {seen, now()};
        keeps_waiting &= now() < last.second + 50;
      }
    }
    const size_t agreed = count(ConsensusExchange::State::kAgreed);
    for (auto& [id, each] : replicas) {
      Train(id, each);
      each.updater.EndConsensus(each.protocol);
    }
    return agreed;
  }

  const Layout layout;
  const std::vector<uint64_t> sites;  // the replicas take them in turn
  size_t datagram_bytes = 4096;
  double uplink_delay = 0;  // seconds added to each datagram between sites
  // Counts the messages between sites that carry values: updates, outer steps and copies.
  uint64_t codes_between_sites = 0;
  std::map<uint32_t, uint64_t> copies;  // counts the copies of segments sent, by bits per weight
  // A joiner's downlink rate; 0: it copies the exact model at once.
  double joiners_rate = 0;
  bool interleaves = false;  // the protocol runs on while a trainer works on its weights
  Scratch scratch;
  std::mt19937_64 random;
  MixPool pool{1};
  HostCoder coder{&pool};
  std::map<PeerId, Replica> replicas;
  PeerId last_id = 0;
  uint64_t ticks = 0;
  uint64_t step = 0;
  // The steps during a fault of Disturb and its recovery. Only these may weigh more or less than 1
  // in the model: a hung replica adds nothing, and both sides of a partition may add a full mean.
  uint64_t disturbed_steps = 0;
  double disturbed_until = 0;
  StepInputs terms = {.step_seconds = kTicksOfStep * kTick};
  bool trains = true;
  double faults = 0;  // the chance that a datagram is delayed, is lost, or is repeated
  // The training step. By default it adds 1, so a weight counts the steps that it contains.
  std::function<void(PeerId, std::vector<float>&)> learn = [](PeerId, std::vector<float>& x) {
    for (float& weight : x) ++weight;
  };
  // A hook for tests. It runs after Updater::Advance, and with `interleaves` also within it.
  std::function<void(PeerId)> advanced = [](PeerId) {};
  // The warnings of each replica, and how often a replica has discarded its weights as faulty.
  std::set<std::pair<PeerId, SyncProblem>> problems;
  uint64_t anomalies = 0;
  struct Step {
    StepMessage message;
    uint32_t replicas = 0;  // the number of replicas that the owner has divided by
    // As the owner's MinoritySteps has decided.
    bool is_minority = false;
    bool begins_minority = false;
    double share_to_undo = 0;
  };
  // Every outer step that any owner has made, by segment and by the Version::id that it leads to.
  std::map<std::pair<uint32_t, uint64_t>, Step> steps;
};

}  // namespace weightmesh::client::global
