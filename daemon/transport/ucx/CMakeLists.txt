# The transport over UCX; no other folder uses UCX.
add_library(weightmesh_transport_ucx STATIC
  guards/contain_ucx.cc
  data_port.cc
  data_thread.cc
  endpoint.cc
  frames.cc
  links.cc
  guards/locked_memory.cc
  network_choice.cc
  network_device.cc
  path_report.cc
  pushes.cc
  guards/route_guard.cc
  guards/tcp_guard.cc
  traits.cc
  ucx_defaults.cc
  ucx_settings.cc
  ucx_transport.cc
  ucx_worker.cc
  wanted_devices.cc
  guards/wireup_guard.cc
)
target_link_libraries(weightmesh_transport_ucx
  PUBLIC weightmesh_transport
  PRIVATE ucx::ucp ucx::ucs absl::algorithm_container ${CMAKE_DL_LIBS}
)
# The guards replace these functions also in another release of UCX than that of the build.
target_link_options(weightmesh_transport_ucx INTERFACE LINKER:--export-dynamic-symbol=ucs_netlink_is_best_route
                    LINKER:--export-dynamic-symbol=ucp_ep_err_pending_purge)
target_precompile_headers(weightmesh_transport_ucx REUSE_FROM weightmesh_pch)
