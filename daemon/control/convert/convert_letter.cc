// Converts the messages that daemons exchange for the collectives of `weightmesh run --ddp` to and
// from protobuf, and validates those from peers. A message has the *status* of one machine, and any
// number of *notes*. A note is a piece of a value in an all-gather, a skip of an all-gather, a
// decision on its result, or the grant of a node rank.
//
// The wire has other names: a MemberMessage is a Letter, a node rank is a seat, a barrier is a
// gate, a Decision is a verdict, and the join info is a memo. A number that can be kNone (2^64 - 1)
// is sent plus one, so that kNone becomes 0.
//
// Each machine is a *member* of the job, and has an *agent* in the place of torchrun. An all-gather
// is identified by a Key: its purpose, the count of the script's collectives before it, and the
// step.
#include "daemon/control/convert/convert_letter.h"

#include <algorithm>
#include <functional>
#include <utility>

#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/field_checks.h"
#include "daemon/control/convert/protocol_version.h"

namespace weightmesh::collective {
namespace {

void Write(const Key& key, v1::GatherKey* proto) {
  proto->set_count(key.count);
  proto->set_purpose(static_cast<uint32_t>(key.purpose));
  proto->set_step(key.step);
}

void Write(const MemberStatus& status, v1::SeatStatus* proto) {
  const MemberPosition& position = status.position;
  proto->set_world(position.world);  // a hash of the run's name, which tells jobs apart
  proto->set_id(position.id);
  proto->set_connections(position.connections);  // how often the agent has connected
  proto->set_machines(position.machines);
  proto->set_machines_min(position.machines_min);
  proto->set_machines_max(position.machines_max);
  proto->set_machines_needed(position.machines_needed);
  proto->set_last_generation(position.last_generation);
  proto->set_seat(position.node_rank + 1);
  proto->set_generation(position.generation);  // changes when all machines restart
  proto->set_tenure(position.tenure);  // of two machines with one node rank, the higher keeps it
  proto->set_first_gate(position.first_barrier + 1);
  proto->set_count(position.count);
  proto->set_step(position.step);
  proto->set_reached_gate(position.reached_barrier);
  proto->set_version(status.version);  // lets the receiver ignore an older status
  proto->set_name(status.name);
  proto->set_loop(static_cast<uint32_t>(status.loop));
  proto->set_step_us(status.step_us);
  proto->set_awaited_gate(status.awaited_barrier);
  proto->set_hangs(status.hangs);
  proto->set_has_finished(status.has_finished);
  proto->set_has_left(status.has_left);
  proto->set_first_rank(status.first_rank);
  proto->set_ranks(status.ranks);  // --nproc-per-node
  proto->set_saved_step(status.saved_step);
  proto->set_stored_step(status.stored_step);
  proto->set_offered_step(status.offered_step);
  proto->set_was_signalled(status.was_signalled);
  proto->set_has_succeeded(status.has_succeeded);
  proto->set_keeps_going(status.keeps_going);
  proto->set_lost_seat(status.lost_rank + 1);
  proto->set_keeps_size(position.keeps_size != 0);
  proto->set_is_joinable(position.is_joinable != 0);
  proto->set_vacancies(position.vacancies);
  proto->set_deals(status.deals);
  proto->set_dealt_step(status.work.dealt_step);
  proto->set_synced_step(status.work.synced_step);
  proto->mutable_dropped()->Add(status.dropped.begin(), status.dropped.end());
  // A Wait is an all-gather whose result the member lacks. If a value will not come, the member
  // accepts only the result of the node rank `arbiter`, and `lacks` lists the missing values.
  for (const Wait& wait : status.waits) {
    v1::SeatStatus::Wait& row = *proto->add_waits();
    Write(wait.key, row.mutable_key());
    row.set_passed_gate(wait.passed_barrier);
    row.set_arbiter(wait.arbiter + 1);
    row.mutable_lacks()->Add(wait.lacks.begin(), wait.lacks.end());
  }
}

void Write(const Piece& piece, v1::SeatNote* proto) {
  Write(piece.key, proto->mutable_key());
  proto->mutable_piece()->set_seat(piece.node_rank);
  proto->mutable_piece()->set_value_bytes(piece.value_bytes);
  proto->mutable_piece()->set_index(piece.index);
  proto->mutable_piece()->set_data(*piece.bytes);
}

void Write(const Skip& skip, v1::SeatNote* proto) {
  Write(skip.key, proto->mutable_key());
  proto->set_skip(true);
}

void Write(const Decision& decision, v1::SeatNote* proto) {
  Write(decision.key, proto->mutable_key());
  proto->mutable_seats()->Add(decision.node_ranks.begin(), decision.node_ranks.end());
  proto->set_verdict(true);
}

void Write(const Grant& grant, v1::SeatNote* proto) {
  proto->mutable_seats()->Add(grant.present.begin(), grant.present.end());
  proto->mutable_grant()->set_seat(grant.node_rank);
  proto->mutable_grant()->set_tenure(grant.tenure);
  proto->mutable_grant()->set_is_late(grant.is_late);
  proto->mutable_grant()->set_memo(grant.join_info);
}

// Each Read returns whether a correct daemon could have sent the value.

bool Read(const v1::GatherKey& proto, Key* key) {
  *key = {proto.count(), Purpose{proto.purpose()}, proto.step()};
  return key->IsValid();
}

// Node ranks must ascend strictly, and be below the limit.
bool Read(const google::protobuf::RepeatedField<uint32_t>& proto,
          std::vector<uint32_t>* node_ranks) {
  node_ranks->assign(proto.begin(), proto.end());
  return std::ranges::adjacent_find(*node_ranks, std::greater_equal()) == node_ranks->end() &&
         (node_ranks->empty() || node_ranks->back() < kMachinesMax);
}

// CleanText truncates a text and removes control characters. IsValid checks that the id is set, and
// that the node rank and the counters are within their limits.
bool Read(const v1::SeatStatus& proto, MemberStatus* status) {
  *status = {.position = {.world = proto.world(),
                          .id = proto.id(),
                          .connections = proto.connections(),
                          .machines = proto.machines(),
                          .machines_min = proto.machines_min(),
                          .machines_max = proto.machines_max(),
                          .machines_needed = proto.machines_needed(),
                          .last_generation = proto.last_generation(),
                          .keeps_size = proto.keeps_size() ? 1U : 0U,
                          .is_joinable = proto.is_joinable() ? 1U : 0U,
                          .vacancies = proto.vacancies(),
                          .node_rank = proto.seat() - 1,
                          .generation = proto.generation(),
                          .tenure = proto.tenure(),
                          .first_barrier = proto.first_gate() - 1,
                          .count = proto.count(),
                          .step = proto.step(),
                          .reached_barrier = proto.reached_gate()},
             .version = proto.version(),
             .name = CleanText(proto.name(), kNameBytesMax),
             .loop = Loop{proto.loop()},
             .step_us = std::min(proto.step_us(), kCountMax),
             .awaited_barrier = proto.awaited_gate(),
             .hangs = proto.hangs(),
             .has_finished = proto.has_finished(),
             .has_left = proto.has_left(),
             .first_rank = proto.first_rank(),
             .ranks = proto.ranks(),
             .saved_step = proto.saved_step(),
             .stored_step = proto.stored_step(),
             .offered_step = proto.offered_step(),
             .was_signalled = proto.was_signalled(),
             .has_succeeded = proto.has_succeeded(),
             .keeps_going = proto.keeps_going(),
             .lost_rank = proto.lost_seat() - 1,
             .deals = proto.deals(),
             .work = {proto.dealt_step(), proto.synced_step()},
             .dropped = {proto.dropped().begin(), proto.dropped().end()}};
  for (const v1::SeatStatus::Wait& row : proto.waits()) {
    if (status->waits.size() == kWaitsMax) return false;
    Wait& wait = status->waits.emplace_back(
        Wait{.key = {}, .passed_barrier = row.passed_gate(), .arbiter = row.arbiter() - 1});
    if (!Read(row.key(), &wait.key) || !Read(row.lacks(), &wait.lacks)) return false;
  }
  return status->position.IsValid() && status->dropped.size() <= kOthersMax;
}

// Appends the note. One of an unknown kind, from a later release, is ignored.
bool Read(const v1::SeatNote& proto, std::vector<Note>* notes) {
  Key key;
  std::vector<uint32_t> node_ranks;
  if (!Read(proto.key(), &key) || !Read(proto.seats(), &node_ranks)) return false;
  if (proto.has_skip()) notes->emplace_back(Skip{key});
  if (proto.has_verdict()) notes->emplace_back(Decision{key, node_ranks});
  if (const auto& grant = proto.grant(); proto.has_grant()) {
    notes->emplace_back(Grant{.node_rank = grant.seat(),
                              .tenure = grant.tenure(),
                              .is_late = grant.is_late(),
                              .present = node_ranks,
                              .join_info = grant.memo()});
    return grant.memo().size() <= kJoinInfoBytesMax;
  }
  if (!proto.has_piece()) return true;
  const auto& piece = proto.piece();
  const uint32_t bytes = piece.value_bytes();
  notes->emplace_back(Piece{.key = key,
                            .node_rank = piece.seat(),
                            .value_bytes = bytes,
                            .index = piece.index(),
                            .bytes = std::make_shared<const std::string>(piece.data())});
  // `bytes` is the size of the whole value, which is split into PiecesOf(bytes) pieces. Each but
  // the last must have kPieceBytes.
  return bytes <= kValueBytesMax && piece.index() < PiecesOf(bytes) &&
         piece.data().size() == std::min(kPieceBytes, bytes - piece.index() * kPieceBytes);
}

}  // namespace
}  // namespace weightmesh::collective

