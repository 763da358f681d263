# weightmeshctl: shows a running mesh. Other programs that show a mesh can use the library, too.
add_library(weightmesh_ctl STATIC
  command_line.cc
  contact.cc
  doctor_checks.cc
  drain.cc
  look.cc
  mesh_client.cc
  new_certificates.cc
  render/render.cc
  render/render_doctor.cc
  render/render_owners.cc
  render/render_progress.cc
  render/render_schedule.cc
  render/render_sites.cc
  render/render_stats.cc
  steer.cc
  render/table.cc
  trace.cc
  traces/trace_collector.cc
  traces/trace_file.cc
  traces/trace_spans.cc
  render/units.cc
  watch.cc
  watched_mesh.cc
)
set_source_files_properties(command_line.cc PROPERTIES
  COMPILE_DEFINITIONS WEIGHTMESH_VERSION="${PROJECT_VERSION}" ${weightmesh_runs_once})
target_link_libraries(weightmesh_ctl
  PUBLIC weightmesh_channel weightmesh_core weightmesh_proto absl::str_format absl::time
  PRIVATE CLI11::CLI11)
target_precompile_headers(weightmesh_ctl REUSE_FROM weightmesh_grpc_pch)

add_executable(weightmeshctl main.cc)
target_link_libraries(weightmeshctl PRIVATE weightmesh_ctl)
