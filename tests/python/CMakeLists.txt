# Tests of the Python package, most with a real daemon. Every *_test.py of this folder is one.
set(WEIGHTMESH_TEST_PYTHON "" CACHE FILEPATH "Python for the tests; empty: that of tests/python/environment.sh")
if(WEIGHTMESH_TEST_PYTHON)
  set(python ${WEIGHTMESH_TEST_PYTHON})
elseif(EXISTS ${python_environment}/bin/python)
  set(python ${python_environment}/bin/python)
else()
  # The tests report a skip if this Python has no NumPy or no PyTorch.
  set(python /usr/bin/python3)
endif()

file(GLOB files CONFIGURE_DEPENDS *_test.py)
foreach(file IN LISTS files)
  cmake_path(GET file STEM name)
  add_test(NAME python_${name} COMMAND ${python} -B -m unittest --verbose ${name}
           WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR})
  set_tests_properties(python_${name} PROPERTIES
    TIMEOUT 600 LABELS python SKIP_RETURN_CODE 77 FAIL_REGULAR_EXPRESSION "Ran 0 tests"
    ENVIRONMENT WEIGHTMESH_BUILD=${CMAKE_BINARY_DIR})
endforeach()
# Their replicas keep two cores busy.
set_tests_properties(python_examples_test python_chaos_test PROPERTIES RUN_SERIAL ON)
set_property(TEST python_chaos_test APPEND PROPERTY LABELS chaos)
