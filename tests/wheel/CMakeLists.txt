# Tests of the wheels' recipe that compile no wheel. The steps wheels and bare-wheels of tests/run.sh run the others.
weightmesh_python_tests(QUICK recipe CI finished_build)
