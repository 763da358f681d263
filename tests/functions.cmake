# How a folder declares its tests. Each test belongs to a tier: QUICK, CI, LONG or ALL (README.md).
#
# A test has the labels of its folder and of its tier, and "builds:TARGET" for what must be built before it runs.
set(tiers QUICK CI LONG ALL)
# These begin first, so that no long test runs alone at the end.
set(long_tests "^python_(undoing|ddp_scripts|ddp_faults|ddp_fleet|launcher|launcher_job|integrations_lightning)_test$")

# weightmesh_script_test(NAME <name> TIER <tier> [NEEDS <need>...] [BUILDS <target>...] [LABELS <label>...]
#                        [ENVIRONMENT <NAME=value>...] COMMAND <word>...)
#
# Any command as a test, in the current folder. It is skipped if testing/machine.sh finds that a need is not met.
function(weightmesh_script_test)
  cmake_parse_arguments(PARSE_ARGV 0 arg "" "NAME;TIER" "NEEDS;BUILDS;LABELS;ENVIRONMENT;COMMAND")
  if(arg_UNPARSED_ARGUMENTS OR NOT arg_TIER IN_LIST tiers)
    message(FATAL_ERROR "The test ${arg_NAME} needs a TIER; not understood: '${arg_UNPARSED_ARGUMENTS}'")
  endif()
  if(arg_NEEDS)
    list(PREPEND arg_COMMAND bash ${CMAKE_SOURCE_DIR}/tests/testing/machine.sh ${arg_NEEDS} --)
  endif()
  cmake_path(GET CMAKE_CURRENT_SOURCE_DIR FILENAME folder)
  string(TOLOWER tier:${arg_TIER} tier)
  list(TRANSFORM arg_BUILDS PREPEND builds:)
  list(APPEND arg_LABELS ${folder} ${tier} ${arg_BUILDS})
  list(PREPEND arg_ENVIRONMENT ${sanitizer_environment})
  # The limit only ends a test that hangs.
  set(seconds 600)
  if(WEIGHTMESH_SANITIZER OR arg_TIER MATCHES "LONG|ALL")
    set(seconds 3600)
  endif()
  add_test(NAME ${arg_NAME} COMMAND ${arg_COMMAND} WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR})
  set_tests_properties(${arg_NAME} PROPERTIES
    TIMEOUT ${seconds} SKIP_RETURN_CODE 77 LABELS "${arg_LABELS}" ENVIRONMENT "${arg_ENVIRONMENT}")
  if(arg_NAME MATCHES ${long_tests})
    set_tests_properties(${arg_NAME} PROPERTIES COST 1000)
  endif()
  # Only this tier may measure time.
  if(arg_TIER STREQUAL "ALL")
    set_tests_properties(${arg_NAME} PROPERTIES RUN_SERIAL ON)
  endif()
endfunction()

# weightmesh_left_out(<name> <tier> <reason>): stands for tests that cannot be built here, as a skip.
function(weightmesh_left_out name tier reason)
  message(STATUS "Left out: ${name} (${reason})")
  weightmesh_script_test(NAME ${name} TIER ${tier} COMMAND sh -c "echo \"$0\" && exit 77" ${reason})
endfunction()

# weightmesh_find_test(<variable> <file>): the path of a file that lies in the current folder, or one below.
function(weightmesh_find_test variable file)
  file(GLOB_RECURSE found RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} ${file})
  list(LENGTH found count)
  if(NOT count EQUAL 1)
    message(FATAL_ERROR "${CMAKE_CURRENT_SOURCE_DIR} must have one ${file}, and has ${count}")
  endif()
  set(${variable} ${found} PARENT_SCOPE)
endfunction()

# weightmesh_python_tests([<tier> <stem>...]... [NEEDS <need>...] [PYTHON <program>])
#
# The file STEM_test.py is the test FOLDER_STEM_test. In the tier QUICK its Python has no package but NumPy.
# STEM:WORD runs only the file's cases that have WORD in their name, as FOLDER_STEM_sample_test. So CI keeps a sample
# of a file that takes minutes, and a higher tier names the whole.
function(weightmesh_python_tests)
  cmake_parse_arguments(PARSE_ARGV 0 arg "" "PYTHON" "${tiers};NEEDS")
  cmake_path(GET CMAKE_CURRENT_SOURCE_DIR FILENAME folder)
  foreach(tier IN LISTS tiers)
    if(arg_PYTHON)
      set(python ${arg_PYTHON})
    elseif(tier STREQUAL "QUICK")
      set(python ${quick_python})
    else()
      set(python ${test_python})
    endif()
    foreach(entry IN LISTS arg_${tier})
      string(REPLACE ":" ";-k;" selection ${entry})
      list(POP_FRONT selection stem)
      weightmesh_find_test(file ${stem}_test.py)
      if(selection)
        string(APPEND stem _sample)
      endif()
      weightmesh_script_test(NAME ${folder}_${stem}_test TIER ${tier} NEEDS ${arg_NEEDS}
        BUILDS weightmeshd weightmeshctl weightmesh letter_trainer weightmesh_demo
        ENVIRONMENT WEIGHTMESH_BUILD=${CMAKE_BINARY_DIR} PYTHON=${python} PYTHONDONTWRITEBYTECODE=1
                    PYTHONPATH=${CMAKE_SOURCE_DIR}/tests/testing:${CMAKE_CURRENT_SOURCE_DIR}
        COMMAND ${python} -m unittest --verbose ${selection} ${file})
      set_tests_properties(${folder}_${stem}_test PROPERTIES FAIL_REGULAR_EXPRESSION "Ran 0 tests")
    endforeach()
  endforeach()
