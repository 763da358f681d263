# Rules of the source tree: what each part may include, link and export, and the form of files.
foreach(name IN ITEMS files includes names)
  weightmesh_script_test(NAME house_${name} TIER QUICK COMMAND bash ${name}.sh ${CMAKE_SOURCE_DIR})
endforeach()
foreach(name IN ITEMS folders page links manual)
  weightmesh_script_test(NAME house_${name} TIER QUICK COMMAND ${quick_python} ${name}.py ${CMAKE_SOURCE_DIR})
endforeach()

# Not with a sanitizer, which adds symbols and libraries.
if(NOT WEIGHTMESH_SANITIZER)
  weightmesh_script_test(NAME house_core_symbols TIER QUICK BUILDS weightmesh_core
    COMMAND bash core_symbols.sh $<TARGET_FILE:weightmesh_core> ${CMAKE_NM})
  weightmesh_script_test(NAME house_client_library TIER QUICK BUILDS weightmesh
    COMMAND bash client_library.sh $<TARGET_FILE:weightmesh> ${CMAKE_NM} ${CMAKE_READELF} ${PROJECT_VERSION})
  if(WEIGHTMESH_HAS_CUDA)
    weightmesh_script_test(NAME house_kernels TIER CI COMMAND bash kernels.sh ${CMAKE_SOURCE_DIR} ${WEIGHTMESH_NVCC})
    if(CMAKE_UNITY_BUILD)
      weightmesh_script_test(NAME house_one_unit TIER CI COMMAND bash one_unit.sh ${CMAKE_SOURCE_DIR} ${CMAKE_BINARY_DIR}
        ${CMAKE_CXX_COMPILER} -isystem ${WEIGHTMESH_CUDA_INCLUDE})
    endif()
  endif()
endif()
