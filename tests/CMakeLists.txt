# All tests. Most folders belong to a folder of sources. Defines weightmesh_test().
find_package(GTest CONFIG REQUIRED)

# Precompiled headers for tests, because parsing GoogleTest's headers takes longer than most tests. Tests are
# compiled with -O1: to optimize GoogleTest's templates costs more time than it saves.
add_library(weightmesh_test_pch OBJECT ${CMAKE_BINARY_DIR}/generated/pch.cc)
target_link_libraries(weightmesh_test_pch PUBLIC GTest::gtest GTest::gmock)
set(test_optimization $<$<CONFIG:Release,RelWithDebInfo>:-O1>)
target_compile_options(weightmesh_test_pch PRIVATE ${test_optimization})
target_precompile_headers(weightmesh_test_pch PRIVATE
  ${weightmesh_common_headers} <gmock/gmock.h> <gtest/gtest.h>)
if(NOT WEIGHTMESH_CORE_ONLY)
  add_library(weightmesh_grpc_test_pch OBJECT ${CMAKE_BINARY_DIR}/generated/pch.cc)
  target_link_libraries(weightmesh_grpc_test_pch PUBLIC weightmesh_grpc_pch GTest::gtest GTest::gmock)
  target_compile_options(weightmesh_grpc_test_pch PRIVATE ${test_optimization})
  target_precompile_headers(weightmesh_grpc_test_pch PRIVATE
    ${weightmesh_common_headers} ${weightmesh_grpc_headers} <gmock/gmock.h> <gtest/gtest.h>)
endif()

# Folders whose tests include gRPC or generated protobuf.
set(grpc_test_folders control config ctl web demo process netns bench)

# weightmesh_compile_as_test(<target>): call it for every test, and for libraries that only tests link. In
# folders that need gRPC, the precompiled headers include those of gRPC.
function(weightmesh_compile_as_test target)
  cmake_path(GET CMAKE_CURRENT_SOURCE_DIR FILENAME folder)
  set(pch weightmesh_test_pch)
  if(folder IN_LIST grpc_test_folders)
    set(pch weightmesh_grpc_test_pch)
  endif()
  target_link_libraries(${target} PRIVATE GTest::gtest GTest::gmock)
  target_compile_options(${target} PRIVATE ${test_optimization})
  # A precompiled header needs the macros that it was made with. On Debian 13 gRPC brings some.
  target_compile_options(${target} PRIVATE $<TARGET_PROPERTY:${pch},INTERFACE_COMPILE_OPTIONS>)
  target_compile_definitions(${target} PRIVATE $<TARGET_PROPERTY:${pch},INTERFACE_COMPILE_DEFINITIONS>)
  target_precompile_headers(${target} REUSE_FROM ${pch})
endfunction()

# main() of every test executable.
add_library(weightmesh_test_main STATIC testing/test_main.cc)
target_link_libraries(weightmesh_test_main PUBLIC GTest::gtest GTest::gmock)

# Network namespaces, for tests and benchmarks.
add_library(weightmesh_star_network STATIC testing/star_network.cc testing/star_network.h)
target_link_libraries(weightmesh_star_network PUBLIC absl::strings absl::str_format)

# The environment of all tests with a sanitizer. It makes long tests shorter, because everything is several
# times slower.
set(sanitizer_environment "")
set(suppressions ${CMAKE_CURRENT_SOURCE_DIR}/sanitizers)
if(WEIGHTMESH_SANITIZER MATCHES "^(address|fuzzer)$")
  set(sanitizer_environment
      ASAN_OPTIONS=detect_stack_use_after_return=1
      LSAN_OPTIONS=suppressions=${suppressions}/leak.txt:print_suppressions=0
      UBSAN_OPTIONS=print_stacktrace=1
      WEIGHTMESH_RACE_SECONDS=3)
elseif(WEIGHTMESH_SANITIZER STREQUAL "thread")
  set(sanitizer_environment TSAN_OPTIONS=suppressions=${suppressions}/thread.txt)
endif()

# The folder of the packages from PyPI. It exists once python/environment.sh has run.
execute_process(COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/python/environment.sh --print
                OUTPUT_VARIABLE python_environment OUTPUT_STRIP_TRAILING_WHITESPACE)

# weightmesh_left_out(<name> <reason>): stands for tests that cannot be built here. CTest reports a skip.
function(weightmesh_left_out name reason)
  message(STATUS "Left out: ${name} (${reason})")
  add_test(NAME ${name} COMMAND ${CMAKE_COMMAND} -E echo "Left out: ${reason}")
  set_tests_properties(${name} PROPERTIES SKIP_REGULAR_EXPRESSION "Left out")
endfunction()

# The folder with the test double of CUDA's driver, see gpu_double/. Empty where it is not built:
# without the CUDA Toolkit, and under ThreadSanitizer, which cannot follow its stacks.
set(WEIGHTMESH_GPU_DOUBLE "")
if(WEIGHTMESH_HAS_CUDA AND NOT WEIGHTMESH_SANITIZER MATCHES "^(thread|fuzzer)$")
  set(WEIGHTMESH_GPU_DOUBLE ${CMAKE_BINARY_DIR}/gpu_double)
elseif(NOT WEIGHTMESH_SANITIZER)
  weightmesh_left_out(gpu_tests "there is no CUDA Toolkit")
