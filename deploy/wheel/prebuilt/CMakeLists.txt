# Stands in for the top CMakeLists.txt in `build.sh --from`: the wheel gets the package of a finished build.
cmake_minimum_required(VERSION 3.25)
project(weightmesh_prebuilt LANGUAGES NONE)

set(root ${CMAKE_CURRENT_SOURCE_DIR}/../../..)
load_cache(${WEIGHTMESH_BUILD} READ_WITH_PREFIX built_ WEIGHTMESH_PYTHON_FOLDER)
set(stage ${CMAKE_BINARY_DIR}/stage)
add_custom_target(weightmesh
  COMMAND ${CMAKE_COMMAND} -E rm -rf ${stage}
  COMMAND ${CMAKE_COMMAND} --install ${WEIGHTMESH_BUILD} --component python --prefix ${stage})
install(DIRECTORY ${stage}/${built_WEIGHTMESH_PYTHON_FOLDER}/weightmesh DESTINATION . COMPONENT python)
install(FILES ${root}/LICENSE ${root}/deploy/debian/copyright
        DESTINATION ${SKBUILD_METADATA_DIR}/licenses COMPONENT python)
