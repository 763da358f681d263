// Converts the messages that daemons exchange for the collectives of `weightmesh run --ddp`, and
// validates those from peers. A message has the *status* of one machine, and any number of *notes*.
#include <algorithm>
#include <functional>
#include <utility>

#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/peer_maps.h"

namespace weightmesh::collective {
namespace {

void Write(const Piece& piece, v1::MemberNote* proto) {
  *proto->mutable_piece() = weightmesh::Encode<v1::MemberNote::Piece>(piece);
  proto->mutable_piece()->set_data(*piece.bytes);
}
void Write(const Skip& skip, v1::MemberNote* proto) {
  *proto->mutable_skip() = weightmesh::Encode<v1::GatherKey>(skip.key);
}
void Write(const Decision& decision, v1::MemberNote* proto) {
  *proto->mutable_decision() = weightmesh::Encode<v1::MemberNote::Decision>(decision);
}
void Write(const Grant& grant, v1::MemberNote* proto) {
  *proto->mutable_grant() = weightmesh::Encode<v1::MemberNote::Grant>(grant);
}

// Node ranks must ascend strictly, and be below the limit.
bool AreNodeRanks(const std::vector<uint32_t>& node_ranks) {
  return std::ranges::adjacent_find(node_ranks, std::greater_equal()) == node_ranks.end() &&
         (node_ranks.empty() || node_ranks.back() < kMachinesMax);
}

bool IsValid(const MemberStatus& status) {
  const auto is_valid = [](const Wait& wait) {
    return wait.key.IsValid() && AreNodeRanks(wait.lacks);
  };
  return status.position.IsValid() && status.dropped.size() <= kOthersMax &&
         status.waits.size() <= kWaitsMax && std::ranges::all_of(status.waits, is_valid);
}

// Empty if no correct daemon could have sent the note.
std::optional<Note> ReadNote(const v1::MemberNote& proto) {
  if (proto.has_skip()) {
    const Skip skip{weightmesh::Decode<Key>(proto.skip())};
    if (skip.key.IsValid()) return skip;
  } else if (proto.has_decision()) {
    auto decision = weightmesh::Decode<Decision>(proto.decision());
    if (decision.key.IsValid() && AreNodeRanks(decision.node_ranks)) return decision;
  } else if (proto.has_grant()) {
    auto grant = weightmesh::Decode<Grant>(proto.grant());
    if (AreNodeRanks(grant.present) && grant.join_info.size() <= kJoinInfoBytesMax) return grant;
  } else if (proto.has_piece()) {
    auto piece = weightmesh::Decode<Piece>(proto.piece());
    piece.bytes = std::make_shared<const std::string>(proto.piece().data());
    // Each piece of a value but the last must have kPieceBytes.
    const uint32_t whole = piece.value_bytes;
    if (piece.key.IsValid() && whole <= kValueBytesMax && piece.index < PiecesOf(whole) &&
        piece.bytes->size() == std::min(kPieceBytes, whole - piece.index * kPieceBytes)) {
      return piece;
    }
  }
  return std::nullopt;
}

}  // namespace
}  // namespace weightmesh::collective

namespace weightmesh {

v1::MemberMessage ToProto(const collective::MemberMessage& message) {
  auto proto = Encode<v1::MemberMessage>(message);
  for (const collective::Note& note : message.notes) {
    std::visit([&](const auto& each) { collective::Write(each, proto.add_notes()); }, note);
  }
  return proto;
}

absl::StatusOr<std::shared_ptr<const collective::MemberMessage>> MemberMessageFromProto(
    const v1::MemberMessage& proto) {
  auto message = Decode<collective::MemberMessage>(proto);
  if (absl::Status self = CheckNode("MemberMessage.self", message.self); !self.ok()) return self;
  if (!collective::IsValid(message.status))
    return Wrong("MemberMessage.status has a node rank, a count or a wait beyond the limits");
  for (const v1::MemberNote& row : proto.notes()) {
    std::optional<collective::Note> note = collective::ReadNote(row);
    if (!note.has_value())
      return Wrong("MemberMessage.notes has a key, a node rank or a size beyond the limits");
    message.notes.push_back(*std::move(note));
  }
  return std::make_shared<const collective::MemberMessage>(std::move(message));
}

}  // namespace weightmesh
