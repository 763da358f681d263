# Tests with real daemons and trainers on loopback, which are killed and stopped.
add_library(weightmesh_fault_config STATIC fault_config.cc)
target_link_libraries(weightmesh_fault_config PUBLIC weightmesh_fault_transport weightmesh_proto)

add_executable(weightmeshd_with_faults weightmeshd_with_faults.cc)
target_link_libraries(weightmeshd_with_faults PRIVATE weightmesh_daemon weightmesh_fault_config)
set_target_properties(weightmeshd_with_faults PROPERTIES
  RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)

add_executable(gossip_trainer gossip_trainer.cc marked_training.cc)
target_link_libraries(gossip_trainer PRIVATE weightmesh CLI11::CLI11)

set(gossip_trainer_on_gpu "")
if(WEIGHTMESH_GPU_DOUBLE)
  add_executable(gossip_trainer_on_gpu $<TARGET_OBJECTS:gossip_trainer>)
  target_link_libraries(gossip_trainer_on_gpu PRIVATE weightmesh weightmesh_weights_on_gpu)
  set(gossip_trainer_on_gpu $<TARGET_FILE:gossip_trainer_on_gpu>)
endif()

add_library(weightmesh_process_testing STATIC
  testing/child.cc
  testing/footprint.cc
  testing/lone_daemon.cc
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
)
weightmesh_compile_as_test(weightmesh_process_testing)
set_source_files_properties(testing/programs.cc PROPERTIES
  COMPILE_DEFINITIONS
  "WEIGHTMESHD=\"$<TARGET_FILE:weightmeshd>\";WEIGHTMESHD_WITH_FAULTS=\"$<TARGET_FILE:weightmeshd_with_faults>\";GOSSIP_TRAINER=\"$<TARGET_FILE:gossip_trainer>\";GOSSIP_TRAINER_ON_GPU=\"${gossip_trainer_on_gpu}\";GPU_DOUBLE=\"${WEIGHTMESH_GPU_DOUBLE}\"")
add_dependencies(weightmesh_process_testing weightmeshd weightmeshd_with_faults gossip_trainer)
if(WEIGHTMESH_GPU_DOUBLE)
  add_dependencies(weightmesh_process_testing gossip_trainer_on_gpu gpu_double)
endif()

weightmesh_test(NAME process_fault_config_test
  SOURCES fault_config_test.cc
  LIBRARIES weightmesh_fault_config
  WAITS
)

# Long enough for WEIGHTMESH_BIT_IDENTITY_REPEATS=20.
weightmesh_test(NAME process_bit_identity_test
  SOURCES bit_identity_test.cc
  LIBRARIES weightmesh_process_testing
  LABELS bit_identity
  TIMEOUT 1200
)

# The daemon refuses GPU snapshots if its UCX has no CUDA, which is so on most machines.
if(ucx_with_cuda)
  weightmesh_test(NAME process_gpu_snapshots_test
    SOURCES gpu_failure_test.cc gpu_snapshots_test.cc
    LIBRARIES weightmesh_process_testing
    GPU UCX_WITH_CUDA
  )
  if(TARGET process_gpu_snapshots_test)
    target_compile_definitions(process_gpu_snapshots_test PRIVATE WEIGHTMESHCTL="$<TARGET_FILE:weightmeshctl>")
    add_dependencies(process_gpu_snapshots_test weightmeshctl)
  endif()
endif()

weightmesh_test(NAME process_hostile_peer_test
  SOURCES hostile_peer_test.cc
  LIBRARIES weightmesh_process_testing weightmesh_transport_ucx ucx::ucp ucx::ucs
  TIMEOUT 300
)

foreach(name IN ITEMS contraction lossless mean resources torn)
  weightmesh_test(NAME process_${name}_test
    SOURCES ${name}_test.cc
    LIBRARIES weightmesh_process_testing
    TIMEOUT 300
  )
