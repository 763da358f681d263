# The example trainer. It uses only the public C++ interface.
find_package(PkgConfig REQUIRED)
pkg_check_modules(OPENBLAS REQUIRED IMPORTED_TARGET openblas)

# Everything but main(), for the tests.
add_library(letter_training STATIC
  adamw.cc
  checkpoint.cc
  dataset.cc
  group.cc
  json.cc
  lars.cc
  learner.cc
  mlp.cc
  options.cc
  training.cc
  unfair_gossip.cc
  weights_file.cc)
target_link_libraries(letter_training PUBLIC weightmesh PRIVATE Threads::Threads PkgConfig::OPENBLAS CLI11::CLI11)
target_compile_options(letter_training PRIVATE ${weightmesh_most_optimized})
set_source_files_properties(options.cc PROPERTIES ${weightmesh_runs_once} COMPILE_DEFINITIONS
  WEIGHTMESH_LETTER_DATA="${CMAKE_CURRENT_SOURCE_DIR}/data/letter-recognition.data")

add_executable(letter_trainer letter_trainer.cc)
target_link_libraries(letter_trainer PRIVATE letter_training)
