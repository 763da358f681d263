# weightmesh: the build. Options, compiler settings and the folders; each folder lists its sources.
cmake_minimum_required(VERSION 4.4)
# The only place of the version. Programs, packages and images take it from this line.
project(weightmesh VERSION 0.8.0 LANGUAGES C CXX
        DESCRIPTION "Shares the weights of data-parallel replicas by segment-wise gossip")
if(NOT CMAKE_SYSTEM_NAME STREQUAL "Linux")
  message(FATAL_ERROR "weightmesh runs on Linux only, and this builds for ${CMAKE_SYSTEM_NAME}")
endif()

# tests/README.md lists the minimal versions, too.
function(weightmesh_require name found minimal)
  if(found AND found VERSION_LESS minimal)
    message(FATAL_ERROR "weightmesh needs ${name} ${minimal} or newer, and this machine has ${found}. Install with "
                        "pip, which fetches what is missing (client/docs/install.md), or see tests/README.md")
  endif()
endfunction()
if(CMAKE_CXX_COMPILER_ID STREQUAL "Clang")
  weightmesh_require(clang++ "${CMAKE_CXX_COMPILER_VERSION}" 22)
elseif(CMAKE_CXX_COMPILER_ID STREQUAL "GNU" AND CMAKE_CROSSCOMPILING)
  weightmesh_require(g++ "${CMAKE_CXX_COMPILER_VERSION}" 15)  # the cross-compiler that deploy/wheel/locks names
elseif(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  weightmesh_require(g++ "${CMAKE_CXX_COMPILER_VERSION}" 16)
endif()

option(WEIGHTMESH_BUILD_TESTS "Build the tests (needs GoogleTest)" ON)
option(WEIGHTMESH_WERROR "Treat compiler warnings as errors" OFF)
option(WEIGHTMESH_CORE_ONLY
       "Build what needs neither gRPC nor UCX: contracts, core, mem, in-process transports, client" OFF)
option(WEIGHTMESH_CLIENT_ONLY "Build libweightmesh.so alone, which needs only xxhash.h, and nvcc for GPUs" OFF)
option(WEIGHTMESH_BUILD_EXAMPLES "Build the example trainer (needs OpenBLAS), the demo and Debian's packages" ON)
option(WEIGHTMESH_QUICK_BUILD "Save build time: ccache, mold, more memory for g++, -O0 for code that runs once" OFF)
if(WEIGHTMESH_BUILD_TESTS AND NOT WEIGHTMESH_BUILD_EXAMPLES)
  message(FATAL_ERROR "The tests run the examples: turn WEIGHTMESH_BUILD_EXAMPLES on, or WEIGHTMESH_BUILD_TESTS off")
endif()
set(WEIGHTMESH_SANITIZER "" CACHE STRING
    "address (with undefined), thread, fuzzer (address with libFuzzer; clang), or empty for none")
set_property(CACHE WEIGHTMESH_SANITIZER PROPERTY STRINGS "" address thread fuzzer)
option(WEIGHTMESH_UBSAN_POINTERS "With the address sanitizer: also UBSan's checks of pointers, slow to compile" ON)

get_property(multi_config GLOBAL PROPERTY GENERATOR_IS_MULTI_CONFIG)
if(NOT multi_config AND NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release CACHE STRING "Debug, Release, RelWithDebInfo" FORCE)
endif()

set(CMAKE_CXX_STANDARD 23)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)  # there are none, and the scan would cost a run of the preprocessor for each file
set(CMAKE_C_STANDARD 23)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/bin)
set(CMAKE_LIBRARY_OUTPUT_DIRECTORY ${CMAKE_BINARY_DIR}/lib)

# All targets use -pthread, because targets that share a precompiled header must have the same options.
add_compile_options(-Wall -Wextra -pthread)
add_link_options(-pthread)
# The Abseil of Debian 12 includes <ciso646>, in which libstdc++ has a #warning.
add_compile_options(-Wno-cpp)
if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
  # g++ takes the files that a unity build includes for headers.
  if(CMAKE_UNITY_BUILD)
    add_compile_options($<$<COMPILE_LANGUAGE:CXX>:-Wno-subobject-linkage>)
  endif()
  # g++ collects its garbage only above 1 GB, which saves a tenth of its time.
  if(WEIGHTMESH_QUICK_BUILD)
    add_compile_options(--param=ggc-min-heapsize=1000000)
  endif()
