# Tests of the daemon's runtime: executor, attach socket and trainer ports.
add_library(weightmesh_mini_mesh STATIC mini_mesh.cc)
target_link_libraries(weightmesh_mini_mesh PUBLIC weightmesh_edges weightmesh_fault_transport)
weightmesh_compile_as_test(weightmesh_mini_mesh)
# With the client library's objects, so that the sanitizers see both sides of the arena.
set(mini_mesh weightmesh_mini_mesh weightmesh_client_objects)

weightmesh_tests(runtime
  CI attach_limits attach_listener attach_policy attach_sequences attach_server blob_fetch data_events
        data_plane executor heartbeat message_reader race registration schema_fetch snapshot_devices timer tracer
        trainer_port
  SOURCES attach/attach_world.cc LIBRARIES ${mini_mesh} LABELS core)

weightmesh_tests(runtime_gpu CI gpu_replicas gpu_snapshots SOURCES snapshot_trainer.cc
  LIBRARIES ${mini_mesh} weightmesh_cuda_driver GPU_DOUBLE ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2)

if(WEIGHTMESH_CORE_ONLY)
  return()
endif()

weightmesh_tests(runtime_node CI doctor journal LIBRARIES weightmesh_runtime)

if(ucx_with_cuda)
  weightmesh_tests(runtime_gpu_ucx CI gpu_ucx SOURCES snapshot_trainer.cc
    LIBRARIES weightmesh_mini_mesh weightmesh_transport_ucx weightmesh_cuda_driver
    GPU UCX_WITH_CUDA ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2)
endif()

# It replaces operator new, as a sanitizer does, so both cannot be used together.
if(NOT WEIGHTMESH_SANITIZER)
  weightmesh_tests(runtime_allocation ALL allocation SOURCES counting_new.cc
    LIBRARIES ${mini_mesh} weightmesh_transport_ucx)
  # In a unity build g++ warns that this operator delete frees memory from malloc.
  set_source_files_properties(counting_new.cc PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
  # So that the call stacks of a failure have function names.
  set_target_properties(runtime_allocation_tests PROPERTIES ENABLE_EXPORTS ON)
endif()
