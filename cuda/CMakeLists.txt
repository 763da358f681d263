# The kernels for GPUs, and memory for arenas, on the host or on a GPU. Depends on nothing of the daemon.

# What runs on GPUs needs the CUDA Toolkit to be built: cuda.h and nvcc. Without it all else is there.
set(WEIGHTMESH_CUDA AUTO CACHE STRING
    "Build the kernels for GPUs: ON, OFF, or AUTO (if nvcc of the CUDA Toolkit works)")
set_property(CACHE WEIGHTMESH_CUDA PROPERTY STRINGS AUTO ON OFF)
find_program(WEIGHTMESH_NVCC nvcc PATHS /usr/local/cuda/bin)
set(WEIGHTMESH_NVCC_FLAGS "" CACHE STRING "A list of further options for nvcc, such as -ccbin=/usr/bin/g++")
mark_as_advanced(WEIGHTMESH_NVCC WEIGHTMESH_NVCC_FLAGS)
set(nvcc ${WEIGHTMESH_NVCC} ${WEIGHTMESH_NVCC_FLAGS} -fatbin -std=c++17 -Wno-deprecated-gpu-targets)

set(problem "")
if(WEIGHTMESH_CUDA STREQUAL "OFF")
  set(problem "WEIGHTMESH_CUDA is OFF")
elseif(NOT WEIGHTMESH_NVCC)
  set(problem "there is no nvcc: install the CUDA Toolkit, or set WEIGHTMESH_NVCC to its path")
