# Rules of the source tree: what each part may include, link and export, and the form of files.
function(house_test name)
  add_test(NAME house_${name} COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/${name}.sh ${ARGN})
  set_tests_properties(house_${name} PROPERTIES TIMEOUT 60 LABELS house)
endfunction()

house_test(files ${CMAKE_SOURCE_DIR})
house_test(includes ${CMAKE_SOURCE_DIR})
house_test(names ${CMAKE_SOURCE_DIR})
add_test(NAME house_page COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/page.py ${CMAKE_SOURCE_DIR})
add_test(NAME house_links COMMAND python3 ${CMAKE_CURRENT_SOURCE_DIR}/links.py ${CMAKE_SOURCE_DIR})
set_tests_properties(house_page house_links PROPERTIES TIMEOUT 60 LABELS house)

# Not with a sanitizer, which adds symbols and libraries.
if(NOT WEIGHTMESH_SANITIZER)
  if(TARGET weightmesh_core)
    house_test(core_symbols $<TARGET_FILE:weightmesh_core> ${CMAKE_NM})
  endif()
  if(WEIGHTMESH_HAS_CUDA)
    house_test(kernels ${CMAKE_SOURCE_DIR} ${WEIGHTMESH_NVCC})
    set_tests_properties(house_kernels PROPERTIES TIMEOUT 300)  # it compiles all kernels
  endif()
  if(TARGET weightmesh)
    house_test(client_library $<TARGET_FILE:weightmesh> ${CMAKE_NM} ${CMAKE_READELF}
               ${PROJECT_VERSION})
  endif()
endif()
