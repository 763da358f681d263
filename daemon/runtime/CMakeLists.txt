# What surrounds the core, in two layers. weightmesh_edges (the core's thread, the data plane, the
# trainers) needs neither gRPC nor UCX. weightmesh_runtime has the rest, up to the whole node.
add_library(weightmesh_edges STATIC
  attach/arena_registry.cc
  attach/attach_listener.cc
  attach/attach_policy.cc
  attach/attach_server.cc
  attach/attach_server_sides.cc
  attach/blob_fetch.cc
  attach/message_reader.cc
  attach/message_writer.cc
  attach/schema_fetch.cc
  attach/snapshot_devices.cc
  attach/trainer_port.cc
  attach/trainers.cc
  attach/trainers_sides.cc
  attach/transfer_windows.cc
  loop/core_loop.cc
  loop/data_events.cc
  loop/data_plane.cc
  loop/executor.cc
  loop/heartbeat.cc
  loop/path_trials.cc
  loop/random.cc
  loop/timer.cc
  loop/tracer.cc
)
target_link_libraries(weightmesh_edges PUBLIC
  weightmesh_contracts
  weightmesh_core
  weightmesh_mem
  weightmesh_surroundings
  weightmesh_transport
  spdlog::spdlog
  Threads::Threads
)
target_precompile_headers(weightmesh_edges REUSE_FROM weightmesh_pch)

# What the process inherits, and what it can run out of.
add_library(weightmesh_surroundings STATIC
  surroundings/failure.cc
  surroundings/inherited.cc
  surroundings/shortage.cc
)
target_link_libraries(weightmesh_surroundings PUBLIC
  weightmesh_contracts absl::status absl::strings spdlog::spdlog Threads::Threads)

if(WEIGHTMESH_CORE_ONLY)
  return()
endif()

# Reads and checks the configuration; tests link it alone.
add_library(weightmesh_config STATIC
  config/config.cc
  config/config_file.cc
)
target_link_libraries(weightmesh_config PUBLIC
  weightmesh_control weightmesh_proto weightmesh_transport)
target_precompile_headers(weightmesh_config REUSE_FROM weightmesh_grpc_pch)

add_library(weightmesh_runtime STATIC
  config/command_line.cc
  config/own_address.cc
  doctor/doctor.cc
  doctor/machine.cc
  doctor/test_pulls.cc
  log/journal.cc
  log/log.cc
  log/log_file.cc
  log/stderr_sink.cc
  reach/guests.cc
  reach/lost_packets.cc
  reach/path_check.cc
  reach/port_trials.cc
  reach/router.cc
  reach/router_tunnels.cc
  reach/socket_pipe.cc
  reach/splicer.cc
  reach/tunnel_sockets.cc
  state/created_files.cc
  state/durable_file.cc
  state/members_file.cc
  state/members_keeper.cc
  state/state.cc
  http_server.cc
  launcher_link.cc
  local_users.cc
  node.cc
  node_service.cc
  notify.cc
  part_options.cc
  peer_calls.cc
  port_guard.cc
  remote_transport.cc
  seed_resolver.cc
  tls_watch.cc
  trace_reply.cc
)
set_source_files_properties(config/command_line.cc PROPERTIES ${weightmesh_runs_once})
target_link_libraries(weightmesh_runtime PUBLIC
  weightmesh_config
  weightmesh_control
  weightmesh_core
  weightmesh_edges
  weightmesh_mem
  weightmesh_proto
  weightmesh_transport
  weightmesh_transport_ucx
  weightmesh_web
  CLI11::CLI11
  spdlog::spdlog
)
target_precompile_headers(weightmesh_runtime REUSE_FROM weightmesh_grpc_pch)
