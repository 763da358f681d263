# Tests of the wheels' build backend that compile no wheel. The steps wheels and bare-wheels of tests/run.sh run the others.
weightmesh_python_tests(CI backend finished_build)