endforeach()
foreach(name IN ITEMS
    async attach bad_start consensus fail_over fault future_peer held_up join membership outcome overlap poison scribble
    small_mesh standstill start steps streaming)
  weightmesh_test(NAME process_${name}_test
    SOURCES ${name}_test.cc
    LIBRARIES weightmesh_process_testing
    TIMEOUT 300
    WAITS
  )
endforeach()
set_tests_properties(process_held_up_test PROPERTIES TIMEOUT 1200)  # it may need many tries
if(WEIGHTMESH_GPU_DOUBLE)
  weightmesh_test(NAME process_streaming_gpu_test
    SOURCES $<TARGET_OBJECTS:process_streaming_test>
    LIBRARIES weightmesh_process_testing weightmesh_weights_on_gpu
    TIMEOUT 300
    GPU
  )
endif()

weightmesh_test(NAME process_watch_test
  SOURCES watch_test.cc
  LIBRARIES weightmesh_process_testing weightmesh_channel
  TIMEOUT 300
  WAITS
)
target_compile_definitions(process_watch_test PRIVATE WEIGHTMESHCTL="$<TARGET_FILE:weightmeshctl>")
add_dependencies(process_watch_test weightmeshctl)

weightmesh_test(NAME process_tls_test
  SOURCES tls_test.cc
  LIBRARIES weightmesh_process_testing weightmesh_channel
  TIMEOUT 300
  WAITS
)

weightmesh_test(NAME process_http_test
  SOURCES http_test.cc
  LIBRARIES weightmesh_process_testing PkgConfig::cpp_httplib
  WAITS
)
weightmesh_test(NAME process_trace_test
  SOURCES trace_test.cc
  LIBRARIES weightmesh_process_testing
  WAITS
)
foreach(name IN ITEMS http trace)
  target_compile_definitions(process_${name}_test
    PRIVATE WEIGHTMESHCTL="$<TARGET_FILE:weightmeshctl>")
  add_dependencies(process_${name}_test weightmeshctl)
endforeach()

# Not with a sanitizer: it slows sixteen processes down, and the other tests cover the same code.
if(NOT WEIGHTMESH_SANITIZER)
  weightmesh_test(NAME process_chaos_test
    SOURCES chaos_test.cc
    LIBRARIES weightmesh_process_testing
    LABELS chaos
    TIMEOUT 600
  )
endif()

# Not with a sanitizer: it needs /proc, descriptors and much address space itself.
if(NOT WEIGHTMESH_SANITIZER)
  weightmesh_test(NAME process_surroundings_test
    SOURCES surroundings_test.cc trainer_surroundings_test.cc
    LIBRARIES weightmesh_process_testing
    TIMEOUT 300
    WAITS
  )
endif()

weightmesh_test(NAME process_draining_test
  SOURCES draining_test.cc
  LIBRARIES weightmesh_process_testing
  TIMEOUT 300
  WAITS
)
target_compile_definitions(process_draining_test PRIVATE WEIGHTMESHCTL="$<TARGET_FILE:weightmeshctl>")
add_dependencies(process_draining_test weightmeshctl)

foreach(name IN ITEMS alone letter)
  weightmesh_test(NAME process_${name}_test
    SOURCES ${name}_test.cc
    LIBRARIES weightmesh_process_testing
    TIMEOUT 300
  )
  target_compile_definitions(process_${name}_test
    PRIVATE LETTER_TRAINER="$<TARGET_FILE:letter_trainer>")
  add_dependencies(process_${name}_test letter_trainer)
endforeach()
target_link_libraries(process_letter_test PRIVATE letter_training)

# WEIGHTMESH_LEAK_ATTACHES, WEIGHTMESH_LEAK_KILLS and WEIGHTMESH_LEAK_PEERS set the number of cycles.
weightmesh_test(NAME process_leak_trainers_test
  SOURCES leak_trainers_test.cc
  LIBRARIES weightmesh_process_testing
  TIMEOUT 900
)
weightmesh_test(NAME process_leak_peers_test
  SOURCES leak_peers_test.cc
  LIBRARIES weightmesh_process_testing weightmesh_control weightmesh_transport_ucx
  TIMEOUT 900
)
