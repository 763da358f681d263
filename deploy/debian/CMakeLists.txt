# Debian packages: `cmake --build build/release --target package` writes them to build/release/packages.
#
#   weightmesh          weightmeshd, weightmeshctl and the system service
#   libweightmesh1      the client library
#   libweightmesh-dev   its headers, and files for find_package and pkg-config
#
# Parts of packages are components of the installation. `cmake --install` leaves out the component "service",
# whose files belong to the system: they have fixed places.
set(manual ${CMAKE_CURRENT_BINARY_DIR})
find_program(WEIGHTMESH_GZIP gzip REQUIRED)
mark_as_advanced(WEIGHTMESH_GZIP)

install(TARGETS weightmeshd weightmeshctl RUNTIME COMPONENT daemon)

# The programs need their compiler's libstdc++. Unless that is the system's, they get a private copy. Linked statically,
# it would be a second one beside that which gRPC loads.
execute_process(COMMAND ${CMAKE_CXX_COMPILER} -print-file-name=libstdc++.so.6
                OUTPUT_VARIABLE runtime OUTPUT_STRIP_TRAILING_WHITESPACE)
file(REAL_PATH ${runtime} runtime)
if(NOT runtime MATCHES "^/usr/lib(64|/${CMAKE_LIBRARY_ARCHITECTURE})?/libstdc")
  set(copy ${CMAKE_CURRENT_BINARY_DIR}/libstdc++.so.6)
  execute_process(COMMAND ${CMAKE_STRIP} --strip-unneeded --remove-section=.comment -o ${copy} ${runtime}
                  COMMAND_ERROR_IS_FATAL ANY)
  file(RPATH_REMOVE FILE ${copy})
  install(FILES ${copy} DESTINATION lib/weightmesh COMPONENT daemon)
  set_property(TARGET weightmeshd weightmeshctl APPEND PROPERTY INSTALL_RPATH $ORIGIN/../lib/weightmesh)
endif()

# man_page(<program> <section> <summary>)
function(man_page program section summary)
  set(page ${manual}/${program}.${section}.gz)
  add_custom_command(
    OUTPUT ${page}
    COMMAND bash ${CMAKE_CURRENT_SOURCE_DIR}/man_page.sh $<TARGET_FILE:${program}> ${section} ${summary}
            > ${program}.${section}
    COMMAND ${WEIGHTMESH_GZIP} -9nf ${program}.${section}
    DEPENDS ${program} man_page.sh
    WORKING_DIRECTORY ${manual}
    COMMENT "Writing the manual page of ${program}"
    VERBATIM)
  add_custom_target(manual_of_${program} ALL DEPENDS ${page})
  install(FILES ${page} DESTINATION ${CMAKE_INSTALL_MANDIR}/man${section} COMPONENT daemon)
endfunction()
man_page(weightmeshd 8 "the daemon that shares the weights of training jobs")
man_page(weightmeshctl 1 "shows a running mesh, steers its jobs, and drains a daemon")

install(DIRECTORY ${CMAKE_SOURCE_DIR}/proto/weightmesh DESTINATION ${CMAKE_INSTALL_DATADIR}/weightmesh/proto
        COMPONENT daemon FILES_MATCHING PATTERN "*.proto")

set(bash_completions ${CMAKE_INSTALL_DATADIR}/bash-completion/completions)
install(FILES weightmesh.bash DESTINATION ${bash_completions} RENAME weightmeshd COMPONENT daemon)
install(FILES weightmesh.bash DESTINATION ${bash_completions} RENAME weightmeshctl COMPONENT daemon)
install(FILES weightmesh.zsh DESTINATION ${CMAKE_INSTALL_DATADIR}/zsh/vendor-completions RENAME _weightmesh
        COMPONENT daemon)

set(systemd ${CMAKE_SOURCE_DIR}/deploy/systemd)
install(FILES ${systemd}/weightmeshd.service ${systemd}/weightmeshd-nvidia.service DESTINATION lib/systemd/system
        COMPONENT service EXCLUDE_FROM_ALL)
install(FILES ${systemd}/weightmeshd-rdma.conf ${systemd}/weightmeshd-gpu.conf ${systemd}/weightmeshd-low-port.conf
        DESTINATION ${CMAKE_INSTALL_DATADIR}/weightmesh COMPONENT service EXCLUDE_FROM_ALL)
install(FILES ${systemd}/weightmeshd.textproto DESTINATION /etc/weightmesh
        COMPONENT service EXCLUDE_FROM_ALL)
install(FILES ${CMAKE_SOURCE_DIR}/deploy/docs/systemd.md RENAME README.md
        DESTINATION ${CMAKE_INSTALL_DATADIR}/doc/weightmesh COMPONENT service EXCLUDE_FROM_ALL)
install(FILES ${CMAKE_SOURCE_DIR}/proto/weightmesh/v1/daemon_config.proto
        DESTINATION ${CMAKE_INSTALL_DATADIR}/doc/weightmesh COMPONENT service EXCLUDE_FROM_ALL)

