# Programs of release 0.1 work with this daemon and this library. The release comes from git's history.
set(revision 900f943)
execute_process(COMMAND git -C ${CMAKE_SOURCE_DIR} cat-file -e ${revision}^{commit}
                RESULT_VARIABLE lacks_revision OUTPUT_QUIET ERROR_QUIET)
if(NOT lacks_revision EQUAL 0)
  weightmesh_left_out(released_test "git's history lacks revision ${revision}")
  return()
endif()

set(release ${CMAKE_BINARY_DIR}/released)
add_test(NAME released_build COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/build.sh ${revision} ${release})
set_tests_properties(released_build PROPERTIES TIMEOUT 3600 LABELS released FIXTURES_SETUP released)

set(python /usr/bin/python3)
if(WEIGHTMESH_TEST_PYTHON)
  set(python ${WEIGHTMESH_TEST_PYTHON})
elseif(EXISTS ${python_environment}/bin/python)
  set(python ${python_environment}/bin/python)
endif()
add_test(NAME released_test COMMAND ${python} -B -m unittest --verbose released_test
         WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR})
set_tests_properties(released_test PROPERTIES
  TIMEOUT 600 LABELS released FIXTURES_REQUIRED released FAIL_REGULAR_EXPRESSION "Ran 0 tests"
  ENVIRONMENT "WEIGHTMESH_BUILD=${CMAKE_BINARY_DIR};WEIGHTMESH_RELEASE=${release}")
