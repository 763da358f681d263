# Tests of configuration, command line, state directory, log and notifications.
weightmesh_tests(config
  CI command_line config config_file log members_file notify own_address proxy seed_resolver state stderr_sink
  LIBRARIES weightmesh_runtime weightmesh_proto spdlog::spdlog)