# Every package has its changelog and copyright.
configure_file(changelog.in changelog @ONLY)
execute_process(COMMAND ${WEIGHTMESH_GZIP} -9nc ${manual}/changelog OUTPUT_FILE ${manual}/changelog.gz)
foreach(part service:weightmesh library:libweightmesh1 development:libweightmesh-dev)
  string(REGEX MATCH "(.*):(.*)" part ${part})
  install(FILES copyright ${manual}/changelog.gz DESTINATION ${CMAKE_INSTALL_DATADIR}/doc/${CMAKE_MATCH_2}
          COMPONENT ${CMAKE_MATCH_1} EXCLUDE_FROM_ALL)
endforeach()
install(FILES weightmesh.overrides DESTINATION ${CMAKE_INSTALL_DATADIR}/lintian/overrides
        RENAME weightmesh COMPONENT service EXCLUDE_FROM_ALL)

set(CPACK_GENERATOR DEB)
set(CPACK_PACKAGE_DIRECTORY ${CMAKE_BINARY_DIR}/packages)
set(CPACK_PACKAGING_INSTALL_PREFIX /usr)
set(CPACK_STRIP_FILES ON)
set(CPACK_INSTALL_DEFAULT_DIRECTORY_PERMISSIONS
    OWNER_READ OWNER_WRITE OWNER_EXECUTE GROUP_READ GROUP_EXECUTE WORLD_READ WORLD_EXECUTE)
set(CPACK_DEB_COMPONENT_INSTALL ON)
set(CPACK_COMPONENTS_GROUPING ONE_PER_GROUP)
set(CPACK_COMPONENTS_ALL daemon service library development)

set(CPACK_PACKAGE_CONTACT "weightmesh maintainers <weightmesh@example.org>")
set(CPACK_DEBIAN_FILE_NAME DEB-DEFAULT)
set(CPACK_DEBIAN_COMPRESSION_TYPE xz)
set(CPACK_DEBIAN_PACKAGE_CONTROL_STRICT_PERMISSION ON)
set(CPACK_DEBIAN_PACKAGE_SHLIBDEPS ON)

set(CPACK_PACKAGE_DESCRIPTION_SUMMARY "")  # each package has its own, in the first line of its description
set(CPACK_COMPONENT_WEIGHTMESH_DESCRIPTION "gossip of weights between training machines: daemon
Each machine trains its own copy of a model. The daemon weightmeshd fetches
parts of the others' weights, which the trainer averages into its own.
weightmeshctl shows the mesh.")
set(CPACK_DEBIAN_WEIGHTMESH_PACKAGE_NAME weightmesh)
set(CPACK_DEBIAN_WEIGHTMESH_PACKAGE_SECTION net)
set(CPACK_DEBIAN_WEIGHTMESH_PACKAGE_DEPENDS "adduser, init-system-helpers (>= 1.52)")
file(CONFIGURE OUTPUT conffiles CONTENT "/etc/weightmesh/weightmeshd.textproto\n")
set(here ${CMAKE_CURRENT_SOURCE_DIR})
set(CPACK_DEBIAN_WEIGHTMESH_PACKAGE_CONTROL_EXTRA
    ${here}/preinst ${here}/postinst ${here}/prerm ${here}/postrm ${CMAKE_CURRENT_BINARY_DIR}/conffiles)

set(CPACK_COMPONENT_LIBRARY_DESCRIPTION "gossip of weights between training machines: library
The library by which a trainer takes part in a mesh. It needs the daemon of
the package weightmesh on the same machine; without it trainers train alone.")
set(CPACK_DEBIAN_LIBRARY_PACKAGE_NAME libweightmesh1)
set(CPACK_DEBIAN_LIBRARY_PACKAGE_SECTION libs)
file(CONFIGURE OUTPUT shlibs CONTENT "libweightmesh 1 libweightmesh1 (>= ${PROJECT_VERSION})\n")
set(CPACK_DEBIAN_LIBRARY_PACKAGE_CONTROL_EXTRA ${CMAKE_CURRENT_BINARY_DIR}/shlibs)

set(CPACK_COMPONENT_DEVELOPMENT_DESCRIPTION "gossip of weights between training machines: headers
What a trainer in C or C++ needs to be built with libweightmesh.")
set(CPACK_DEBIAN_DEVELOPMENT_PACKAGE_NAME libweightmesh-dev)
set(CPACK_DEBIAN_DEVELOPMENT_PACKAGE_SECTION libdevel)
set(CPACK_DEBIAN_DEVELOPMENT_PACKAGE_DEPENDS "libweightmesh1 (= ${PROJECT_VERSION})")

include(CPack)
cpack_add_component_group(weightmesh)
cpack_add_component(daemon GROUP weightmesh)
cpack_add_component(service GROUP weightmesh)