endfunction()

# weightmesh_compile_as_test(<target>): for libraries that only tests link.
function(weightmesh_compile_as_test target)
  cmake_path(GET CMAKE_CURRENT_SOURCE_DIR FILENAME folder)
  set(pch weightmesh_test_pch)
  if(folder IN_LIST grpc_test_folders)
    set(pch weightmesh_grpc_test_pch)
  endif()
  target_link_libraries(${target} PRIVATE GTest::gtest GTest::gmock)
  # A precompiled header needs the options and macros that it was made with. On Debian 13 gRPC brings some.
  target_compile_options(${target} PRIVATE $<TARGET_PROPERTY:${pch},INTERFACE_COMPILE_OPTIONS>)
  target_compile_definitions(${target} PRIVATE $<TARGET_PROPERTY:${pch},INTERFACE_COMPILE_DEFINITIONS>)
  target_precompile_headers(${target} REUSE_FROM ${pch})
endfunction()

# weightmesh_tests(<name> [<tier> <stem>...]... [SOURCES <file>...]
#                  [LIBRARIES <target>...] [RUNS <target>...] [LABELS <label>...] [ENVIRONMENT <NAME=value>...]
#                  [OPTIMIZED] [GPU | GPU_DOUBLE] [UCX_WITH_CUDA] [OBJECTS_OF <name>])
#
# The GoogleTest program bin/tests/<name>_tests. Its file STEM_test.cc is the test FOLDER_STEM_test. Without stems the
# whole program is the test <name>_test, of the tier CI.
# The files are compiled as one. A file that reuses a name of another one takes a namespace of its own, STEM_test.
# RUNS: programs that the tests start.
# OPTIMIZED: for tests that compute longer than they compile.
# GPU: needs a GPU. Runs with the test double of CUDA's driver, and is left out where there is none; with
# WEIGHTMESH_TEST_ON_GPU it runs on a real one. GPU_DOUBLE: needs the double, for its faults or settings.
# UCX_WITH_CUDA: the tests and their daemons load that UCX.
# OBJECTS_OF: takes the compiled files of that program. The tests are FOLDER_STEM_gpu_test.
function(weightmesh_tests name)
  cmake_parse_arguments(PARSE_ARGV 1 arg "OPTIMIZED;GPU;GPU_DOUBLE;UCX_WITH_CUDA" "OBJECTS_OF"
                        "${tiers};SOURCES;LIBRARIES;RUNS;LABELS;ENVIRONMENT")
  if(arg_UNPARSED_ARGUMENTS)
    message(FATAL_ERROR "weightmesh_tests(${name}) does not understand '${arg_UNPARSED_ARGUMENTS}'")
  endif()
  set(program ${name}_tests)
  set(libraries "")
  if(arg_UCX_WITH_CUDA)
    list(APPEND libraries LD_LIBRARY_PATH=path_list_prepend:${ucx_with_cuda})
  endif()
  if(arg_GPU OR arg_GPU_DOUBLE)
    if(NOT WEIGHTMESH_GPU_DOUBLE OR (arg_GPU_DOUBLE AND WEIGHTMESH_TEST_ON_GPU))
      return()
    endif()
    list(APPEND arg_LABELS ${gpu_label})
    list(APPEND arg_RUNS gpu_double)
    list(PREPEND arg_ENVIRONMENT WEIGHTMESH_GPU_DOUBLE_STRICT=1)
    list(PREPEND libraries LD_LIBRARY_PATH=path_list_prepend:${WEIGHTMESH_GPU_DOUBLE})
  endif()

  set(files "")
  foreach(stem IN LISTS arg_QUICK arg_CI arg_LONG arg_ALL)
    weightmesh_find_test(file ${stem}_test.cc)
    list(APPEND files ${file})
  endforeach()
  set(suffix _test)
  if(arg_OBJECTS_OF)
    set(files $<TARGET_OBJECTS:${arg_OBJECTS_OF}_tests>)
    set(suffix _gpu_test)
  endif()
  add_executable(${program} ${files} ${arg_SOURCES})
  set_target_properties(${program} PROPERTIES RUNTIME_OUTPUT_DIRECTORY ${CMAKE_RUNTIME_OUTPUT_DIRECTORY}/tests)
  target_link_libraries(${program} PRIVATE ${arg_LIBRARIES} weightmesh_test_main)
  weightmesh_compile_as_test(${program})
  if(arg_OPTIMIZED)
    target_compile_options(${program} PRIVATE -O1)
    set_target_properties(${program} PROPERTIES DISABLE_PRECOMPILE_HEADERS ON)
  endif()
  if(arg_RUNS)
    add_dependencies(${program} ${arg_RUNS})
  endif()

  cmake_path(GET CMAKE_CURRENT_SOURCE_DIR FILENAME folder)
  set(common BUILDS ${program} LABELS ${arg_LABELS} ENVIRONMENT ${arg_ENVIRONMENT} COMMAND $<TARGET_FILE:${program}>)
  set(tests "")
  foreach(tier IN LISTS tiers)
    foreach(stem IN LISTS arg_${tier})
      list(APPEND tests ${folder}_${stem}${suffix})
      weightmesh_script_test(NAME ${folder}_${stem}${suffix} TIER ${tier} ${common} ${stem}_test.cc)
    endforeach()
  endforeach()
  if(NOT tests)
    set(tests ${name}_test)
    weightmesh_script_test(NAME ${tests} TIER CI ${common})
  endif()
  set_tests_properties(${tests} PROPERTIES ENVIRONMENT_MODIFICATION "${libraries}")
endfunction()
