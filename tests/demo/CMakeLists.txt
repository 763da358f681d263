# Tests of weightmesh_demo, and of the paper's table. Debian's Python has SciPy and Matplotlib as packages.
weightmesh_python_tests(QUICK chaos_plan options report run table ALL chaos)
weightmesh_python_tests(ALL paper PYTHON /usr/bin/python3)
