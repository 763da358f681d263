# Finds UCX. Defines the targets ucx::ucp and ucx::ucs, ucx_VERSION, and ucx_library_folder.
#
# UCX's own files for CMake are not used: from 1.16 on they derive a wrong prefix from Debian's multiarch folder.
set(ucx_DIR "" CACHE PATH "The folder lib/cmake/ucx of another UCX than the system's")
set(ucx_libraries_in "")
set(ucx_headers_in "")
if(ucx_DIR)
  cmake_path(SET ucx_libraries_in NORMALIZE ${ucx_DIR}/../..)
  set(ucx_headers_in HINTS ${ucx_libraries_in}/../include ${ucx_libraries_in}/../../include NO_DEFAULT_PATH)
  set(ucx_libraries_in HINTS ${ucx_libraries_in} NO_DEFAULT_PATH)
endif()

find_path(ucx_header_folder ucp/api/ucp_version.h ${ucx_headers_in} NO_CACHE REQUIRED)
foreach(part IN ITEMS ucp ucs)
  find_library(ucx_${part}_library ${part} ${ucx_libraries_in} NO_CACHE REQUIRED)
  add_library(ucx::${part} SHARED IMPORTED)
  set_target_properties(ucx::${part} PROPERTIES
    IMPORTED_LOCATION ${ucx_${part}_library} INTERFACE_INCLUDE_DIRECTORIES ${ucx_header_folder})
endforeach()
cmake_path(GET ucx_ucp_library PARENT_PATH ucx_library_folder)

file(STRINGS ${ucx_header_folder}/ucp/api/ucp_version.h ucx_VERSION REGEX "^#define UCP_API_(MAJOR|MINOR) ")
list(TRANSFORM ucx_VERSION REPLACE "[^0-9]" "")
list(JOIN ucx_VERSION . ucx_VERSION)
