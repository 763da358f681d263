# Tests of the daemon's runtime: executor, attach socket and trainer ports. They need neither gRPC nor UCX, so
# they can run under all sanitizers.
weightmesh_test(
  NAME runtime_executor_test
  SOURCES executor_test.cc heartbeat_test.cc timer_test.cc tracer_test.cc
  LIBRARIES weightmesh_edges
  LABELS core
)

weightmesh_test(
  NAME runtime_attach_test
  SOURCES attach_limits_test.cc attach_listener_test.cc attach_policy_test.cc
          attach_server_fixture.h attach_server_test.cc message_reader_test.cc test_trainer.h
  LIBRARIES weightmesh_edges
  LABELS core
)

# Not with ThreadSanitizer, because it has one thread only.
if(NOT WEIGHTMESH_SANITIZER STREQUAL "thread")
  weightmesh_test(
    NAME runtime_attach_sequences_test
    SOURCES attach_sequences_test.cc attach_world.cc attach_world.h
    LIBRARIES weightmesh_edges
    LABELS core
  )
endif()

weightmesh_test(
  NAME runtime_data_events_test
  SOURCES data_events_test.cc data_plane_test.cc
  LIBRARIES weightmesh_edges
  LABELS core
)

weightmesh_test(
  NAME runtime_trainer_port_test
  SOURCES snapshot_devices_test.cc trainer_port_test.cc
  LIBRARIES weightmesh_edges
  LABELS core
)

# Links the client library statically, so that the sanitizers see both sides of the arena.
weightmesh_test(
  NAME runtime_race_test
  SOURCES mini_mesh.cc mini_mesh.h race_test.cc
  LIBRARIES weightmesh_edges weightmesh_fault_transport weightmesh_client_objects
  LABELS core
  TIMEOUT 300
)

weightmesh_test(
  NAME runtime_registration_test
  SOURCES mini_mesh.cc mini_mesh.h registration_test.cc test_trainer.h
  LIBRARIES weightmesh_edges weightmesh_fault_transport weightmesh_client_objects
  LABELS core
)

weightmesh_test(
  NAME runtime_conversation_test
  SOURCES conversation_test.cc mini_mesh.cc mini_mesh.h test_trainer.h
  LIBRARIES weightmesh_edges weightmesh_fault_transport
  LABELS core
)
target_compile_definitions(runtime_conversation_test PRIVATE
  WEIGHTMESH_CONVERSATIONS="${CMAKE_CURRENT_SOURCE_DIR}/conversations")

weightmesh_test(
  NAME runtime_gpu_snapshots_test
  SOURCES gpu_replicas_test.cc gpu_snapshots_test.cc mini_mesh.cc mini_mesh.h snapshot_trainer.cc
          snapshot_trainer.h test_trainer.h
  LIBRARIES weightmesh_edges weightmesh_fault_transport weightmesh_client_objects weightmesh_cuda_driver
  GPU_DOUBLE
  ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2
)

weightmesh_test(
  NAME runtime_fetch_test
  SOURCES blob_fetch_test.cc schema_fetch_test.cc
  LIBRARIES weightmesh_edges
  LABELS core
)

if(NOT WEIGHTMESH_CORE_ONLY)
  # UCX's memory hooks run as a thread ends, when ThreadSanitizer no longer knows it.
  set(ucx_environment "")
  if(WEIGHTMESH_SANITIZER STREQUAL "thread")
    set(ucx_environment ENVIRONMENT UCX_MEM_EVENTS=n)
  endif()
  weightmesh_test(
    NAME runtime_doctor_test
    SOURCES doctor_test.cc
    LIBRARIES weightmesh_runtime
    ${ucx_environment}
  )

  weightmesh_test(
    NAME runtime_journal_test
    SOURCES journal_test.cc
    LIBRARIES weightmesh_runtime
  )

  if(ucx_with_cuda)
    weightmesh_test(
      NAME runtime_gpu_ucx_test
      SOURCES gpu_ucx_test.cc mini_mesh.cc mini_mesh.h snapshot_trainer.cc snapshot_trainer.h
              test_trainer.h
      LIBRARIES weightmesh_edges weightmesh_fault_transport weightmesh_transport_ucx weightmesh_cuda_driver
      GPU UCX_WITH_CUDA
      ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2
    )
  endif()
endif()

# It replaces operator new, as a sanitizer does, so both cannot be used together.
if(NOT WEIGHTMESH_CORE_ONLY AND NOT WEIGHTMESH_SANITIZER)
  weightmesh_test(
    NAME runtime_allocation_test
    SOURCES allocation_test.cc counting_new.cc counting_new.h mini_mesh.cc mini_mesh.h
    LIBRARIES weightmesh_edges weightmesh_fault_transport weightmesh_client_objects weightmesh_transport_ucx
  )
  # In a unity build g++ warns that this operator delete frees memory from malloc.
  set_source_files_properties(counting_new.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  # So that the call stacks of a failure have function names.
  set_target_properties(runtime_allocation_test PROPERTIES ENABLE_EXPORTS ON)
endif()