endif()
option(WEIGHTMESH_TEST_ON_GPU "Run the tests that need a GPU on this machine's, not on the double" OFF)
set(gpu_label gpu_double)
if(WEIGHTMESH_TEST_ON_GPU AND WEIGHTMESH_GPU_DOUBLE)
  set(gpu_label gpu)
  # A folder without a driver, so that the loader goes on to the real one.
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
    weightmesh_left_out(gpu_ucx_tests "no UCX with CUDA, which tests/python/environment.sh installs")
  endif()
endif()

# weightmesh_test(NAME <name> SOURCES <file>... [LIBRARIES <target>...] [LABELS <label>...]
#                 [TIMEOUT <seconds>] [SERIAL | WAITS] [APART] [GPU | GPU_DOUBLE] [UCX_WITH_CUDA]
#                 [ENVIRONMENT <NAME=value>...])
#
# A GoogleTest executable that CTest runs as one test; it fails if it holds no test. LABELS: the
# name of the folder is always one; give "core" for what runs without gRPC and UCX. TIMEOUT is 180 s
# by default. SERIAL: nothing else runs meanwhile; so it is for every test in tests/process, but for those
# that say WAITS: their processes mostly wait, and share the machine where no sanitizer slows them down.
# APART: no unity build, for its files give the same name to different things.
# GPU: needs a GPU. Runs with the test double of CUDA's driver, and is left out where there is none; with
# WEIGHTMESH_TEST_ON_GPU it runs on a real one. GPU_DOUBLE: needs the double, for its faults or settings.
# UCX_WITH_CUDA: the test and its daemons load that UCX.
function(weightmesh_test)
  cmake_parse_arguments(PARSE_ARGV 0 arg "SERIAL;WAITS;APART;GPU;GPU_DOUBLE;UCX_WITH_CUDA"
                        "NAME;TIMEOUT" "SOURCES;LIBRARIES;LABELS;ENVIRONMENT")
  if(arg_UNPARSED_ARGUMENTS OR NOT arg_NAME OR NOT arg_SOURCES)
    message(FATAL_ERROR "weightmesh_test needs NAME and SOURCES; not understood: "
                        "'${arg_UNPARSED_ARGUMENTS}'")
  endif()
  if(arg_GPU_DOUBLE)
    set(arg_GPU ON)
  endif()
  if((arg_GPU AND NOT WEIGHTMESH_GPU_DOUBLE) OR (arg_GPU_DOUBLE AND WEIGHTMESH_TEST_ON_GPU))
    return()
  endif()
  if(NOT arg_TIMEOUT)
    set(arg_TIMEOUT 180)
  endif()
  cmake_path(GET CMAKE_CURRENT_SOURCE_DIR FILENAME folder)
  list(APPEND arg_LABELS ${folder})
  if(arg_GPU)
    list(APPEND arg_LABELS ${gpu_label})
    list(PREPEND arg_ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_STRICT=1)
  endif()
  list(REMOVE_DUPLICATES arg_LABELS)
  list(PREPEND arg_ENVIRONMENT ${sanitizer_environment})
  if(WEIGHTMESH_SANITIZER)
    math(EXPR arg_TIMEOUT "4 * ${arg_TIMEOUT}")
  endif()

  add_executable(${arg_NAME} ${arg_SOURCES})
  set_target_properties(${arg_NAME} PROPERTIES
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
  target_link_libraries(${arg_NAME} PRIVATE ${arg_LIBRARIES} weightmesh_test_main)
  weightmesh_compile_as_test(${arg_NAME})
  if(arg_APART)
    set_target_properties(${arg_NAME} PROPERTIES UNITY_BUILD OFF)
  endif()
  add_test(NAME ${arg_NAME} COMMAND ${arg_NAME})
  set_tests_properties(${arg_NAME} PROPERTIES
    TIMEOUT ${arg_TIMEOUT} LABELS "${arg_LABELS}" ENVIRONMENT "${arg_ENVIRONMENT}")
  if(arg_GPU)
    add_dependencies(${arg_NAME} gpu_double)
    set_tests_properties(${arg_NAME} PROPERTIES
      ENVIRONMENT_MODIFICATION LD_LIBRARY_PATH=path_list_prepend:${WEIGHTMESH_GPU_DOUBLE})
  endif()
  if(arg_UCX_WITH_CUDA)
    set_property(TEST ${arg_NAME} APPEND PROPERTY
      ENVIRONMENT_MODIFICATION LD_LIBRARY_PATH=path_list_prepend:${ucx_with_cuda})
  endif()
  if(arg_SERIAL OR (folder STREQUAL "process" AND (WEIGHTMESH_SANITIZER OR NOT arg_WAITS)))
    set_tests_properties(${arg_NAME} PROPERTIES RUN_SERIAL ON)
  endif()
endfunction()

# Targets that link this run with their weights on a GPU: see the file.
if(WEIGHTMESH_GPU_DOUBLE)
  add_library(weightmesh_weights_on_gpu OBJECT testing/weights_on_gpu.cc)
  target_link_libraries(weightmesh_weights_on_gpu PUBLIC weightmesh_cuda_driver)
  foreach(call attach join enter exchange step publish mix consensus detach)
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
    list(APPEND test_folders python grafana gate released rdma)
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
