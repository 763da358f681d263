# Tests of weightmesh_demo: its parts, and the whole program with few rounds.
weightmesh_test(
  NAME demo_test
  SOURCES chaos_plan_test.cc child_process_test.cc cluster_test.cc mesh_view_test.cc node_names_test.cc
          options_test.cc ready_socket_test.cc replica_lives_test.cc report_test.cc results_test.cc
          screen_test.cc
  LIBRARIES weightmesh_demo_parts)

weightmesh_test(
  NAME demo_watch_test
  SOURCES watch_test.cc
  LIBRARIES weightmesh_demo_parts)

if(TARGET weightmeshd AND TARGET letter_trainer)
  weightmesh_test(
    NAME demo_launcher_test
    SOURCES launcher_test.cc
    LIBRARIES weightmesh_demo_parts
    TIMEOUT 180
    SERIAL
    ENVIRONMENT WEIGHTMESH_DEMO=$<TARGET_FILE:weightmesh_demo>)
  add_dependencies(demo_launcher_test weightmesh_demo)

  # Not with a sanitizer: it slows sixteen processes down, and the other tests cover the same code.
  if(NOT WEIGHTMESH_SANITIZER)
    weightmesh_test(
      NAME demo_chaos_test
      SOURCES chaos_test.cc
      LIBRARIES weightmesh_demo_parts
      LABELS chaos
      TIMEOUT 900
      SERIAL
      ENVIRONMENT WEIGHTMESH_DEMO=$<TARGET_FILE:weightmesh_demo>)
    add_dependencies(demo_chaos_test weightmesh_demo)
  endif()
endif()

# Left out where Debian's Python has no SciPy or no Matplotlib.
if(NOT WEIGHTMESH_SANITIZER)
  add_test(NAME demo_paper_test COMMAND /usr/bin/python3 -B ${CMAKE_CURRENT_SOURCE_DIR}/paper_test.py)
  set_tests_properties(demo_paper_test PROPERTIES
    TIMEOUT 180 LABELS demo SKIP_RETURN_CODE 77 ENVIRONMENT WEIGHTMESH_BUILD=${CMAKE_BINARY_DIR})
endif()
