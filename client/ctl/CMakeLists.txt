# weightmeshctl: shows a running mesh. Other programs that show a mesh can use the library, too.
add_library(weightmesh_ctl STATIC
  command_line.cc
  command_line.h
  doctor_checks.cc
  doctor_checks.h
  drain.cc
  drain.h
  interrupt.h
  look.cc
  look.h
  mesh_client.cc
  mesh_client.h
  new_certificates.cc
  new_certificates.h
  render.cc
  render.h
  render_doctor.cc
  render_schedule.cc
  render_stats.cc
  secret_authority.cc
  secret_authority.h
  table.cc
  table.h
  trace.cc
  trace.h
  trace_collector.cc
  trace_collector.h
  trace_file.cc
  trace_file.h
  trace_spans.cc
  trace_spans.h
  units.cc
  units.h
  watch.cc
  watch.h
  watched_mesh.cc
  watched_mesh.h
)
set_source_files_properties(command_line.cc PROPERTIES
  COMPILE_DEFINITIONS WEIGHTMESH_VERSION="${PROJECT_VERSION}" ${weightmesh_runs_once})
target_link_libraries(weightmesh_ctl
  PUBLIC weightmesh_channel weightmesh_core weightmesh_proto absl::str_format absl::time
  PRIVATE CLI11::CLI11)
target_precompile_headers(weightmesh_ctl REUSE_FROM weightmesh_grpc_pch)

add_executable(weightmeshctl main.cc)
target_link_libraries(weightmeshctl PRIVATE weightmesh_ctl)
