# Tests of the Python package, most with a real daemon. They are left out where Python has no NumPy or no PyTorch.
find_program(WEIGHTMESH_PYTHON python3 PATHS /usr/bin NO_DEFAULT_PATH)  # Debian's, which has both as packages
find_program(WEIGHTMESH_PYTHON python3)
mark_as_advanced(WEIGHTMESH_PYTHON)
foreach(name IN ITEMS counting group library mesh module local_steps examples pitfalls progress shards training)
  add_test(NAME python_${name}_test
    COMMAND ${WEIGHTMESH_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/${name}_test.py)
  set_tests_properties(python_${name}_test PROPERTIES
    TIMEOUT 300 LABELS python SKIP_RETURN_CODE 77 ENVIRONMENT WEIGHTMESH_BUILD=${CMAKE_BINARY_DIR})
endforeach()
