# All tests. Most folders belong to a folder of sources. functions.cmake says how to add a test.
find_package(GTest CONFIG REQUIRED)

# Precompiled headers for tests, because parsing GoogleTest's headers takes longer than most tests. Tests are not
# optimized: that costs more time than it saves.
add_library(weightmesh_test_pch OBJECT ${CMAKE_BINARY_DIR}/generated/pch.cc)
target_link_libraries(weightmesh_test_pch PUBLIC GTest::gtest GTest::gmock)
target_compile_options(weightmesh_test_pch PUBLIC -O0)
target_precompile_headers(weightmesh_test_pch PRIVATE
  ${weightmesh_common_headers} <gmock/gmock.h> <gtest/gtest.h>)
if(NOT WEIGHTMESH_CORE_ONLY)
  add_library(weightmesh_grpc_test_pch OBJECT ${CMAKE_BINARY_DIR}/generated/pch.cc)
  target_link_libraries(weightmesh_grpc_test_pch PUBLIC weightmesh_grpc_pch GTest::gtest GTest::gmock)
  target_compile_options(weightmesh_grpc_test_pch PUBLIC -O0)
  target_precompile_headers(weightmesh_grpc_test_pch PRIVATE
    ${weightmesh_common_headers} ${weightmesh_grpc_headers} <gmock/gmock.h> <gtest/gtest.h>)
endif()

# Folders whose tests include gRPC or generated protobuf.
set(grpc_test_folders control config ctl web process netns)

include(functions.cmake)

add_library(weightmesh_test_paths STATIC testing/paths.cc)
target_compile_definitions(weightmesh_test_paths PRIVATE
  WEIGHTMESH_SOURCES="${CMAKE_SOURCE_DIR}" WEIGHTMESH_BUILD="${CMAKE_BINARY_DIR}")

add_library(weightmesh_test_main STATIC testing/machine.cc testing/test_main.cc)
target_link_libraries(weightmesh_test_main PUBLIC weightmesh_test_paths GTest::gtest GTest::gmock)
weightmesh_compile_as_test(weightmesh_test_main)

# Network namespaces, for tests and benchmarks.
add_library(weightmesh_star_network STATIC testing/star_network.cc testing/star_network.h)
target_link_libraries(weightmesh_star_network PUBLIC absl::strings absl::str_format)

# The environment of all tests with a sanitizer.
set(sanitizer_environment "")
set(suppressions ${CMAKE_CURRENT_SOURCE_DIR}/sanitizers)
if(WEIGHTMESH_SANITIZER MATCHES "^(address|fuzzer)$")
  set(sanitizer_environment
      ASAN_OPTIONS=detect_stack_use_after_return=1
      LSAN_OPTIONS=suppressions=${suppressions}/leak.txt:print_suppressions=0
      UBSAN_OPTIONS=print_stacktrace=1)
elseif(WEIGHTMESH_SANITIZER STREQUAL "thread")
  # UCX replaces memory functions, which ThreadSanitizer does, too, so both cannot be used together.
  set(sanitizer_environment TSAN_OPTIONS=suppressions=${suppressions}/thread.txt UCX_MEM_EVENTS=n)
endif()

# The folder of the packages from PyPI. It exists once python/environment.sh has run.
execute_process(COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/python/environment.sh --print
                OUTPUT_VARIABLE python_environment OUTPUT_STRIP_TRAILING_WHITESPACE)
set(WEIGHTMESH_TEST_PYTHON "" CACHE FILEPATH "Python for all tests; empty: tests/CMakeLists.txt chooses one by tier")
if(WEIGHTMESH_TEST_PYTHON)
  set(test_python ${WEIGHTMESH_TEST_PYTHON})
elseif(EXISTS ${python_environment}/installed.txt)
  set(test_python ${python_environment}/bin/python)
else()
  set(test_python /usr/bin/python3)
endif()

# The Python of the quick tier is a virtual environment with nothing but Debian's NumPy, as on a fresh machine. So a
# quick test that needs another package fails in CI too, whatever is installed there.
if(WEIGHTMESH_TEST_PYTHON)
  set(quick_python ${WEIGHTMESH_TEST_PYTHON})
else()
  set(quick_environment ${CMAKE_BINARY_DIR}/quick_python)
  set(quick_python ${quick_environment}/bin/python)
  execute_process(COMMAND /usr/bin/python3 -m venv --without-pip ${quick_environment} COMMAND_ERROR_IS_FATAL ANY)
  file(GLOB package_folders ${quick_environment}/lib/python3*/site-packages)
  foreach(folder IN LISTS package_folders)
    file(CREATE_LINK /usr/lib/python3/dist-packages/numpy ${folder}/numpy SYMBOLIC)
  endforeach()
