# Tests of the HTTP server: real requests on loopback, with a fake core behind it.
weightmesh_tests(web CI curves http_port metrics site
  LIBRARIES weightmesh_fake_mesh weightmesh_web PkgConfig::cpp_httplib)

# Files are embedded as they are for the page.
set(embedded ${CMAKE_CURRENT_BINARY_DIR}/embedded.cc)
set(script ${CMAKE_SOURCE_DIR}/daemon/web/embed_files.cmake)
set(folder ${CMAKE_CURRENT_SOURCE_DIR}/embedded)
add_custom_command(
  OUTPUT ${embedded}
  COMMAND ${CMAKE_COMMAND} -DOUTPUT=${embedded} -DFOLDER=${folder} "-DFILES=index.html;bytes.png" -P ${script}
  DEPENDS ${folder}/index.html ${folder}/bytes.png ${script}
  VERBATIM)
# A program of its own, because these files replace those of the page.
weightmesh_tests(web_embed SOURCES embed_test.cc ${embedded} LIBRARIES absl::span absl::strings)
