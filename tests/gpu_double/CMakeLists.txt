# The test double of CUDA's driver: a libcuda.so.1 that computes on the host. See README.md.
set(folder ${CMAKE_BINARY_DIR}/gpu_double)
add_library(gpu_double SHARED
  memory/address_space.cc
  calls.cc
  contexts.cc
  copies.cc
  memory/fault_guard.cc
  fibers.cc
  memory/gpu_memory.cc
  memory/host_memory.cc
  kernel_run.cc
  kernels.cc
  modules.cc
  memory/physical_memory.cc
  memory/pointer_attributes.cc
  refused_calls.c
  report.cc
  streams.cc
  ucx_calls.cc
)
target_include_directories(gpu_double PRIVATE ${CMAKE_SOURCE_DIR})
target_include_directories(gpu_double SYSTEM PRIVATE ${WEIGHTMESH_CUDA_INCLUDE})
set_target_properties(gpu_double PROPERTIES
  OUTPUT_NAME cuda SOVERSION 1 LIBRARY_OUTPUT_DIRECTORY ${folder} UNITY_BUILD OFF
  LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/libcuda.map)
# Optimized and without sanitizers in every build: it runs kernels, and changes stacks.
target_compile_options(gpu_double PRIVATE -O2 -fno-sanitize=all)
target_link_options(gpu_double PRIVATE
  -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/libcuda.map -Wl,--no-undefined)
# The kernels give the bits of a GPU, which rounds each operation.
set_source_files_properties(kernels.cc PROPERTIES
  COMPILE_OPTIONS "-ffp-contract=off;-Wno-unknown-pragmas"
  OBJECT_DEPENDS ${CMAKE_SOURCE_DIR}/cuda/kernels/kernels.cu)

# UCX loads its part for GPUs only where this library is, too.
add_library(gpu_double_nvml SHARED nvml.c)
set_target_properties(gpu_double_nvml PROPERTIES
  OUTPUT_NAME nvidia-ml SOVERSION 1 LIBRARY_OUTPUT_DIRECTORY ${folder})
add_dependencies(gpu_double gpu_double_nvml)

if(has_cuda_13)
  add_library(gpu_double_runtime SHARED cuda_runtime.cc)
  target_include_directories(gpu_double_runtime SYSTEM PRIVATE ${WEIGHTMESH_CUDA_INCLUDE})
  target_link_libraries(gpu_double_runtime PRIVATE gpu_double)
  set_target_properties(gpu_double_runtime PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${folder})

  add_library(gpu_double_nccl SHARED
    nccl/nccl.cc nccl/nccl_call.cc nccl/nccl_communicator.cc nccl/nccl_queue.cc
    nccl/nccl_reduce.cc nccl/nccl_streams.cc)
  target_include_directories(gpu_double_nccl SYSTEM PRIVATE ${WEIGHTMESH_CUDA_INCLUDE})
  target_link_libraries(gpu_double_nccl PRIVATE gpu_double_runtime gpu_double ${CMAKE_DL_LIBS})
  set_target_properties(gpu_double_nccl PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${folder})
  if("python" IN_LIST test_folders AND NOT WEIGHTMESH_TEST_ON_GPU)
    weightmesh_python_tests(CI nccl)
    set_property(TEST gpu_double_nccl_test APPEND PROPERTY LABELS builds:gpu_double_nccl)
  endif()
endif()

weightmesh_tests(gpu_kernels CI kernels streamer LIBRARIES weightmesh_client_objects weightmesh_cuda_driver GPU)
weightmesh_tests(gpu_kernels_staged OBJECTS_OF gpu_kernels LIBRARIES weightmesh_client_objects weightmesh_cuda_driver
  GPU_DOUBLE ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_LOCKED=0 GTEST_FILTER=-KernelsTest.*)  # those lock memory themselves
weightmesh_tests(gpu_double CI double rules SOURCES fibers.cc LIBRARIES weightmesh_cuda_driver GPU_DOUBLE)

# The tests of the kernels again, on nvcc's PTX. Before 80 a warp adds by other instructions.
# They are about nvcc, not the host's compiler. clang is slow to compile the translated PTX, and its result crashes.
if(NOT WEIGHTMESH_SANITIZER AND NOT WEIGHTMESH_TEST_ON_GPU AND CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  string(JOIN , nvcc ${WEIGHTMESH_NVCC} ${WEIGHTMESH_NVCC_FLAGS})
  foreach(architecture 75 90)
    weightmesh_script_test(NAME gpu_double_ptx_${architecture}_test TIER ALL
      BUILDS gpu_kernels_tests client_gpu_coder_tests
      COMMAND ${test_python} -B ptx/with_ptx.py --nvcc ${nvcc} --architecture ${architecture}
              --compiler ${CMAKE_CXX_COMPILER} --include ${WEIGHTMESH_CUDA_INCLUDE}
              --objects $<JOIN:$<TARGET_OBJECTS:gpu_double>,$<COMMA>>
              $<TARGET_FILE:client_gpu_coder_tests> $<TARGET_FILE:gpu_kernels_tests>)
  endforeach()
endif()