endif()

# The folder with the test double of CUDA's driver, see gpu_double/. Empty where it is not built:
# without the CUDA Toolkit, and under ThreadSanitizer, which cannot follow its stacks.
set(WEIGHTMESH_GPU_DOUBLE "")
if(WEIGHTMESH_HAS_CUDA AND NOT WEIGHTMESH_SANITIZER MATCHES "^(thread|fuzzer)$")
  set(WEIGHTMESH_GPU_DOUBLE ${CMAKE_BINARY_DIR}/gpu_double)
elseif(NOT WEIGHTMESH_SANITIZER)
  weightmesh_left_out(gpu_tests CI "there is no CUDA Toolkit")
endif()
option(WEIGHTMESH_TEST_ON_GPU "Run the tests that need a GPU on this machine's, not on the double" OFF)
# PyTorch runs on the double only with the headers of its own release of CUDA.
if(WEIGHTMESH_GPU_DOUBLE)
  file(STRINGS ${WEIGHTMESH_CUDA_INCLUDE}/cuda.h has_cuda_13 REGEX "^#define CUDA_VERSION 13")
endif()
set(gpu_label gpu_double)
if(WEIGHTMESH_TEST_ON_GPU AND WEIGHTMESH_GPU_DOUBLE)
  set(gpu_label gpu)
  # A folder without the double. tests/run.sh links the real driver there.
  set(WEIGHTMESH_GPU_DOUBLE ${CMAKE_BINARY_DIR}/no_gpu_double)
  file(MAKE_DIRECTORY ${WEIGHTMESH_GPU_DOUBLE})
endif()

# The libraries of a UCX that moves GPU memory: those of this build if it can, else those from PyPI. UCX keeps
# its binary interface, and the daemon asks for the version at run time. So another UCX needs no second build.
set(ucx_with_cuda "")
if(EXISTS ${ucx_library_folder}/ucx/libuct_cuda.so)
  set(ucx_with_cuda ${ucx_library_folder})
elseif(NOT WEIGHTMESH_SANITIZER AND NOT WEIGHTMESH_CORE_ONLY)
  file(GLOB ucx_with_cuda ${python_environment}/lib/python3*/site-packages/libucx/lib)
  if(WEIGHTMESH_GPU_DOUBLE AND NOT ucx_with_cuda)
    weightmesh_left_out(gpu_ucx_tests CI "no UCX with CUDA, which tests/python/environment.sh installs")
  endif()
endif()

# Targets that link this run with their weights on a GPU: see the file.
if(WEIGHTMESH_GPU_DOUBLE)
  add_library(weightmesh_weights_on_gpu OBJECT testing/weights_on_gpu.cc)
  target_include_directories(weightmesh_weights_on_gpu PRIVATE ${PROJECT_SOURCE_DIR}/client/include)
  target_link_libraries(weightmesh_weights_on_gpu PUBLIC weightmesh_cuda_driver)
  foreach(call attach join enter exchange step publish mix consensus detach course_enter course_step course_consensus)
    target_link_options(weightmesh_weights_on_gpu INTERFACE -Wl,--wrap=weightmesh_${call})
  endforeach()
endif()

# Under ThreadSanitizer: what has threads, and of gRPC's users tests/control, where
# sanitizers/visible_grpc.cc stands in for a gRPC that is built for it. For the fuzzer: its targets.
if(WEIGHTMESH_SANITIZER STREQUAL "fuzzer")
  set(test_folders fuzz)
elseif(WEIGHTMESH_SANITIZER STREQUAL "thread")
  set(test_folders core mem transport runtime client control house)
else()
  set(test_folders core mem transport runtime client sim house fuzz)
  if(NOT WEIGHTMESH_CORE_ONLY)
    list(APPEND test_folders examples ${grpc_test_folders})
  endif()
  if(NOT WEIGHTMESH_CORE_ONLY AND NOT WEIGHTMESH_SANITIZER)
    list(APPEND test_folders bench demo python grafana gate kubernetes rdma security slurm stored surface wheel)
  endif()
endif()
if(WEIGHTMESH_GPU_DOUBLE)
  list(APPEND test_folders gpu_double)
endif()
foreach(folder IN LISTS test_folders)
  add_subdirectory(${folder})
endforeach()
if(NOT WEIGHTMESH_CORE_ONLY AND NOT WEIGHTMESH_SANITIZER)
  add_subdirectory(package)
endif()
if(CMAKE_CXX_COMPILER_ID STREQUAL "Clang" AND NOT WEIGHTMESH_SANITIZER)
  add_subdirectory(tidy)
endif()