else()
  cmake_path(GET WEIGHTMESH_NVCC PARENT_PATH bin)
  find_path(WEIGHTMESH_CUDA_INCLUDE cuda.h HINTS ${bin}/../include ${bin}/../targets/*/include)
  mark_as_advanced(WEIGHTMESH_CUDA_INCLUDE)
  if(NOT WEIGHTMESH_CUDA_INCLUDE)
    set(problem "there is no cuda.h beside ${WEIGHTMESH_NVCC}: set WEIGHTMESH_CUDA_INCLUDE to its folder")
  elseif(NOT "${nvcc}" STREQUAL "${WEIGHTMESH_WORKING_NVCC}")
    # nvcc fails beside a g++ or a glibc that is newer than itself.
    file(CONFIGURE OUTPUT trial.cu CONTENT "__global__ void Trial() {}\n")
    execute_process(COMMAND ${nvcc} trial.cu WORKING_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR}
                    RESULT_VARIABLE status OUTPUT_VARIABLE told ERROR_VARIABLE told)
    if(status EQUAL 0)
      set(WEIGHTMESH_WORKING_NVCC "${nvcc}" CACHE INTERNAL "The command that has compiled an empty kernel")
    else()
      string(CONCAT problem "${WEIGHTMESH_NVCC} fails on an empty kernel (${status}): name an older g++ in the "
                            "environment variable NVCC_CCBIN, or set WEIGHTMESH_NVCC to another nvcc\n${told}")
    endif()
  endif()
endif()

set(WEIGHTMESH_HAS_CUDA OFF CACHE INTERNAL "Whether the kernels for GPUs are built")
if(problem AND WEIGHTMESH_CUDA STREQUAL "ON")
  message(FATAL_ERROR "WEIGHTMESH_CUDA is ON and ${problem}")
elseif(problem)
  message(STATUS "The kernels for GPUs are not built, because ${problem}")
else()
  set(WEIGHTMESH_HAS_CUDA ON CACHE INTERNAL "")
  # Machine code for those of today's architectures that this nvcc knows, and PTX for later ones. The
  # code for 80 also runs on 86 and 89, and so on. CUDA 13 does not know 70, the V100.
  set(WEIGHTMESH_CUDA_ARCHITECTURES all CACHE STRING
      "Compute capabilities to compile the kernels for; all; or native: the oldest and those of this machine's GPUs")
  set(architectures ${WEIGHTMESH_CUDA_ARCHITECTURES})
  if(architectures STREQUAL "all")
    set(architectures 70 75 80 90 100 120)
    # A Jetson runs only machine code for its own architecture.
    if(CMAKE_SYSTEM_PROCESSOR STREQUAL "aarch64")
      list(APPEND architectures 87 110)
    endif()
  elseif(architectures STREQUAL "native")
    execute_process(COMMAND nvidia-smi --query-gpu=compute_cap --format=csv,noheader OUTPUT_VARIABLE gpus ERROR_QUIET)
    string(REGEX MATCHALL "[0-9]+\\.[0-9]" gpus "${gpus}")
    string(REPLACE "." "" architectures "70;75;${gpus}")
    list(FILTER architectures INCLUDE REGEX ".")
    list(REMOVE_DUPLICATES architectures)
    list(SORT architectures COMPARE NATURAL)
  endif()
  execute_process(COMMAND ${WEIGHTMESH_NVCC} --list-gpu-code OUTPUT_VARIABLE known)
  set(generate "")
  foreach(architecture IN LISTS architectures)
    if(known MATCHES "sm_${architecture}[^0-9]")
      list(APPEND generate -gencode arch=compute_${architecture},code=sm_${architecture})
    endif()
  endforeach()
  if(NOT generate)
    message(FATAL_ERROR "${WEIGHTMESH_NVCC} knows none of the architectures "
                        "${WEIGHTMESH_CUDA_ARCHITECTURES}: set WEIGHTMESH_CUDA_ARCHITECTURES")
  endif()
  list(GET generate 1 oldest)
  string(REGEX REPLACE ".*sm_" "compute_" oldest ${oldest})
  # The image needs a driver of this Toolkit's major release or a later one: 525 for CUDA 12, 580 for CUDA 13.
  # Without --compress-mode: drivers older than 550 cannot load what it compresses.
  set(image ${CMAKE_CURRENT_BINARY_DIR}/kernels.fatbin)
  add_custom_command(
    OUTPUT ${image}
    COMMAND ${nvcc} ${generate} -gencode arch=${oldest},code=${oldest} -I${CMAKE_SOURCE_DIR} -o ${image}
            -MD -MF ${image}.d ${CMAKE_CURRENT_SOURCE_DIR}/kernels/kernels.cu
    DEPFILE ${image}.d
    COMMENT "Compiling the kernels for GPUs"
    VERBATIM)

  # For the client library too, so it links no Abseil.
  add_library(weightmesh_cuda_driver STATIC
    driver.cc
    kernel_image.cc
  )
  set_source_files_properties(kernel_image.cc PROPERTIES
    OBJECT_DEPENDS ${image} COMPILE_DEFINITIONS WEIGHTMESH_KERNEL_IMAGE="${image}")
  set_target_properties(weightmesh_cuda_driver PROPERTIES
    POSITION_INDEPENDENT_CODE ON CXX_VISIBILITY_PRESET hidden UNITY_BUILD OFF)
  # With a file set, CMake knows that the image is private. Targets that link this one then compile while nvcc runs.
  target_sources(weightmesh_cuda_driver PUBLIC FILE_SET HEADERS BASE_DIRS ${CMAKE_SOURCE_DIR}
    FILES driver.h kernel_image.h)
  target_include_directories(weightmesh_cuda_driver SYSTEM PUBLIC ${WEIGHTMESH_CUDA_INCLUDE})
  target_link_libraries(weightmesh_cuda_driver PUBLIC ${CMAKE_DL_LIBS})
endif()

if(WEIGHTMESH_CLIENT_ONLY)
  return()
endif()

# Memory for arenas.
add_library(weightmesh_device STATIC
  host_device.cc
)
target_include_directories(weightmesh_device PUBLIC ${CMAKE_SOURCE_DIR})
target_link_libraries(weightmesh_device PUBLIC
  absl::span
  absl::status
  absl::statusor
  absl::strings
)
if(WEIGHTMESH_HAS_CUDA)
  target_sources(weightmesh_device PRIVATE
    cuda_device.cc cuda_gpu_context.cc cuda_memory_copier.cc cuda_remote_writes.cc current_context.h)
  target_link_libraries(weightmesh_device PRIVATE weightmesh_cuda_driver)
else()
  target_sources(weightmesh_device PRIVATE without_cuda.cc)
endif()
