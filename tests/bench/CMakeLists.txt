# Benchmarks: ratios for people to read; run.sh runs them all. Each also runs once, short, as a test,
# so that it cannot rot.
add_library(weightmesh_bench STATIC
  best_of.h command_output.h median.h options.cc options.h report.cc report.h)
target_link_libraries(weightmesh_bench
  PUBLIC absl::strings absl::str_format weightmesh_star_network
  PRIVATE CLI11::CLI11)
set_source_files_properties(options.cc PROPERTIES ${weightmesh_runs_once})

# weightmesh_benchmark(<name> SOURCES <file>... LIBRARIES <target>...): an executable, and its smoke
# test.
function(weightmesh_benchmark name)
  cmake_parse_arguments(PARSE_ARGV 1 arg "" "" "SOURCES;LIBRARIES")
  add_executable(${name} ${arg_SOURCES})
  target_link_libraries(${name} PRIVATE weightmesh_bench ${arg_LIBRARIES})
  weightmesh_script_test(NAME bench_${name}_smoke TIER ALL BUILDS ${name} COMMAND $<TARGET_FILE:${name}> --smoke)
endfunction()

weightmesh_benchmark(memory_bench
  SOURCES library/memory_bench.cc library/stream_kernels.cc library/stream_kernels.h
  LIBRARIES weightmesh_client_objects)
weightmesh_benchmark(fragment_bench
  SOURCES library/fragment_bench.cc library/stream_kernels.cc library/stream_kernels.h
  LIBRARIES weightmesh_client_objects)
weightmesh_benchmark(global_bench
  SOURCES library/global_bench.cc library/stream_kernels.cc library/stream_kernels.h
  LIBRARIES weightmesh_client_objects)
# What a user would otherwise run, at its best.
set_source_files_properties(library/stream_kernels.cc PROPERTIES COMPILE_OPTIONS $<$<NOT:$<CONFIG:Debug>>:-O3>)

weightmesh_benchmark(owner_bench SOURCES library/owner_bench.cc LIBRARIES weightmesh_client_objects)
weightmesh_benchmark(protocol_bench SOURCES library/protocol_bench.cc LIBRARIES weightmesh_client_objects)
weightmesh_benchmark(core_bench SOURCES core_bench.cc LIBRARIES weightmesh_sim)
weightmesh_benchmark(spot_bench SOURCES spot_bench.cc LIBRARIES weightmesh_sim)
target_compile_definitions(spot_bench PRIVATE
  SPOT_TRACE="${CMAKE_CURRENT_SOURCE_DIR}/pytorch/spot_trace.csv")

add_library(weightmesh_bench_pull STATIC
  pull_peers.cc pull_peers.h ucx_pair.cc ucx_pair.h)
target_link_libraries(weightmesh_bench_pull PUBLIC
  weightmesh_bench weightmesh_client_objects weightmesh_transport_ucx weightmesh_core)
weightmesh_benchmark(pull_bench SOURCES compute_load.cc compute_load.h pull_bench.cc LIBRARIES weightmesh_bench_pull)
weightmesh_benchmark(link_bench SOURCES link_bench.cc LIBRARIES weightmesh_bench_pull)

if(WEIGHTMESH_GPU_DOUBLE)
  weightmesh_benchmark(gpu_bench
    SOURCES gpu_bench.cc gpu_exchange.cc gpu_exchange.h
    LIBRARIES weightmesh_process_testing weightmesh_device weightmesh_cuda_driver)
  set_property(TEST bench_gpu_bench_smoke APPEND PROPERTY LABELS ${gpu_label})
  set_tests_properties(bench_gpu_bench_smoke PROPERTIES
    ENVIRONMENT_MODIFICATION LD_LIBRARY_PATH=path_list_prepend:${WEIGHTMESH_GPU_DOUBLE})
endif()

weightmesh_benchmark(membership_bench
  SOURCES membership_bench.cc
  LIBRARIES weightmesh_process_testing weightmesh_sim weightmesh_control)

weightmesh_benchmark(churn_bench
  SOURCES churn_bench.cc
  LIBRARIES weightmesh_process_testing)

weightmesh_benchmark(join_bench
  SOURCES join_bench.cc
  LIBRARIES weightmesh_process_testing)

weightmesh_benchmark(mesh_bench
  SOURCES mesh_bench.cc
  LIBRARIES weightmesh_process_testing)
target_compile_definitions(mesh_bench PRIVATE
  GLOO_RING="${CMAKE_CURRENT_SOURCE_DIR}/gloo_ring.py" TEST_PYTHON="${test_python}")

weightmesh_benchmark(process_bench
  SOURCES
    process/idle_daemon.cc
    process/process_bench.cc
    process/process_bench.h
    process/process_usage.cc
    process/process_usage.h
    process/replica_memory.cc
    process/replica_pair.cc
    process/replica_pair.h
    process/round_latency.cc
    process/step_overhead.cc
  LIBRARIES weightmesh_process_testing)
# Its files give the same name to different things.
set_target_properties(process_bench PROPERTIES UNITY_BUILD OFF)

weightmesh_benchmark(overlap_pace
  SOURCES overlap_pace.cc
  LIBRARIES weightmesh_process_testing)
