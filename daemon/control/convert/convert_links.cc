// Converts the messages with which two daemons set up their data link to and from protobuf.
// Addresses and sizes from a peer are validated, and an error names the field.
//
// - An *offer* lists a daemon's transports (*paths*: RDMA, TCP and the gRPC stream), with the
//   address of each, or the problem that keeps it from being used. The request and the reply of the
//   call Connect both carry one.
// - A *hello* opens a *pipe*, a bidirectional gRPC stream that carries *frames* of weights, or a
//   tunnel to a daemon that cannot be dialed.
// - A *ticket* tells such a daemon to dial one tunnel.
//
// The checks come from field_checks.h. CheckText and CheckCount reject what exceeds a limit, while
// CleanText truncates it. Wrong builds an error, and Within prefixes one with a field's name.
#include "daemon/control/convert/convert_links.h"

#include <string>
#include <utility>

#include "daemon/control/base/address.h"
#include "daemon/control/base/message_limits.h"
#include "daemon/control/convert/convert_peer.h"
#include "daemon/control/convert/field_checks.h"
#include "daemon/control/convert/protocol_version.h"

namespace weightmesh {
namespace {

absl::Status CheckHostPort(absl::string_view field, const std::string& address) {
  absl::Status text = CheckText(field, address, kControlAddressBytesMax);
  if (!text.ok()) return text;
  const absl::Status parsed = ParseHostPort(address).status();
  return parsed.ok() ? parsed : Within(parsed, field);
}

// `Proto` is ConnectRequest or ConnectReply, which have the same fields for an offer.
template <typename Proto>
Proto OfferToProto(const LinkOffer& offer) {
  Proto proto;
  *proto.mutable_self() = ToProto(offer.self);
  proto.set_transport_address(offer.transport_address);
  proto.set_transport_kind(offer.transport_kind);
  proto.set_token(offer.token);  // the peer must put it on every frame to the sender
  // Behind NAT: the address of the sender's own interface. Otherwise empty.
  proto.set_inner_address(offer.inner_address);
  if (!offer.paths.has_value()) return proto;
  for (const DataPath path : kDataPaths) {
    const PathOffer& one = (*offer.paths)[path];
    v1::PathOffer* row = proto.add_paths();
    row->set_name(std::string(PathName(path)));
    row->set_problem(one.problem);
    row->set_address(one.address);
    row->set_traits(one.traits);  // opaque; the transport compares them with its own
    // The addresses at which this transport accepts connections.
    for (const std::string& listener : one.listeners) row->add_listeners(listener);
  }
  return proto;
}

// A path with a problem is not offered, so its other fields do not matter.
absl::StatusOr<PathOffer> PathFromProto(const v1::PathOffer& proto) {
  if (!proto.problem().empty())
    return PathOffer{.problem = CleanText(proto.problem(), kReasonBytesMax)};
  absl::Status status = CheckCount("address", proto.address().size(), kTransportAddressBytesMax);
  status.Update(CheckCount("traits", proto.traits().size(), kReasonBytesMax));
  status.Update(CheckCount("listeners", proto.listeners_size(), kDataAddressesMax));
  for (const std::string& listener : proto.listeners()) {
    if (status.ok()) status = CheckHostPort("listeners", listener);
  }
  if (!status.ok()) return status;
  return PathOffer{.problem = "",
                   .address = proto.address(),
                   .traits = proto.traits(),
                   .listeners = {proto.listeners().begin(), proto.listeners().end()}};
}

// Reads the list of paths. A daemon without a choice of paths sends none, and has only the
// transport of transport_address. A path that a list leaves out counts as unavailable at that
// daemon. A path with an unknown name is ignored.
template <typename Proto>
absl::Status PathsFromProto(const Proto& proto, LinkOffer* offer) {
  if (proto.paths().empty()) return absl::OkStatus();
  ByPath<PathOffer>& paths = offer->paths.emplace();
  for (PathOffer& path : paths.values) path.problem = "it does not offer this path";
  for (const v1::PathOffer& row : proto.paths()) {
    const std::optional<DataPath> path = PathNamed(row.name());
    if (!path.has_value()) continue;
    absl::StatusOr<PathOffer> read = PathFromProto(row);
    if (!read.ok()) return Within(read.status(), "path ", row.name());
    paths[*path] = *std::move(read);
  }
  offer->inner_address = proto.inner_address();
  return proto.inner_address().empty() ? absl::OkStatus()
                                       : CheckHostPort("inner_address", proto.inner_address());
}

// `message` is the name of the message, for errors.
template <typename Proto>
absl::StatusOr<LinkOffer> OfferFromProto(const Proto& proto, absl::string_view message) {
  LinkOffer offer;
  absl::StatusOr<NodeInfo> self = FromProto(proto.self());
  if (!self.ok()) return Within(self.status(), message, ".self");
  offer.self = *std::move(self);
  absl::Status status = CheckText("transport_kind", proto.transport_kind(), kTransportKindBytesMax);
  const size_t address_bytes = proto.transport_address().size();
  if (address_bytes < 1 || address_bytes > kTransportAddressBytesMax) {
    status.Update(Wrong("transport_address has ", address_bytes, " bytes; 1 to ",
                        kTransportAddressBytesMax, " are allowed"));
  }
  if (proto.token() == 0) status.Update(Wrong("token is missing or zero"));
  status.Update(PathsFromProto(proto, &offer));
  if (!status.ok()) return Within(status, message);
  offer.transport_address = proto.transport_address();
  offer.transport_kind = proto.transport_kind();
  offer.token = proto.token();
  return offer;
}

}  // namespace

// `meant_for` names the daemon that the caller expects, because another one may have taken its
// address.
v1::ConnectRequest ToConnectRequest(const LinkOffer& offer) {
  auto proto = OfferToProto<v1::ConnectRequest>(offer);
  proto.set_protocol_version(kProtocolVersion);
  *proto.mutable_meant_for() = ToProto(offer.meant_for);
  return proto;
}

v1::ConnectReply ToConnectReply(const LinkOffer& offer) {
  return OfferToProto<v1::ConnectReply>(offer);
}

absl::StatusOr<LinkOffer> FromProto(const v1::ConnectRequest& proto) {
  absl::StatusOr<LinkOffer> offer = OfferFromProto(proto, "ConnectRequest");
  if (offer.ok()) offer->meant_for = CalleeFromProto(proto.meant_for());
  return offer;
}

absl::StatusOr<LinkOffer> FromProto(const v1::ConnectReply& proto) {
  return OfferFromProto(proto, "ConnectReply");
}

v1::PipeHello ToProto(const PipeRequest& request) {
  v1::PipeHello proto;
  proto.set_protocol_version(kProtocolVersion);
  *proto.mutable_self() = ToProto(request.self);
  *proto.mutable_meant_for() = ToProto(request.meant_for);
  // For a tunnel: the daemon to which it leads, which is the callee or a third one.
  *proto.mutable_target() = ToProto(request.target.node);
  proto.set_target_address(request.target.address);
  proto.set_bulk(request.bulk);      // the tunnel is for weights, so no calls may share it
  proto.set_ticket(request.ticket);  // not 0 if the caller dials a tunnel that was asked of it
  return proto;
}

absl::StatusOr<PipeRequest> FromProto(const v1::PipeHello& proto) {
  absl::StatusOr<NodeInfo> self = FromProto(proto.self());
  if (!self.ok()) return Within(self.status(), "PipeHello.self");
  PipeRequest request{.self = *std::move(self),
                      .meant_for = CalleeFromProto(proto.meant_for()),
                      .target = Callee{.node = CalleeFromProto(proto.target()), .address = ""},
                      .bulk = proto.bulk(),
                      .ticket = proto.ticket()};
  // Only a tunnel has a target.
  if (request.target.node.IsZero()) return request;
  absl::Status address = CheckHostPort("PipeHello.target_address", proto.target_address());
  if (!address.ok()) return address;
  request.target.address = proto.target_address();
  return request;
}

// A daemon that cannot be dialed keeps the call AwaitTunnels open at this one. The reply has a
// ticket for each tunnel that it should dial. `needless` tells it to stop calling, because it can
// be dialed after all.
v1::AwaitTunnelsReply ToProto(const TunnelTickets& tickets) {
  v1::AwaitTunnelsReply proto;
  proto.set_needless(tickets.needless);
  for (const TunnelTickets::Ticket& ticket : tickets.tickets) {
    v1::TunnelTicket* row = proto.add_tickets();
    row->set_ticket(ticket.id);
    row->set_bulk(ticket.bulk);
  }
  return proto;
}

absl::StatusOr<TunnelTickets> FromProto(const v1::AwaitTunnelsReply& proto) {
  absl::Status count = CheckCount("AwaitTunnelsReply.tickets", proto.tickets_size(), kTicketsMax);
  if (!count.ok()) return count;
  TunnelTickets tickets{.tickets = {}, .needless = proto.needless()};
  for (const v1::TunnelTicket& row : proto.tickets()) {
    // Zero stands for no ticket.
    if (row.ticket() == 0) return Wrong("AwaitTunnelsReply has a ticket that is zero");
    tickets.tickets.push_back({row.ticket(), row.bulk()});
  }
  return tickets;
}

// Rejects a message with too many or too large frames, which bounds what a peer can make this
// daemon store.
absl::Status CheckFrames(const v1::PipeMessage& message) {
  absl::Status status = CheckCount("PipeMessage.frames", message.frames_size(), kPipeFramesMax);
  for (const v1::PipeFrame& frame : message.frames()) {
    if (!status.ok()) break;
    if (frame.head().size() + frame.data().size() <= kPipeFrameBytesMax) continue;
    status = Wrong("a PipeFrame has more than ", kPipeFrameBytesMax, " bytes");
  }
  return status;
}

}  // namespace weightmesh