elseif(CMAKE_CXX_COMPILER_ID STREQUAL "Clang")
  # clang writes the time of each header into a precompiled header. With generated headers that would make the
  # compiler cache useless.
  add_compile_options("$<$<COMPILE_LANGUAGE:CXX>:SHELL:-Xclang -fno-pch-timestamp>")
endif()
if(WEIGHTMESH_WERROR)
  add_compile_options(-Werror)
endif()

# A release has -O2, and -O3 only for loops over weights.
add_compile_options($<$<CONFIG:Release>:-O2>)
set(weightmesh_most_optimized $<$<CONFIG:Release>:-O3>)
# A quick build does not optimize code that runs once, such as that for command lines: that would take most of its
# time to compile. Such a file cannot use a precompiled header.
set(weightmesh_runs_once SKIP_PRECOMPILE_HEADERS ON SKIP_UNITY_BUILD_INCLUSION ON)
if(WEIGHTMESH_QUICK_BUILD)
  list(APPEND weightmesh_runs_once COMPILE_OPTIONS -O0)
endif()

if(WEIGHTMESH_SANITIZER MATCHES "^(address|fuzzer)$")
  add_compile_options(-fsanitize=address,undefined -fno-sanitize-recover=all
                      -fno-omit-frame-pointer)
  add_link_options(-fsanitize=address,undefined)
  if(NOT WEIGHTMESH_UBSAN_POINTERS)
    add_compile_options(-fno-sanitize=alignment,null,object-size,pointer-overflow,vptr)
  endif()
  if(WEIGHTMESH_SANITIZER STREQUAL "fuzzer")
    add_compile_options(-fsanitize=fuzzer-no-link)
  endif()
elseif(WEIGHTMESH_SANITIZER STREQUAL "thread")
  add_compile_options(-fsanitize=thread -fno-omit-frame-pointer)
  add_link_options(-fsanitize=thread)
elseif(NOT WEIGHTMESH_SANITIZER STREQUAL "")
  message(FATAL_ERROR "WEIGHTMESH_SANITIZER is '${WEIGHTMESH_SANITIZER}'; "
                      "give address, thread, fuzzer, or nothing")
endif()

# Use the faster linker mold if it works. The one of Debian 13 cannot read the linker scripts of GCC 16.
if(WEIGHTMESH_QUICK_BUILD)
  include(CheckLinkerFlag)
  check_linker_flag(C -fuse-ld=mold WEIGHTMESH_MOLD)
  if(WEIGHTMESH_MOLD)
    set(CMAKE_LINKER_TYPE MOLD)
  endif()
endif()

# Use ccache if it is installed. These settings make it work with precompiled headers and across build folders.
find_program(WEIGHTMESH_CCACHE ccache)
mark_as_advanced(WEIGHTMESH_CCACHE)
if(WEIGHTMESH_QUICK_BUILD AND WEIGHTMESH_CCACHE
   AND (NOT CMAKE_CXX_COMPILER_LAUNCHER OR CMAKE_CXX_COMPILER_LAUNCHER STREQUAL "ccache"))
  # ccache cannot tell that `c++` is g++. It would then refuse each precompiled header of another build folder.
  set(ccache_compiler auto)
  if(CMAKE_CXX_COMPILER_ID STREQUAL "GNU")
    set(ccache_compiler gcc)
  endif()
  set(ccache_launcher
      ${CMAKE_COMMAND} -E env CCACHE_BASEDIR=${CMAKE_SOURCE_DIR} CCACHE_NOHASHDIR=1 CCACHE_COMPILERTYPE=${ccache_compiler}
      CCACHE_DEPEND=1 CCACHE_INODECACHE=1  # a miss needs no second run of the preprocessor
      CCACHE_SLOPPINESS=pch_defines,time_macros,include_file_mtime,include_file_ctime
      ${WEIGHTMESH_CCACHE})
  set(CMAKE_C_COMPILER_LAUNCHER ${ccache_launcher})
  set(CMAKE_CXX_COMPILER_LAUNCHER ${ccache_launcher})
endif()

# All includes use the full path from the root.
include_directories(${CMAKE_SOURCE_DIR})

# Where `cmake --install` puts files. On Debian libraries have the same folder under every prefix, since the
# packages are made from the same build (deploy/debian).
if(EXISTS /etc/debian_version AND CMAKE_LIBRARY_ARCHITECTURE)
  set(CMAKE_INSTALL_LIBDIR lib/${CMAKE_LIBRARY_ARCHITECTURE} CACHE PATH "Folder of libraries")
