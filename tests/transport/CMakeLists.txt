# The conformance suite, which every transport must pass, and tests of single transports.
add_library(weightmesh_fault_transport STATIC fault_transport.cc fault_transport.h)
target_link_libraries(weightmesh_fault_transport PUBLIC weightmesh_transport)
target_precompile_headers(weightmesh_fault_transport REUSE_FROM weightmesh_pch)

# Each executable that links the suite instantiates it for its transports.
add_library(weightmesh_conformance OBJECT conformance.h conformance_answers_test.cc
            conformance_reconnect_test.cc conformance_test.cc transport_node.cc transport_node.h)
target_link_libraries(weightmesh_conformance PUBLIC weightmesh_transport)
set_target_properties(weightmesh_conformance PROPERTIES UNITY_BUILD OFF)
weightmesh_compile_as_test(weightmesh_conformance)

weightmesh_test(
  NAME transport_conformance_test
  SOURCES conformance_loopback.cc
  LIBRARIES weightmesh_conformance weightmesh_fault_transport
  LABELS core
  APART
  TIMEOUT 120
)

weightmesh_test(
  NAME transport_frame_test
  SOURCES port_range_test.cc received_frame_test.cc stream_links_test.cc
  LIBRARIES weightmesh_transport
  LABELS core
)

weightmesh_test(
  NAME transport_fault_test
  SOURCES fault_fixture.h fault_seed_test.cc fault_test.cc transport_node.cc transport_node.h
  LIBRARIES weightmesh_fault_transport
  LABELS core
  TIMEOUT 120
)

weightmesh_test(
  NAME transport_stopped_transfer_test
  SOURCES stopped_transfer_test.cc transport_node.cc transport_node.h
  LIBRARIES weightmesh_fault_transport
  LABELS core
  TIMEOUT 120
)

weightmesh_test(
  NAME transport_gpu_copies_test
  SOURCES gpu_copies_test.cc transport_node.cc transport_node.h
  LIBRARIES weightmesh_transport
  GPU_DOUBLE
  ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2
)

if(NOT WEIGHTMESH_CORE_ONLY)
  # UCX replaces memory functions, which ThreadSanitizer does, too, so both cannot be used together.
  set(ucx_environment "")
  if(WEIGHTMESH_SANITIZER STREQUAL "thread")
    set(ucx_environment UCX_MEM_EVENTS=n)
  endif()

  weightmesh_test(
    NAME transport_ucx_conformance_test
    SOURCES conformance_ucx.cc
    LIBRARIES weightmesh_conformance weightmesh_transport_ucx
    APART
    ENVIRONMENT ${ucx_environment}
    TIMEOUT 300
  )

  weightmesh_test(
    NAME transport_ucx_test
    SOURCES data_port_test.cc network_device_test.cc path_report_test.cc tcp_guard_test.cc
            transport_node.cc transport_node.h ucx_forger.h ucx_frames_test.cc
            ucx_transport_test.cc wanted_devices_test.cc
    LIBRARIES weightmesh_transport_ucx ucx::ucp ucx::ucs
    ENVIRONMENT ${ucx_environment}
    TIMEOUT 300
  )

  add_executable(transport_ucx_peer_process ucx_peer_process.cc)
  target_link_libraries(transport_ucx_peer_process PRIVATE weightmesh_transport_ucx)

  weightmesh_test(
    NAME transport_ucx_peer_death_test
    SOURCES transport_node.cc transport_node.h ucx_peer_death_test.cc
    LIBRARIES weightmesh_transport_ucx
    ENVIRONMENT ${ucx_environment}
    TIMEOUT 300
  )
  target_compile_definitions(transport_ucx_peer_death_test PRIVATE
    UCX_PEER_PROCESS="$<TARGET_FILE:transport_ucx_peer_process>")
  add_dependencies(transport_ucx_peer_death_test transport_ucx_peer_process)
endif()
