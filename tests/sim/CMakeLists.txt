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
  trainers/step_trainer.cc
  trainers/trainer.cc
  trainers/trainer_first_copy.cc
  trainers/trainer_joining.cc
  trainers/trainer_rounds.cc
  scripts/chaos.cc
  scripts/chaos_options.cc
  world/control_plane.cc
  world/data_plane.cc
  world/disturbances.cc
  scripts/golden_script.cc
  scripts/golden_trace.cc
  world/ledger.cc
  world/network.cc
  world/node.cc
  world/simulator.cc
  world/swim_world.cc
)
target_link_libraries(weightmesh_sim PUBLIC weightmesh_core)
target_precompile_headers(weightmesh_sim REUSE_FROM weightmesh_pch)

# The linker takes the simulator's inline functions from the tests, so they must be optimized, too.
weightmesh_tests(sim
  CI async check draining exact_agreement failures first_copy founding golden job job_setbacks lost_machines mail
     overlap overload partition peers promises routes scale simulator sites steering steps streaming swarm transfer
  LONG agreement contraction links lockstep shares standstill swim
  SOURCES world/launched_machines.cc trainers/streaming_trainer.cc LIBRARIES weightmesh_sim LABELS core OPTIMIZED)

weightmesh_tests(sim_ddp CI collective fleet stalls LIBRARIES weightmesh_sim LABELS core OPTIMIZED)

# These also run the decisions of the client library.
weightmesh_tests(sim_bulk CI bulk LIBRARIES weightmesh_sim weightmesh_client_objects LABELS core)
weightmesh_tests(sim_library CI calls global global_books global_join global_script SOURCES trainers/calling_trainer.cc
  LIBRARIES weightmesh_sim weightmesh_client_objects LABELS core OPTIMIZED)
