# Tests of the control plane: conversion, and the services over real gRPC on loopback.
add_library(weightmesh_fake_mesh STATIC
  asked_mesh.cc
  asked_mesh.h
  fake_mesh.cc
  fake_mesh.h
  samples.cc
  samples.h
  stalling_proxy.cc
  stalling_proxy.h
)
target_link_libraries(weightmesh_fake_mesh PUBLIC weightmesh_control)
weightmesh_compile_as_test(weightmesh_fake_mesh)
if(WEIGHTMESH_SANITIZER STREQUAL "thread")
  # An object file, so that its functions replace those of the libraries.
  add_library(weightmesh_visible_grpc OBJECT ../sanitizers/visible_grpc.cc)
  target_link_libraries(weightmesh_visible_grpc PRIVATE gRPC::grpc++ absl::synchronization)
  target_link_libraries(weightmesh_fake_mesh
    INTERFACE weightmesh_visible_grpc $<TARGET_OBJECTS:weightmesh_visible_grpc>)
endif()

weightmesh_test(NAME control_convert_test
  SOURCES convert_mesh_test.cc convert_peer_test.cc event_log_test.cc grpc_log_test.cc
          watched_state_test.cc
  LIBRARIES weightmesh_fake_mesh)

weightmesh_test(NAME control_address_test
  SOURCES address_test.cc
  LIBRARIES weightmesh_control)

weightmesh_test(NAME control_services_test
  SOURCES await.h peer_client_test.cc server_test.cc services_test.cc
  LIBRARIES weightmesh_fake_mesh
  TIMEOUT 120)

weightmesh_test(NAME control_watch_test
  SOURCES event_stream.h watch_feed_test.cc watch_limits_test.cc watch_test.cc
  LIBRARIES weightmesh_fake_mesh
  TIMEOUT 120)

weightmesh_test(NAME control_bad_input_test
  SOURCES bad_input_test.cc
  LIBRARIES weightmesh_fake_mesh
  TIMEOUT 120)

weightmesh_test(NAME control_stream_test
  SOURCES stream_daemon.h stream_test.cc
  LIBRARIES weightmesh_conformance weightmesh_fake_mesh
  TIMEOUT 120)

# Not under ThreadSanitizer: it cannot see how OpenSSL, which is not built for it, orders its threads.
if(NOT WEIGHTMESH_SANITIZER STREQUAL "thread")
  weightmesh_test(NAME control_tls_test
    SOURCES tls_access_test.cc tls_test.cc
    LIBRARIES weightmesh_fake_mesh
    TIMEOUT 120
    APART)
  weightmesh_test(NAME control_stream_tls_test
    SOURCES stream_daemon.h stream_tls_test.cc
    LIBRARIES weightmesh_conformance weightmesh_fake_mesh
    TIMEOUT 120)
endif()
