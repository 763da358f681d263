# Tests with real daemons and trainers on loopback, which are killed and stopped.
add_library(weightmesh_fault_config STATIC fault_config.cc)
target_link_libraries(weightmesh_fault_config PUBLIC weightmesh_fault_transport weightmesh_proto)

add_executable(weightmeshd_with_faults weightmeshd_with_faults.cc)
target_link_libraries(weightmeshd_with_faults PRIVATE weightmesh_daemon weightmesh_fault_config)
set_target_properties(weightmeshd_with_faults PROPERTIES
  RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)

add_executable(gossip_trainer gossip_trainer.cc marked_training.cc)
target_link_libraries(gossip_trainer PRIVATE weightmesh CLI11::CLI11)

if(WEIGHTMESH_GPU_DOUBLE)
  add_executable(gossip_trainer_on_gpu $<TARGET_OBJECTS:gossip_trainer>)
  target_link_libraries(gossip_trainer_on_gpu PRIVATE weightmesh weightmesh_weights_on_gpu)
endif()

add_library(weightmesh_process_testing STATIC
  testing/child.cc
  testing/daemon.cc
  testing/footprint.cc
  testing/marks.cc
  testing/mesh.cc
  testing/programs.cc
  testing/reference.cc
  testing/trainers.cc
)
target_link_libraries(weightmesh_process_testing PUBLIC
  GTest::gtest
  weightmesh_client_objects
  weightmesh_core
  weightmesh_proto
  weightmesh_test_paths
)
weightmesh_compile_as_test(weightmesh_process_testing)
set_source_files_properties(testing/programs.cc PROPERTIES
  COMPILE_DEFINITIONS "GPU_DOUBLE=\"${WEIGHTMESH_GPU_DOUBLE}\"" SKIP_PRECOMPILE_HEADERS ON)
# It computes whole runs.
set_source_files_properties(testing/reference.cc PROPERTIES COMPILE_OPTIONS -O2 SKIP_PRECOMPILE_HEADERS ON)
add_dependencies(weightmesh_process_testing weightmeshd weightmeshctl weightmeshd_with_faults gossip_trainer)
if(WEIGHTMESH_GPU_DOUBLE)
  add_dependencies(weightmesh_process_testing gossip_trainer_on_gpu gpu_double)
endif()

weightmesh_tests(process
  CI attach bit_identity consensus fault join slow_trainer small_mesh start tls LONG hostile_peer
  LIBRARIES weightmesh_process_testing weightmesh_control weightmesh_transport_ucx ucx::ucp ucx::ucs)

# A sanitizer needs /proc, descriptors and much address space itself, and slows sixteen processes down.
if(NOT WEIGHTMESH_SANITIZER)
  set(without_sanitizer CI chaos surroundings trainer_surroundings ALL leak_chaos)
endif()
weightmesh_tests(process_more
  CI alone bad_start draining fail_over fault_config held_up http membership outcome poison
     resources standstill steps torn trace watch
  LONG letter
  ALL leak_peers leak_trainers scribble
  ${without_sanitizer}
  LIBRARIES weightmesh_process_testing weightmesh_fault_config weightmesh_control weightmesh_transport_ucx
            PkgConfig::cpp_httplib letter_training
  RUNS letter_trainer)

weightmesh_tests(process_steering CI steering LIBRARIES weightmesh_process_testing)
weightmesh_tests(process_streaming CI course streaming LIBRARIES weightmesh_process_testing)
weightmesh_tests(process_streaming_gpu CI course streaming OBJECTS_OF process_streaming
  LIBRARIES weightmesh_process_testing weightmesh_weights_on_gpu GPU)

# The daemon refuses GPU snapshots if its UCX has no CUDA, which is so on most machines.
if(ucx_with_cuda)
  weightmesh_tests(process_gpu CI gpu_snapshots LIBRARIES weightmesh_process_testing GPU UCX_WITH_CUDA)
  weightmesh_tests(process_gpu_faults CI gpu_failure LIBRARIES weightmesh_process_testing GPU_DOUBLE UCX_WITH_CUDA)
endif()