namespace weightmesh {

// `self` is the sending daemon, and `meant_for` the receiving one. `to` is the id of a member
// there, or 0 for all of its members.
v1::Letter ToProto(const collective::MemberMessage& message) {
  v1::Letter proto;
  proto.set_protocol_version(kProtocolVersion);
  *proto.mutable_self() = ToProto(message.self);
  *proto.mutable_meant_for() = ToProto(message.meant_for);
  proto.set_to(message.to);
  collective::Write(message.status, proto.mutable_status());
  for (const collective::Note& note : message.notes) {
    std::visit([&](const auto& each) { collective::Write(each, proto.add_notes()); }, note);
  }
  return proto;
}

// Wrong builds an error, and Within prefixes an error with the name of the field.
absl::StatusOr<std::shared_ptr<const collective::MemberMessage>> MemberMessageFromProto(
    const v1::Letter& proto) {
  absl::StatusOr<NodeInfo> self = FromProto(proto.self());
  if (!self.ok()) return Within(self.status(), "Letter.self");
  collective::MemberMessage message{.self = *std::move(self),
                                    .meant_for = CalleeFromProto(proto.meant_for()),
                                    .to = proto.to(),
                                    .status = {}};
  if (!collective::Read(proto.status(), &message.status)) {
    return Wrong("Letter.status has a seat, a count or a wait beyond the limits");
  }
  for (const v1::SeatNote& note : proto.notes()) {
    if (!collective::Read(note, &message.notes)) {
      return Wrong("Letter.notes has a key, a seat or a size beyond the limits");
    }
  }
  return std::make_shared<const collective::MemberMessage>(std::move(message));
}

}  // namespace weightmesh
