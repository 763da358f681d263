# The dashboard and the alerts: each metric that they name is served, and each alert fires when it should.
find_program(WEIGHTMESH_PYTHON python3)
add_test(NAME grafana_metrics_test
  COMMAND ${WEIGHTMESH_PYTHON} ${CMAKE_CURRENT_SOURCE_DIR}/metrics_test.py $<TARGET_FILE:weightmeshd>
          $<TARGET_FILE:letter_trainer>)
set_tests_properties(grafana_metrics_test PROPERTIES TIMEOUT 150 LABELS "grafana;process")

find_program(WEIGHTMESH_PROMTOOL promtool)
mark_as_advanced(WEIGHTMESH_PROMTOOL)
if(WEIGHTMESH_PROMTOOL)
  add_test(NAME grafana_alerts_test COMMAND ${WEIGHTMESH_PROMTOOL} test rules alerts_test.yaml
           WORKING_DIRECTORY ${CMAKE_SOURCE_DIR}/deploy/grafana)
  set_tests_properties(grafana_alerts_test PROPERTIES TIMEOUT 60 LABELS grafana)
else()
  weightmesh_left_out(grafana_alerts_test "there is no promtool, from Debian's package prometheus")
endif()
