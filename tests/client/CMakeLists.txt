# Tests of the client library, with a fake daemon in the test's own process.

# Compiles weightmesh.h as C99, the oldest C that it supports.
add_library(client_c_header OBJECT api/c_header.c)
set_target_properties(client_c_header PROPERTIES
  C_STANDARD 99 C_STANDARD_REQUIRED ON C_EXTENSIONS OFF)
target_compile_options(client_c_header PRIVATE -pedantic-errors -Werror)
target_include_directories(client_c_header PRIVATE ${CMAKE_SOURCE_DIR}/client/include)

# Compiles weightmesh.hpp as C++17, the oldest C++ that it supports.
add_library(client_hpp_header OBJECT api/hpp_header.cc)
set_target_properties(client_hpp_header PROPERTIES
  CXX_STANDARD 17 CXX_STANDARD_REQUIRED ON CXX_EXTENSIONS OFF)
target_compile_options(client_hpp_header PRIVATE -pedantic-errors -Werror)
target_include_directories(client_hpp_header PRIVATE ${CMAKE_SOURCE_DIR}/client/include)

add_library(weightmesh_fake_daemon STATIC fake_daemon.cc)
target_link_libraries(weightmesh_fake_daemon PUBLIC weightmesh_client_objects)
weightmesh_compile_as_test(weightmesh_fake_daemon)
set(with_daemon weightmesh_fake_daemon weightmesh_client_objects)

weightmesh_tests(client
  QUICK abi global_code global_size global_wire int8 job_variables jump_guard kernels mix_pool modulo_wire
        orthogonal_gain pending_updates piece_map segment_passes snapshot_format retry_policy same_batch_detector
        start_choice streamer struct_size whole_model_step
  SOURCES $<TARGET_OBJECTS:client_c_header>
  LIBRARIES ${with_daemon} LABELS core)
target_compile_definitions(client_tests PRIVATE WEIGHTMESH_VERSION="${PROJECT_VERSION}")
weightmesh_tests(client_sweeps CI outer_rule same_data_watch share_reach site_reach stream_reach
  LIBRARIES weightmesh_client_objects LABELS core OPTIMIZED)

weightmesh_tests(client_bulk QUICK pipeline reduction LIBRARIES weightmesh_client_objects LABELS core)
weightmesh_tests(client_dealing QUICK dealer LIBRARIES weightmesh_client_objects LABELS core)
weightmesh_tests(client_course QUICK course interval_choice save_policy surplus CI course_simulation slowdown
  SOURCES course/course_world.cc LIBRARIES weightmesh_client_objects LABELS core)

# These run with the weights on the host, and on a GPU.
set(calls attach blob consensus draining fork handle join progress rejoin round tied_weights)
weightmesh_tests(client_calls QUICK ${calls} LIBRARIES ${with_daemon} LABELS core)
weightmesh_tests(client_calls_gpu CI ${calls} OBJECTS_OF client_calls
  LIBRARIES ${with_daemon} weightmesh_weights_on_gpu GPU
  ENVIRONMENT GTEST_FILTER=-AttachTest.LeavesNoDescriptorToAnExecOrAfterDetach)  # the driver has its own
# And with so little locked memory that the snapshots are staged.
weightmesh_tests(client_calls_staged OBJECTS_OF client_calls
  LIBRARIES ${with_daemon} weightmesh_weights_on_gpu GPU_DOUBLE
  ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_LOCKED=2048 GTEST_FILTER=-AttachTest.LeavesNoDescriptorToAnExecOrAfterDetach)

weightmesh_tests(client_gpu_coder CI gpu_coder LIBRARIES weightmesh_client_objects weightmesh_cuda_driver GPU)
weightmesh_tests(client_gpu_coder_limits CI gpu_coder_limits
  LIBRARIES weightmesh_client_objects weightmesh_cuda_driver GPU_DOUBLE)
weightmesh_tests(client_gpu_trainer CI gpu_trainer LIBRARIES ${with_daemon} weightmesh_cuda_driver GPU)
weightmesh_tests(client_gpu_faults CI gpu_faults LIBRARIES ${with_daemon} weightmesh_cuda_driver GPU_DOUBLE
  ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2)
