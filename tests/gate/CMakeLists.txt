# Tests of the gate's own tools.
add_test(NAME gate_skips_test COMMAND python3 -B ${CMAKE_CURRENT_SOURCE_DIR}/skips_test.py)
set_tests_properties(gate_skips_test PROPERTIES TIMEOUT 60 LABELS house)
