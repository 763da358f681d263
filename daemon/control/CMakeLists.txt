# The control plane: gRPC services, clients and conversion. gRPC stays inside the .cc files.

# Addresses, channels and JSON: what the command line tool needs, too.
add_library(weightmesh_channel STATIC
  base/address.cc
  base/address.h
  base/json.cc
  base/json.h
  channel/channel.cc
  channel/channel.h
  channel/connection_failure.h
  channel/grpc_log.cc
  channel/grpc_log.h
  channel/tls_channel.cc
  channel/tls_channel.h
  tls/certificate.cc
  tls/certificate.h
  tls/handshake.cc
  tls/handshake.h
  tls/identity.cc
  tls/identity.h
  tls/new_certificates.cc
  tls/new_certificates.h
  tls/openssl_ptr.h
  tls/own_certificate.cc
  tls/own_certificate.h
  tls/tls_files.cc
  tls/tls_files.h
)
target_link_libraries(weightmesh_channel
  PUBLIC absl::status absl::statusor absl::strings absl::time OpenSSL::SSL OpenSSL::Crypto
  PRIVATE weightmesh_core weightmesh_proto)
target_precompile_headers(weightmesh_channel REUSE_FROM weightmesh_grpc_pch)

add_library(weightmesh_control STATIC
  access/access.cc
  access/access.h
  access/gatekeeper.cc
  access/gatekeeper.h
  access/plaintext.cc
  access/plaintext.h
  access/refused_callers.cc
  access/refused_callers.h
  access/tls_port.cc
  access/tls_port.h
  base/bind_failure.cc
  base/bind_failure.h
  base/message_limits.h
  base/unary_reply.h
  mesh/convert_mesh.cc
  mesh/convert_mesh.h
  mesh/convert_statistics.cc
  mesh/mesh_source.h
  peer/convert_links.cc
  peer/convert_links.h
  peer/convert_peer.h
  peer/convert_peer_from_proto.cc
  peer/convert_peer_to_proto.cc
  peer/dialed_pipe.cc
  peer/dialed_pipe.h
  peer/field_checks.h
  peer/link_offer.h
  peer/lru_cache.h
  peer/peer_client.cc
  peer/peer_client.h
  peer/peer_handler.h
  peer/peer_service.cc
  peer/peer_service.h
  peer/pipe_call.cc
  peer/pipe_call.h
  peer/pipe_handler.h
  peer/protocol_version.cc
  peer/protocol_version.h
  peer/schema_part.h
  peer/served_pipes.cc
  peer/served_pipes.h
  watch/event_log.cc
  watch/event_log.h
  watch/watch_call.cc
  watch/watch_call.h
  watch/watch_feed.cc
  watch/watch_feed.h
  watch/watch_limits.h
  watch/watched_state.cc
  watch/watched_state.h
  watch/watches.cc
  watch/watches.h
  mesh_service.cc
  mesh_service.h
  server.cc
  server.h
)
target_link_libraries(weightmesh_control PUBLIC
  weightmesh_channel
  weightmesh_core
  weightmesh_proto
  absl::flat_hash_map
  absl::flat_hash_set
)
target_precompile_headers(weightmesh_control REUSE_FROM weightmesh_grpc_pch)
