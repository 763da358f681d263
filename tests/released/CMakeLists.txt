# Programs of the releases 0.1 to 0.5.0 work with this daemon and this library. The releases come from git's history.
set(revisions 900f943 860a97f 6522e8a5 9d42c733 9dc736fb 719d23ef)
foreach(revision IN LISTS revisions)
  execute_process(COMMAND git -C ${CMAKE_SOURCE_DIR} cat-file -e ${revision}^{commit}
                  RESULT_VARIABLE lacks_revision OUTPUT_QUIET ERROR_QUIET)
  if(NOT lacks_revision EQUAL 0)
    weightmesh_left_out(released_test ALL "git's history lacks revision ${revision}")
    return()
  endif()
endforeach()

set(releases ${CMAKE_BINARY_DIR}/released)
foreach(revision IN LISTS revisions)
  weightmesh_script_test(NAME released_build_${revision} TIER ALL
    COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/build.sh ${revision} ${releases}/${revision})
  set_tests_properties(released_build_${revision} PROPERTIES FIXTURES_SETUP released RESOURCE_LOCK released_build)
endforeach()

weightmesh_python_tests(ALL released NEEDS module:numpy)
set_tests_properties(released_released_test PROPERTIES
  FIXTURES_REQUIRED released ENVIRONMENT_MODIFICATION WEIGHTMESH_RELEASES=set:${releases})
