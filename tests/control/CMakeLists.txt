# Tests of the control plane: conversion, and the services over real gRPC on loopback.
add_library(weightmesh_fake_mesh STATIC
  asked_mesh.cc
  fake_mesh.cc
  samples.cc
  stalling_proxy.cc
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

weightmesh_tests(control
  CI address bad_input convert_job convert_member convert_mesh convert_peer convert_steering event_log grpc_log peer_client server
        services socket_owners watch watch_feed watch_limits watched_state
  LIBRARIES weightmesh_fake_mesh)
weightmesh_tests(control_stream SOURCES pipe_message_test.cc stream_test.cc
  LIBRARIES weightmesh_conformance weightmesh_fake_mesh)

# Not under ThreadSanitizer: it cannot see how OpenSSL, which is not built for it, orders its threads.
if(NOT WEIGHTMESH_SANITIZER STREQUAL "thread")
  weightmesh_tests(control_tls CI tls tls_access token LIBRARIES weightmesh_fake_mesh)
  weightmesh_tests(control_stream_tls SOURCES stream_tls_test.cc LIBRARIES weightmesh_conformance weightmesh_fake_mesh)
endif()
