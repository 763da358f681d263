# weightmesh_demo: starts daemons and trainers on one machine, and shows them. The program is a short script that
# runs the Python package of this folder.
set(written ${CMAKE_CURRENT_BINARY_DIR}/weightmesh_demo.py)
set(program ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/weightmesh_demo)
configure_file(weightmesh_demo.in ${written} @ONLY
  FILE_PERMISSIONS OWNER_READ OWNER_WRITE OWNER_EXECUTE GROUP_READ GROUP_EXECUTE WORLD_READ WORLD_EXECUTE)
add_custom_command(OUTPUT ${program} COMMAND ${CMAKE_COMMAND} -E copy ${written} ${program} DEPENDS ${written} VERBATIM)
add_custom_target(weightmesh_demo ALL DEPENDS ${program})
add_dependencies(weightmesh_demo weightmeshd weightmeshctl letter_trainer)
