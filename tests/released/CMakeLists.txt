# Programs of release 0.1 work with this daemon and this library. The release comes from git's history.
set(revision 900f943)
execute_process(COMMAND git -C ${CMAKE_SOURCE_DIR} cat-file -e ${revision}^{commit}
                RESULT_VARIABLE lacks_revision OUTPUT_QUIET ERROR_QUIET)
if(NOT lacks_revision EQUAL 0)
  weightmesh_left_out(released_test ALL "git's history lacks revision ${revision}")
  return()
endif()

set(release ${CMAKE_BINARY_DIR}/released)
weightmesh_script_test(NAME released_build TIER ALL COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/build.sh ${revision} ${release})
set_tests_properties(released_build PROPERTIES FIXTURES_SETUP released)

weightmesh_python_tests(ALL released NEEDS module:numpy)
set_tests_properties(released_released_test PROPERTIES
  FIXTURES_REQUIRED released ENVIRONMENT_MODIFICATION WEIGHTMESH_RELEASE=set:${release})
