# Tests of the core, event by event.
weightmesh_tests(core
  QUICK agreement async awaited_arena bottleneck broadcast_queue clean_text draining exact_tree first_contact forgetting founding gone
        gossip hash heal_watch hostile_peer hostile_sync identity ids joining last_members late_cancel latecomer membership
        membership_large namesakes old_run paths probe_order progress_records replica_sink replica_source request_queue run run_config
        run_scalars schedule share_rule silent_link standstill standstill_watch statistics steering_tables stopped_transfer
        superseded swim_merge swim_policy swim_probe topology_change
  LIBRARIES weightmesh_core)
