# Alerts of Prometheus for weightmesh. To test them: promtool test rules alerts_*test.yaml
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

      # A trainer that tells no steps still has rounds.
      - alert: WeightmeshRunStalled
        expr: >-
          sum by (run) (changes(weightmesh_replica_step[15m]) + changes(weightmesh_replica_round[15m])) == 0
          and on (run) weightmesh_replica_info{state="active"}
          and on (run) weightmesh_replica_info{state="active"} offset 15m
        labels: {severity: critical}
        annotations:
          summary: "Run {{ $labels.run }} has made no step for 15 minutes"
          description: >-
            Its trainers are attached, but hang or pause. Their logs say what they wait for. Look at the data
            loader, the GPUs and the disk.

      # NaN and infinity are the only values that do not give 0 when subtracted from themselves.
      - alert: WeightmeshLossNotFinite
        expr: >-
          weightmesh_reported_value{name="loss"} - weightmesh_reported_value{name="loss"} != 0
          and on (run, replica) weightmesh_replica_info{state="active"}
          or on (run) max by (run) (weightmesh_run_loss - weightmesh_run_loss != 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The loss {{ with $labels.replica }}of replica {{ . }} {{ end }}of run {{ $labels.run }} is not finite"
          description: >-
            If this holds for one replica, check its data and its GPU, or `weightmeshctl evict` its machine. If it
            holds for all, resume from a checkpoint with a lower learning rate.

      # The time is 0 until the first checkpoint, so a new run has 30 minutes for that.
      - alert: WeightmeshCheckpointOld
        expr: >-
          time() - max by (run) (weightmesh_checkpoint_timestamp_seconds) > 1800
          and on (run) weightmesh_replica_info{state="active"}
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} has no recent checkpoint"
          description: >-
            If all of its machines fail, the training since then is lost. `weightmeshctl checkpoint` writes one,
            or says why it cannot.

      # A daemon remembers an ended run for ten minutes. One that is only cut off must not raise this.
      - alert: WeightmeshRunCrashed
        expr: >-
          max by (run) (weightmesh_run_phase{phase="crashed"})
          unless on (run) weightmesh_run_phase{phase=~"training|finished|stopped"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "All trainers of run {{ $labels.run }} have died"
          description: Their logs say why. Start them again to resume from the checkpoint.

      # A certificate that has been in use for over a week is probably renewed by hand, so it gets two weeks' notice.
      # The Kubernetes overlay issues certificates for 168 hours, and renews them when 56 hours are left. Those raise
      # the alert only in their last 48 hours. Lower that limit if you renew later.
      - alert: WeightmeshCertificateExpiring
        expr: >-
          weightmesh_certificate_expiry_timestamp_seconds - time() < 48 * 3600
          or (
            weightmesh_certificate_expiry_timestamp_seconds - time() < 14 * 86400
            and weightmesh_certificate_expiry_timestamp_seconds == weightmesh_certificate_expiry_timestamp_seconds offset 7d
          )
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires soon"
          description: The other daemons will then refuse it. Replace its files; it needs no restart.
