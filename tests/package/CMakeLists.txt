# Tests of what is installed: the prefix for trainers, the system service, the Debian packages.
set(installed weightmesh manual_of_weightmeshd manual_of_weightmeshctl)
weightmesh_script_test(NAME package_find_package TIER CI BUILDS ${installed}
  COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/find_package.sh ${CMAKE_BINARY_DIR})
weightmesh_script_test(NAME package_service TIER CI NEEDS program:systemd-analyze BUILDS weightmeshd
  COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/service.sh ${CMAKE_SOURCE_DIR} $<TARGET_FILE:weightmeshd>)
weightmesh_script_test(NAME package_debian TIER CI NEEDS program:lintian BUILDS ${installed}
  COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/debian.sh ${CMAKE_BINARY_DIR})