endif()
include(GNUInstallDirs)

# Each run of the compiler costs seconds for the libraries' headers and templates, so few large runs are fastest. With
# relative paths in the unity files, the compiler cache works across clones.
set(CMAKE_UNITY_BUILD_BATCH_SIZE 30)
set(CMAKE_UNITY_BUILD_RELOCATABLE ON)

find_package(Threads REQUIRED)
find_path(WEIGHTMESH_XXHASH_INCLUDE xxhash.h REQUIRED)
mark_as_advanced(WEIGHTMESH_XXHASH_INCLUDE)
if(WEIGHTMESH_CLIENT_ONLY)
  set(WEIGHTMESH_CORE_ONLY ON)
  foreach(folder IN ITEMS proto cuda client)
    add_subdirectory(${folder})
  endforeach()
  return()
endif()

# The minimal versions of the libraries are those of Debian 12.
find_package(absl CONFIG REQUIRED)
weightmesh_require(Abseil "${absl_VERSION}" 20220623)
find_package(spdlog CONFIG REQUIRED)
weightmesh_require(spdlog "${spdlog_VERSION}" 1.10)
if(NOT WEIGHTMESH_CORE_ONLY)
  find_package(Protobuf REQUIRED)
  weightmesh_require(Protobuf "${Protobuf_VERSION}" 3.21)
  find_package(gRPC CONFIG REQUIRED)
  weightmesh_require(gRPC "${gRPC_VERSION}" 1.51)
  find_package(OpenSSL 3 REQUIRED)
  find_package(CLI11 CONFIG REQUIRED)
  weightmesh_require(CLI11 "${CLI11_VERSION}" 2.1)
  include(daemon/transport/ucx/find_ucx.cmake)
  weightmesh_require(UCX "${ucx_VERSION}" 1.13)
endif()

# Precompiled headers that nearly every file includes. A target uses them by
#   target_precompile_headers(<target> REUSE_FROM weightmesh_pch)
# Targets with gRPC or generated protobuf use weightmesh_grpc_pch (proto/), and tests those of tests/. clang-tidy
# uses none, so that it finds a missing #include in core and mem.
file(CONFIGURE OUTPUT ${CMAKE_BINARY_DIR}/generated/pch.cc CONTENT "// Carries the precompiled header.\n")
add_library(weightmesh_pch OBJECT ${CMAKE_BINARY_DIR}/generated/pch.cc)
set(weightmesh_common_headers
  <algorithm> <cstdint> <functional> <map> <memory> <optional> <set> <string> <utility> <variant> <vector>
  <absl/container/btree_map.h> <absl/container/btree_set.h> <absl/container/flat_hash_map.h>
  <absl/container/flat_hash_set.h> <absl/status/statusor.h> <absl/strings/str_cat.h>
  <absl/strings/str_format.h> <absl/strings/str_join.h> <absl/time/time.h> <absl/types/span.h>)
target_precompile_headers(weightmesh_pch PRIVATE ${weightmesh_common_headers})

set(weightmesh_folders proto cuda daemon/core daemon/mem daemon/transport daemon/runtime client)
if(NOT WEIGHTMESH_CORE_ONLY)
  list(APPEND weightmesh_folders daemon/transport/ucx daemon/control daemon/web daemon daemon/ctl)
endif()
if(NOT WEIGHTMESH_CORE_ONLY AND WEIGHTMESH_BUILD_EXAMPLES)
  list(APPEND weightmesh_folders client/examples deploy/demo)
  if(NOT WEIGHTMESH_SANITIZER)
    list(APPEND weightmesh_folders deploy/debian)
  endif()
endif()
# With these two sanitizers only those targets are built that the tests need; tests/CMakeLists.txt chooses them.
set(exclude "")
if(WEIGHTMESH_SANITIZER MATCHES "^(thread|fuzzer)$")
  set(exclude EXCLUDE_FROM_ALL)
endif()
foreach(folder IN LISTS weightmesh_folders)
  add_subdirectory(${folder} ${exclude})
endforeach()
if(WEIGHTMESH_BUILD_TESTS)
  enable_testing()
  add_subdirectory(tests)
endif()

# What the wheel weightmesh-daemon holds (deploy/wheel/pyproject.toml).
if(SKBUILD_PROJECT_NAME STREQUAL weightmesh_daemon)
  install(TARGETS weightmeshd weightmeshctl RUNTIME DESTINATION weightmesh_daemon/bin COMPONENT wheel)
endif()
