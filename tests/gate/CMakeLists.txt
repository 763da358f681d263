# Tests of the gate's own tools.
weightmesh_python_tests(QUICK results)
