# The control plane: gRPC services, clients and conversion. gRPC stays inside the .cc files.

# Addresses, channels and JSON: what the command line tool needs, too.
add_library(weightmesh_channel STATIC
  base/address.cc
  base/json.cc
  base/socket_owners.cc
  channel/channel.cc
  channel/grpc_log.cc
  channel/proxy.cc
  channel/tls_channel.cc
  tls/certificate.cc
  tls/handshake.cc
  tls/identity.cc
  tls/new_certificates.cc
  tls/own_certificate.cc
  tls/tls_files.cc
  tls/token.cc
)
target_link_libraries(weightmesh_channel
  PUBLIC absl::status absl::statusor absl::strings absl::time OpenSSL::SSL OpenSSL::Crypto
  PRIVATE weightmesh_core weightmesh_proto)
target_precompile_headers(weightmesh_channel REUSE_FROM weightmesh_grpc_pch)

add_library(weightmesh_control STATIC
  access/access.cc
  access/gatekeeper.cc
  access/plaintext.cc
  access/refused_callers.cc
  access/tls_port.cc
  base/bind_failure.cc
  mesh/convert_mesh.cc
  mesh/convert_statistics.cc
  convert/convert_member.cc
  convert/convert_links.cc
  convert/convert_peer.cc
  peer/dialed_pipe.cc
  peer/peer_client.cc
  peer/peer_service.cc
  peer/pipe_call.cc
  peer/pipe_message.cc
  convert/protocol_version.cc
  peer/served_pipes.cc
  watch/event_log.cc
  watch/watch_call.cc
  watch/watch_feed.cc
  watch/watched_state.cc
  watch/watches.cc
  mesh_service.cc
  server.cc
)
target_link_libraries(weightmesh_control PUBLIC
  weightmesh_channel
  weightmesh_core
  weightmesh_proto
  absl::flat_hash_map
  absl::flat_hash_set
)
target_precompile_headers(weightmesh_control REUSE_FROM weightmesh_grpc_pch)
set_source_files_properties(convert/protocol_version.cc PROPERTIES
  COMPILE_DEFINITIONS WEIGHTMESH_VERSION="${PROJECT_VERSION}" SKIP_PRECOMPILE_HEADERS ON)
