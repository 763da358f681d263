# The HTTP server: metrics, health, JSON and the page.
find_package(PkgConfig)
# By pkg-config, because its flags change the size of httplib's classes.
if(PKG_CONFIG_FOUND)
  pkg_check_modules(cpp_httplib IMPORTED_TARGET GLOBAL cpp-httplib>=0.11)
endif()
if(NOT cpp_httplib_FOUND)
  # Outside Debian it is a header without a library.
  find_package(httplib CONFIG REQUIRED GLOBAL)
  weightmesh_require(cpp-httplib "${httplib_VERSION}" 0.11)
  add_library(PkgConfig::cpp_httplib ALIAS httplib::httplib)
endif()

# The files of the page, in the folder page/; index.html is served at "/". The modules in model/ compute, and touch no element.
set(page
  alarm.js
  colours.css
  daemon_table.js
  elements.js
  event_list.js
  icon.svg
  index.html
  layout.css
  line_chart.js
  machine_table.js
  main.js
  model/activity.js
  model/condition.js
  model/curve.js
  model/health.js
  model/histogram.js
  model/links.js
  model/memory.js
  model/mesh.js
  model/names.js
  model/outcomes.js
  model/run_history.js
  model/scale.js
  model/units.js
  model/view.js
  pictures.css
  progress.js
  pulls.js
  pulls_chart.js
  questions.js
  replica_table.js
  reports.js
  ring.js
  ring_caption.js
  ring_places.js
  rows.js
  site_table.js
  summary.js
  tables.css
  traffic.js
  watch.js
)

set(page_files ${CMAKE_CURRENT_BINARY_DIR}/page_files.cc)
list(TRANSFORM page PREPEND ${CMAKE_CURRENT_SOURCE_DIR}/page/ OUTPUT_VARIABLE page_paths)
add_custom_command(
  OUTPUT ${page_files}
  COMMAND ${CMAKE_COMMAND} -DOUTPUT=${page_files} -DFOLDER=${CMAKE_CURRENT_SOURCE_DIR}/page
          "-DFILES=${page}" -P ${CMAKE_CURRENT_SOURCE_DIR}/embed_files.cmake
  DEPENDS ${page_paths} ${CMAKE_CURRENT_SOURCE_DIR}/embed_files.cmake
  COMMENT "Embedding the page"
  VERBATIM)

add_library(weightmesh_web STATIC
  api.cc
  client_stream.cc
  curve_log.cc
  curve_recorder.cc
  http_port.cc
  mesh_metrics.cc
  progress_metrics.cc
  metrics.cc
  metrics_text.cc
  process_usage.cc
  site.cc
  ${page_files}
)
target_link_libraries(weightmesh_web
  PUBLIC weightmesh_control weightmesh_core Threads::Threads
  PRIVATE PkgConfig::cpp_httplib)
target_precompile_headers(weightmesh_web REUSE_FROM weightmesh_grpc_pch)
