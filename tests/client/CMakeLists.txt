# Tests of the client library, with a fake daemon in the test's own process.
foreach(name int8 kernels piece_map segment_passes snapshot_format mix_pool)
  weightmesh_test(NAME client_${name}_test SOURCES ${name}_test.cc
    LIBRARIES weightmesh_client_objects LABELS core)
endforeach()

foreach(name modulo_wire stream_reach streamer)
  weightmesh_test(NAME client_${name}_test SOURCES ${name}_test.cc
    LIBRARIES weightmesh_client_objects LABELS core)
endforeach()

foreach(name attach blob consensus round draining fork handle join progress rejoin tied_weights)
  weightmesh_test(NAME client_${name}_test SOURCES ${name}_test.cc fake_daemon.cc
    LIBRARIES weightmesh_client_objects LABELS core)
endforeach()

# The same tests with the weights on a GPU.
if(WEIGHTMESH_GPU_DOUBLE)
  foreach(name attach blob consensus round draining fork handle join progress rejoin tied_weights)
    weightmesh_test(NAME client_${name}_gpu_test SOURCES $<TARGET_OBJECTS:client_${name}_test>
      LIBRARIES weightmesh_client_objects weightmesh_weights_on_gpu GPU)
  endforeach()
  # The driver has descriptors of its own.
  set_property(TEST client_attach_gpu_test APPEND PROPERTY
    ENVIRONMENT GTEST_FILTER=-AttachTest.LeavesNoDescriptorToAnExecOrAfterDetach)
  weightmesh_test(NAME client_gpu_trainer_test SOURCES gpu_trainer_test.cc fake_daemon.cc
    LIBRARIES weightmesh_client_objects weightmesh_cuda_driver GPU)
  weightmesh_test(NAME client_gpu_faults_test SOURCES gpu_faults_test.cc fake_daemon.cc
    LIBRARIES weightmesh_client_objects weightmesh_cuda_driver GPU_DOUBLE
    ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_DEVICES=2)
endif()

# Compiles weightmesh.h as C99, the oldest C that it supports.
add_library(client_c_header OBJECT c_header.c)
set_target_properties(client_c_header PROPERTIES
  C_STANDARD 99 C_STANDARD_REQUIRED ON C_EXTENSIONS OFF)
target_compile_options(client_c_header PRIVATE -pedantic-errors -Werror)
target_include_directories(client_c_header PRIVATE ${CMAKE_SOURCE_DIR}/client/include)

# Compiles weightmesh.hpp as C++17, the oldest C++ that it supports.
add_library(client_hpp_header OBJECT hpp_header.cc)
set_target_properties(client_hpp_header PROPERTIES
  CXX_STANDARD 17 CXX_STANDARD_REQUIRED ON CXX_EXTENSIONS OFF)
target_compile_options(client_hpp_header PRIVATE -pedantic-errors -Werror)
target_include_directories(client_hpp_header PRIVATE ${CMAKE_SOURCE_DIR}/client/include)

weightmesh_test(NAME client_abi_test
  SOURCES abi_test.cc fake_daemon.cc $<TARGET_OBJECTS:client_c_header>
  LIBRARIES weightmesh_client_objects LABELS core)
set_source_files_properties(abi_test.cc PROPERTIES COMPILE_DEFINITIONS WEIGHTMESH_VERSION="${PROJECT_VERSION}")

# released/ holds the weightmesh.h of each release, and one from before the first. These files never change.
add_library(client_released_trainer OBJECT released/trainer.c)
target_compile_definitions(client_released_trainer PRIVATE
  RELEASED_HEADER="tests/client/released/weightmesh_0_1.h")
target_sources(client_released_trainer PRIVATE released/early_trainer.c)
target_include_directories(client_released_trainer PRIVATE ${CMAKE_SOURCE_DIR})
weightmesh_test(NAME client_release_test
  SOURCES release_test.cc fake_daemon.cc $<TARGET_OBJECTS:client_released_trainer>
  LIBRARIES weightmesh_client_objects LABELS core)
