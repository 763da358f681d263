# The dashboard and the alerts: each metric that they name is served, and each alert fires when it should.
weightmesh_python_tests(QUICK metrics NEEDS module:numpy)
weightmesh_script_test(NAME grafana_alerts_test TIER CI NEEDS program:promtool
  COMMAND promtool test rules ${CMAKE_SOURCE_DIR}/deploy/grafana/alerts_test.yaml
          ${CMAKE_SOURCE_DIR}/deploy/grafana/alerts_slow_test.yaml)
