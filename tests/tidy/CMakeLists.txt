# Target tidy: clang-tidy on the core, and on code that handles memory shared with other processes. A file that
# has passed and has not changed is not checked again, also in other builds with the same ccache.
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
foreach(library IN ITEMS weightmesh_core weightmesh_mem)
  get_target_property(folder ${library} SOURCE_DIR)
  get_target_property(sources ${library} SOURCES)
  list(FILTER sources INCLUDE REGEX "\\.cc$")
  list(TRANSFORM sources PREPEND ${folder}/)
  target_sources(tidy PRIVATE ${sources})
  target_link_libraries(tidy PRIVATE ${library})
endforeach()
