# Fuzz targets, one in each file; README.md says how to run and add them. Every build has a test that runs
# each target on its corpus. The preset "fuzz" also builds it as a libFuzzer program, bin/fuzz_<name>.

# fuzz_target(<name> <library>...)
function(fuzz_target name)
  weightmesh_tests(fuzz_${name} SOURCES ${name}.cc replay_test.cc LIBRARIES ${ARGN})
  target_compile_definitions(fuzz_${name}_tests PRIVATE FUZZ_TARGET="${name}")
  if(WEIGHTMESH_SANITIZER STREQUAL "fuzzer")
    add_executable(fuzz_${name} ${name}.cc)
    target_link_options(fuzz_${name} PRIVATE -fsanitize=fuzzer)
    target_link_libraries(fuzz_${name} PRIVATE ${ARGN})
  endif()
endfunction()

fuzz_target(attach_reply weightmesh_client_objects weightmesh_core)
fuzz_target(attach_request weightmesh_edges)
fuzz_target(control_page weightmesh_mem)
fuzz_target(frames weightmesh_transport)
fuzz_target(parcels weightmesh_client_objects weightmesh_core)
fuzz_target(stream_frames weightmesh_transport)

if(NOT WEIGHTMESH_CORE_ONLY)
  fuzz_target(config weightmesh_config)
  fuzz_target(peer_messages weightmesh_control)

  add_executable(fuzz_seeds make_seeds.cc)
  target_link_libraries(fuzz_seeds PRIVATE weightmesh_control)
endif()
