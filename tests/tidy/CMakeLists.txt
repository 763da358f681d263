# Target tidy: clang-tidy on those files of daemon/core and daemon/mem that tests/gate/lint.py leaves out. A file
# that has passed and has not changed is not checked again, also in other builds with the same ccache.
find_program(WEIGHTMESH_CLANG_TIDY clang-tidy-22)
mark_as_advanced(WEIGHTMESH_CLANG_TIDY)
if(NOT WEIGHTMESH_CLANG_TIDY OR NOT WEIGHTMESH_CCACHE)
  add_custom_target(tidy COMMAND ${CMAKE_COMMAND} -E false
                    COMMENT "clang-tidy needs clang-tidy-22 and ccache: deploy/install_packages.sh 'every check'")
  return()
endif()

# tests/tidy/compiler.sh acts as the compiler.
add_library(tidy OBJECT EXCLUDE_FROM_ALL)
set(launcher
    ${CMAKE_COMMAND} -E env CCACHE_COMPILER=${CMAKE_CURRENT_SOURCE_DIR}/compiler.sh CCACHE_COMPILERTYPE=clang
    "CCACHE_COMPILERCHECK=%compiler% --version" CCACHE_EXTRAFILES=${CMAKE_SOURCE_DIR}/.clang-tidy
    ${ccache_launcher})
set_target_properties(tidy PROPERTIES CXX_COMPILER_LAUNCHER "${launcher}" UNITY_BUILD OFF)
target_link_libraries(tidy PRIVATE weightmesh_core weightmesh_mem)
file(STRINGS ${CMAKE_SOURCE_DIR}/tests/gate/unlinted.txt lines REGEX "^daemon/(core|mem)[ /]")
foreach(line IN LISTS lines)
  string(REPLACE " " ";" names "${line}")
  list(POP_FRONT names folder)
  list(FILTER names INCLUDE REGEX "\\.cc$")
  list(TRANSFORM names PREPEND ${CMAKE_SOURCE_DIR}/${folder}/)
  target_sources(tidy PRIVATE ${names})
endforeach()
