# The transport over UCX; no other folder uses UCX.
add_library(weightmesh_transport_ucx STATIC
  command_queue.h
  contain_ucx.cc
  contain_ucx.h
  data_port.cc
  data_port.h
  data_thread.cc
  data_thread.h
  endpoint.cc
  endpoint.h
  frames.cc
  links.cc
  locked_memory.cc
  locked_memory.h
  network_choice.cc
  network_choice.h
  network_device.cc
  network_device.h
  path_report.cc
  pushes.cc
  path_report.h
  printed_by_ucx.h
  route_guard.cc
  route_guard.h
  slot_pool.h
  tcp_guard.cc
  tcp_guard.h
  tcp_timeout.h
  token_table.h
  traits.cc
  traits.h
  ucx_defaults.cc
  ucx_defaults.h
  ucx_settings.cc
  ucx_settings.h
  ucx_transport.cc
  ucx_transport.h
  ucx_worker.cc
  ucx_worker.h
  wanted_devices.cc
  wanted_devices.h
  wireup_guard.cc
  wireup_guard.h
)
target_link_libraries(weightmesh_transport_ucx
  PUBLIC weightmesh_transport
  PRIVATE ucx::ucp ucx::ucs absl::algorithm_container ${CMAKE_DL_LIBS}
)
# The guards replace these functions also in another release of UCX than that of the build.
target_link_options(weightmesh_transport_ucx INTERFACE LINKER:--export-dynamic-symbol=ucs_netlink_is_best_route
                    LINKER:--export-dynamic-symbol=ucp_ep_err_pending_purge)
target_precompile_headers(weightmesh_transport_ucx REUSE_FROM weightmesh_pch)
