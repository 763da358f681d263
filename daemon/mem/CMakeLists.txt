# The daemon's side of shared memory: arenas, control pages, and the schema that gives the layout.
add_library(weightmesh_mem STATIC
  arena.cc
  arena_budget.cc
  command_reader.cc
  founding.cc
  page_writer.cc
  schema.cc
  slot_words.cc
)
target_link_libraries(weightmesh_mem PUBLIC
  weightmesh_contracts
  weightmesh_core
  weightmesh_device
  absl::flat_hash_map
  absl::function_ref
  absl::span
  absl::status
  absl::statusor
  absl::strings
  absl::time
)
target_precompile_headers(weightmesh_mem REUSE_FROM weightmesh_pch)
