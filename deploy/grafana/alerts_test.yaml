# Each alert fires when it should, and not before.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: little arrives at one replica
    interval: 1m
    input_series:
      - {series: 'weightmesh_shortfall{run="r", replica="far"}', values: "0x4 1x10"}
      - {series: 'weightmesh_shortfall{run="r", replica="near"}', values: "0x20"}
    alert_rule_test:
      - {eval_time: 6m, alertname: WeightmeshReplicaShortfall}
      - eval_time: 8m
        alertname: WeightmeshReplicaShortfall
        exp_alerts:
          - exp_labels: {severity: warning, run: r, replica: far}
            exp_annotations:
              summary: Little arrives at replica far of run r
              description: >-
                It trains nearly alone. `weightmeshctl stats` on that node and the trainer's log give the measured
                cause and the cure.

  - name: one of four replicas is alone, and a run of one replica is no fault
    interval: 1m
    input_series:
      - {series: 'weightmesh_run_replicas_live{instance="a", run="r"}', values: "4x4 1x10"}
      - {series: 'weightmesh_run_replicas_min{instance="a", run="r"}', values: "4x20"}
      - {series: 'weightmesh_run_started{instance="a", run="r"}', values: "1x20"}
      - {series: 'weightmesh_run_replicas_live{instance="b", run="solo"}', values: "1x20"}
      - {series: 'weightmesh_run_replicas_min{instance="b", run="solo"}', values: "1x20"}
      - {series: 'weightmesh_run_started{instance="b", run="solo"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 6m, alertname: WeightmeshReplicaAlone}
      - eval_time: 8m
        alertname: WeightmeshReplicaAlone
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, run: r}
            exp_annotations:
              summary: a reaches only one replica of run r
              description: >-
                It trains without the others. `weightmeshctl topology` on that node names those that cannot be
                reached, and why. `weightmeshctl doctor` looks for the cause.

  - name: a fifth of the pulls is late
    interval: 1m
    input_series:
      - {series: 'weightmesh_pulls_total{run="r", replica="x", outcome="arrived"}', values: "0+80x30"}
      - {series: 'weightmesh_pulls_total{run="r", replica="x", outcome="late"}', values: "0+20x30"}
      - {series: 'weightmesh_pulls_total{run="well", replica="y", outcome="arrived"}', values: "0+80x30"}
      - {series: 'weightmesh_pulls_total{run="well", replica="y", outcome="late"}', values: "0+1x30"}
    alert_rule_test:
      - {eval_time: 4m, alertname: WeightmeshPullsNotArriving}
      - eval_time: 12m
        alertname: WeightmeshPullsNotArriving
        exp_alerts:
          - exp_labels: {severity: warning, run: r}
            exp_annotations:
              summary: 20% of the pulls of run r do not arrive
              description: >-
                The replicas mix less, and drift apart. `weightmeshctl stats` shows how the pulls end. If most are
                LATE, the round deadline is too short for the network, or a machine is slower than the others.

  - name: with a global model updates count, and pulls do not
    interval: 1m
    input_series:
      - {series: 'weightmesh_pulls_total{run="r", replica="well", outcome="late"}', values: "0+20x30"}
      - {series: 'weightmesh_updates_total{run="r", replica="well"}', values: "0+9x30"}
      - {series: 'weightmesh_replica_step{run="r", replica="well"}', values: "0+60x30"}
      - {series: 'weightmesh_local_steps{run="r", replica="well"}', values: "16x30"}
      - {series: 'weightmesh_updates_total{run="r", replica="resting"}', values: "9x30"}
      - {series: 'weightmesh_replica_step{run="r", replica="resting"}', values: "60x30"}
      - {series: 'weightmesh_local_steps{run="r", replica="resting"}', values: "16x30"}
      - {series: 'weightmesh_updates_total{run="r", replica="x"}', values: "9x30"}
      - {series: 'weightmesh_replica_step{run="r", replica="x"}', values: "0+60x30"}
      - {series: 'weightmesh_local_steps{run="r", replica="x"}', values: "16x30"}
    alert_rule_test:
      - {eval_time: 25m, alertname: WeightmeshPullsNotArriving}
      - eval_time: 25m
        alertname: WeightmeshUpdatesNotArriving
        exp_alerts:
          - exp_labels: {severity: warning, run: r, replica: x}
            exp_annotations:
              summary: No update of replica x of run r enters the global model
              description: It trains in vain. `weightmeshctl links` on that node shows its paths to the owners.

  - name: a node that is lost twice, and one that is restarted once
    interval: 1m
    input_series:
      - {series: 'weightmesh_link_up{instance="a", peer="10.0.0.2:7473", peer_id="2"}', values: "1 1 0 1 1 0 1x10"}
      - {series: 'weightmesh_link_up{instance="a", peer="10.0.0.3:7473", peer_id="3"}', values: "1 1 0 1x13"}
    alert_rule_test:
      - {eval_time: 4m, alertname: WeightmeshNodeFlapping}
      - eval_time: 7m
        alertname: WeightmeshNodeFlapping
        exp_alerts:
          - exp_labels: {severity: warning, peer: "10.0.0.2:7473", peer_id: "2"}
            exp_annotations:
              summary: The daemon at 10.0.0.2:7473 comes and goes
              description: >-
                Others have lost it at least twice in 15 minutes. `weightmeshctl events` says why. Look for restarts,
                an overloaded machine, or a bad link.

  - name: the distance grows at the start of every run, and must not grow later
    interval: 5m
    input_series:
      - {series: 'weightmesh_consensus_distance{run="r", replica="x"}', values: "0.1 0.5 1 1.5 2 2x33 9x20"}
      - {series: 'weightmesh_consensus_distance{run="r", replica="y"}', values: "0.1 0.5 1 1.5 2 2x33 9x20"}
      - {series: 'weightmesh_consensus_distance{run="well", replica="z"}', values: "0.1 0.5 1 1.5 2 2x60"}
    alert_rule_test:
      - {eval_time: 80m, alertname: WeightmeshConsensusDistanceGrowing}
      - {eval_time: 180m, alertname: WeightmeshConsensusDistanceGrowing}
      - eval_time: 220m
        alertname: WeightmeshConsensusDistanceGrowing
        exp_alerts:
          - exp_labels: {severity: warning, run: r}
            exp_annotations:
              summary: The replicas of run r drift apart
              description: >-
                They are three times as far apart as an hour ago. Look for pulls that do not arrive, and for a
                learning rate that is too high for gossip.

  - name: one run hangs, while one trains, one only has rounds, and one has ended
    interval: 1m
    input_series:
      - {series: 'weightmesh_replica_step{run="hangs", replica="x"}', values: "0+10x9 90x30"}
      - {series: 'weightmesh_replica_round{run="hangs", replica="x"}', values: "0+1x9 9x30"}
      - {series: 'weightmesh_replica_info{run="hangs", replica="x", state="active"}', values: "1x40"}
      - {series: 'weightmesh_replica_step{run="trains", replica="x"}', values: "0+10x40"}
      - {series: 'weightmesh_replica_round{run="trains", replica="x"}', values: "0+1x40"}
      - {series: 'weightmesh_replica_info{run="trains", replica="x", state="active"}', values: "1x40"}
      - {series: 'weightmesh_replica_step{run="rounds", replica="x"}', values: "0x40"}
      - {series: 'weightmesh_replica_round{run="rounds", replica="x"}', values: "0+1x40"}
      - {series: 'weightmesh_replica_info{run="rounds", replica="x", state="active"}', values: "1x40"}
      - {series: 'weightmesh_replica_step{run="ended", replica="x"}', values: "90x40"}
      - {series: 'weightmesh_replica_round{run="ended", replica="x"}', values: "9x40"}
      - {series: 'weightmesh_replica_info{run="ended", replica="x", state="left"}', values: "1x40"}
    alert_rule_test:
      - {eval_time: 0m, alertname: WeightmeshRunStalled}
      - {eval_time: 22m, alertname: WeightmeshRunStalled}
      - eval_time: 26m
        alertname: WeightmeshRunStalled
        exp_alerts:
          - exp_labels: {severity: critical, run: hangs}
            exp_annotations:
              summary: Run hangs has made no step for 15 minutes
              description: >-
                Its trainers are attached, but hang or pause. Their logs say what they wait for. Look at the data
                loader, the GPUs and the disk.

  - name: two losses stay NaN and infinite, and one overflows for a moment
    interval: 1m
    input_series:
      - {series: 'weightmesh_reported_value{run="r", replica="nan", name="loss"}', values: "2 2 NaN NaN NaN NaN"}
      - {series: 'weightmesh_reported_value{run="r", replica="inf", name="loss"}', values: "2 2 Inf Inf Inf Inf"}
      - {series: 'weightmesh_reported_value{run="r", replica="well", name="loss"}', values: "2 2 Inf 2 2 2"}
      - {series: 'weightmesh_reported_value{run="r", replica="well", name="best"}', values: "Inf Inf Inf Inf Inf Inf"}
      - {series: 'weightmesh_replica_info{run="r", replica="nan", state="active"}', values: "1x5"}
      - {series: 'weightmesh_replica_info{run="r", replica="inf", state="active"}', values: "1x5"}
      - {series: 'weightmesh_replica_info{run="r", replica="well", state="active"}', values: "1x5"}
    alert_rule_test:
      - {eval_time: 3m, alertname: WeightmeshLossNotFinite}
      - eval_time: 5m
        alertname: WeightmeshLossNotFinite
        exp_alerts:
          - exp_labels: {severity: critical, run: r, replica: nan, name: loss}
            exp_annotations:
              summary: The loss of replica nan of run r is not finite
              description: &not_finite >-
                If this holds for one replica, check its data and its GPU, or `weightmeshctl evict` its machine. If it
                holds for all, resume from a checkpoint with a lower learning rate.
          - exp_labels: {severity: critical, run: r, replica: inf, name: loss}
            exp_annotations:
              summary: The loss of replica inf of run r is not finite
              description: *not_finite

  - name: one run stops saving after ten minutes, and in another only one replica saves
    interval: 1m
    input_series:
      - {series: 'weightmesh_checkpoint_timestamp_seconds{run="old", replica="x"}', values: "0x9 600x70"}
      - {series: 'weightmesh_replica_info{run="old", replica="x", state="active"}', values: "1x80"}
      - {series: 'weightmesh_checkpoint_timestamp_seconds{run="well", replica="x"}', values: "0+60x80"}
      - {series: 'weightmesh_checkpoint_timestamp_seconds{run="well", replica="y"}', values: "0x80"}
      - {series: 'weightmesh_replica_info{run="well", replica="y", state="active"}', values: "1x80"}
      - {series: 'weightmesh_checkpoint_timestamp_seconds{run="ended", replica="x"}', values: "1x80"}
      - {series: 'weightmesh_replica_info{run="ended", replica="x", state="left"}', values: "1x80"}
    alert_rule_test:
      - {eval_time: 69m, alertname: WeightmeshCheckpointOld}
      - eval_time: 72m
        alertname: WeightmeshCheckpointOld
        exp_alerts:
          - exp_labels: {severity: warning, run: old}
            exp_annotations:
              summary: Run old has no recent checkpoint
              description: >-
                If all of its machines fail, the training since then is lost. `weightmeshctl checkpoint` writes one,
                or says why it cannot.

  - name: one run crashes, and another has a daemon that is cut off
    interval: 1m
    input_series:
      - {series: 'weightmesh_run_phase{run="dead", phase="crashed", instance="a"}', values: "1x9"}
      - {series: 'weightmesh_run_phase{run="well", phase="crashed", instance="a"}', values: "1x9"}
      - {series: 'weightmesh_run_phase{run="well", phase="training", instance="b"}', values: "1x9"}
    alert_rule_test:
      - eval_time: 3m
        alertname: WeightmeshRunCrashed
        exp_alerts:
          - exp_labels: {severity: critical, run: dead}
            exp_annotations:
              summary: All trainers of run dead have died
              description: Their logs say why. Start them again to resume from the checkpoint.

  - name: a certificate of 168 hours is fresh on one daemon, and has under 48 hours left on another
    interval: 1m
    input_series:
      - {series: 'weightmesh_certificate_expiry_timestamp_seconds{instance="a"}', values: "173100x9"}
      - {series: 'weightmesh_certificate_expiry_timestamp_seconds{instance="b"}', values: "604800x9"}
    alert_rule_test:
      - {eval_time: 4m, alertname: WeightmeshCertificateExpiring}
      - eval_time: 6m
        alertname: WeightmeshCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: The certificate of a expires soon
              description: The other daemons will then refuse it. Replace its files; it needs no restart.
