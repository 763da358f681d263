# Simulated meshes in virtual time, with the real core.
add_library(weightmesh_sim STATIC
  check/contraction.cc
  check/hull.cc
  check/limits.cc
  check/one_reader.cc
  check/patience.cc
  check/pulls.cc
  check/resurrection.cc
  check/slots.cc
  check/views.cc
  check/waits.cc
  world/chaos.cc
  world/chaos_options.cc
  world/control_plane.cc
  world/data_plane.cc
  world/disturbances.cc
  world/golden_script.cc
  world/golden_trace.cc
  world/ledger.cc
  world/network.cc
  world/node.cc
  world/simulator.cc
  world/swim_world.cc
  world/trainer.cc
  world/trainer_first_copy.cc
  world/trainer_joining.cc
  world/trainer_rounds.cc
)
target_link_libraries(weightmesh_sim PUBLIC weightmesh_core)
target_precompile_headers(weightmesh_sim REUSE_FROM weightmesh_pch)

weightmesh_test(
  NAME sim_lockstep_test
  SOURCES lockstep_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 900
)

weightmesh_test(
  NAME sim_links_test
  SOURCES links_test.cc first_copy_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 900
)

weightmesh_test(
  NAME sim_contraction_test
  SOURCES contraction_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 900
)

weightmesh_test(
  NAME sim_promises_test
  SOURCES promises_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 900
)

weightmesh_test(
  NAME sim_overlap_test
  SOURCES overlap_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_async_test
  SOURCES async_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_agreement_test
  SOURCES agreement_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
)

weightmesh_test(
  NAME sim_draining_test
  SOURCES draining_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
)

weightmesh_test(
  NAME sim_partition_test
  SOURCES partition_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
)

weightmesh_test(
  NAME sim_failures_test
  SOURCES failures_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_standstill_test
  SOURCES standstill_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_founding_test
  SOURCES founding_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_check_test
  SOURCES check_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
)

weightmesh_test(
  NAME sim_golden_test
  SOURCES golden_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
)
target_compile_definitions(sim_golden_test PRIVATE
  WEIGHTMESH_GOLDEN_FOLDER="${CMAKE_CURRENT_SOURCE_DIR}/golden")

weightmesh_test(
  NAME sim_scale_test
  SOURCES scale_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_simulator_test
  SOURCES exact_agreement_test.cc peers_test.cc routes_test.cc simulator_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_steps_test
  SOURCES steps_test.cc streaming_test.cc world/step_trainer.cc world/streaming_trainer.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 600
)

weightmesh_test(
  NAME sim_swarm_test
  SOURCES swarm_test.cc
  LIBRARIES weightmesh_sim
  LABELS core
  TIMEOUT 900
)

# Not with a sanitizer: statistics over many crashes would take minutes, and core_swim_test covers the code.
if(NOT WEIGHTMESH_SANITIZER)
  weightmesh_test(
    NAME sim_swim_test
    SOURCES swim_test.cc
    LIBRARIES weightmesh_sim
    LABELS core
    TIMEOUT 600
  )
endif()
