# Alerts of Prometheus for weightmesh. alerts_test.yaml tests them: promtool test rules alerts_test.yaml
groups:
  - name: weightmesh
    rules:
      - alert: WeightmeshReplicaAlone
        expr: weightmesh_run_replicas_live == 1 and weightmesh_run_replicas_min > 1 and weightmesh_run_started == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches only one replica of run {{ $labels.run }}"
          description: >-
            It trains without the others. `weightmeshctl topology` on that node names those that cannot be
            reached, and why. `weightmeshctl doctor` looks for the cause.

      # The rounds of a run with a global model carry no weights. It has the next alert instead.
      - alert: WeightmeshPullsNotArriving
        expr: >-
          sum by (run) (rate(weightmesh_pulls_total{outcome!~"arrived|cancelled"}[5m]))
          / sum by (run) (rate(weightmesh_pulls_total[5m])) > 0.1
          unless on (run) weightmesh_updates_total
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the pulls of run {{ $labels.run }} do not arrive"
          description: >-
            The replicas mix less, and drift apart. `weightmeshctl stats` shows how the pulls end. If most are
            LATE, the round deadline is too short for the network, or a machine is slower than the others.

      - alert: WeightmeshUpdatesNotArriving
        expr: increase(weightmesh_updates_total[15m]) == 0 and delta(weightmesh_replica_step[15m]) > 2 * weightmesh_local_steps
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No update of replica {{ $labels.replica }} of run {{ $labels.run }} enters the global model"
          description: It trains in vain. `weightmeshctl links` on that node shows its paths to the owners.

      - alert: WeightmeshReplicaShortfall
        expr: weightmesh_shortfall == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Little arrives at replica {{ $labels.replica }} of run {{ $labels.run }}"
          description: >-
            It trains nearly alone. `weightmeshctl stats` on that node and the trainer's log give the measured
            cause and the cure.

      - alert: WeightmeshNodeFlapping
        expr: max by (peer, peer_id) (changes(weightmesh_link_up[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: "The daemon at {{ $labels.peer }} comes and goes"
          description: >-
            Others have lost it at least twice in 15 minutes. `weightmeshctl events` says why. Look for restarts,
            an overloaded machine, or a bad link.

      # Not in the first two hours of a run, in which the distance grows by itself.
      - alert: WeightmeshConsensusDistanceGrowing
        expr: >-
          avg by (run) (weightmesh_consensus_distance)
          > 3 * avg by (run) (weightmesh_consensus_distance offset 1h)
          and avg by (run) (weightmesh_consensus_distance offset 2h) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The replicas of run {{ $labels.run }} drift apart"
          description: >-
            They are three times as far apart as an hour ago. Look for pulls that do not arrive, and for a
            learning rate that is too high for gossip.
