# Real daemons and trainers in network namespaces.
weightmesh_tests(netns CI address doctor first_contact partition start ALL lossy SOURCES network_test.cc
  LIBRARIES weightmesh_process_testing weightmesh_star_network)
