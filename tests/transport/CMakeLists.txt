# The conformance suite, which every transport must pass, and tests of single transports.
add_library(weightmesh_fault_transport STATIC fault_transport.cc fault_transport.h)
target_link_libraries(weightmesh_fault_transport PUBLIC weightmesh_transport)
target_precompile_headers(weightmesh_fault_transport REUSE_FROM weightmesh_pch)

add_library(weightmesh_transport_node STATIC transport_node.cc)
target_link_libraries(weightmesh_transport_node PUBLIC weightmesh_transport)
weightmesh_compile_as_test(weightmesh_transport_node)

# Each program that links the suite instantiates it for its transports.
add_library(weightmesh_conformance OBJECT conformance_answers_test.cc conformance_reconnect_test.cc conformance_test.cc)
target_link_libraries(weightmesh_conformance PUBLIC weightmesh_transport_node)
weightmesh_compile_as_test(weightmesh_conformance)

weightmesh_tests(transport_conformance SOURCES conformance_loopback.cc
  LIBRARIES weightmesh_conformance weightmesh_fault_transport LABELS core)
weightmesh_tests(transport QUICK fault fault_seed pipe_count port_range received_frame stopped_transfer stream_links
  LIBRARIES weightmesh_transport_node weightmesh_fault_transport LABELS core)
weightmesh_tests(transport_gpu CI gpu_copies
  LIBRARIES weightmesh_transport_node GPU_DOUBLE ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2)

if(NOT WEIGHTMESH_CORE_ONLY)
  add_executable(transport_ucx_peer_process ucx_peer_process.cc)
  target_link_libraries(transport_ucx_peer_process PRIVATE weightmesh_transport_ucx)
  weightmesh_compile_as_test(transport_ucx_peer_process)

  weightmesh_tests(transport_ucx_conformance SOURCES conformance_ucx.cc
    LIBRARIES weightmesh_conformance weightmesh_transport_ucx)
  weightmesh_tests(transport_ucx
    CI data_port network_device path_report tcp_guard ucx_frames ucx_peer_death ucx_transport wanted_devices
    LIBRARIES weightmesh_transport_node weightmesh_transport_ucx ucx::ucp ucx::ucs RUNS transport_ucx_peer_process)
endif()
