# Tests of the core, event by event.
weightmesh_test(
  NAME core_values_test
  SOURCES clean_text_test.cc hash_test.cc ids_test.cc membership_large_test.cc
          membership_test.cc paths_test.cc request_queue_test.cc run_config_test.cc run_test.cc sample_nodes.h schedule_test.cc
          standstill_watch_test.cc statistics_test.cc topology_change_test.cc
  LIBRARIES weightmesh_core
  LABELS core
)

weightmesh_test(
  NAME core_replica_test
  SOURCES
    async_test.cc
    hostile_peer_test.cc
    late_cancel_test.cc
    replica_sink_test.cc
    replica_source_test.cc
    silent_link_test.cc
    stopped_transfer_test.cc
  LIBRARIES weightmesh_core
  LABELS core
  APART
)

weightmesh_test(
  NAME core_founding_test
  SOURCES agreement_test.cc awaited_arena_test.cc draining_test.cc forgetting_test.cc founding_test.cc gone_test.cc
          gossip_test.cc heal_watch_test.cc hostile_sync_test.cc identity_test.cc joining_test.cc
          last_members_test.cc latecomer_test.cc namesakes_test.cc old_run_test.cc standstill_test.cc
          superseded_test.cc
  LIBRARIES weightmesh_core
  LABELS core
)

weightmesh_test(
  NAME core_swim_test
  SOURCES broadcast_queue_test.cc probe_order_test.cc swim_merge_test.cc swim_policy_test.cc
          swim_probe_test.cc
  LIBRARIES weightmesh_core
  LABELS core
  APART
)
