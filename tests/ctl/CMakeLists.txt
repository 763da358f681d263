# Tests of weightmeshctl: its tables, and the program with a real server.
weightmesh_tests(ctl CI ctl doctor render steer table trace watch watched_mesh
  LIBRARIES weightmesh_ctl weightmesh_fake_mesh RUNS weightmeshctl)
