# Prometheus alert rules for Flotilla. wiki/Alerts.md is generated from them, and alerts_test.yml tests them.
#
# Each cluster must be one job, with "flotilla" in its name. A critical alert means that clients are affected
# or data is at risk. A warning can wait for working hours. The `runbook` annotation gives the next step.
groups:
  - name: flotilla-availability
    rules:
      - alert: FlotillaClusterDown
        expr: max by (job) (up{job=~".*flotilla.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape any node of {{ $labels.job }}.
          runbook: >-
            Run `flotilla status`. If no node responds, start the nodes and read their logs. Otherwise read the
            error on the Targets page of Prometheus, and check its token, its CA file and the firewall.

      - alert: FlotillaNoTargets
        expr: absent(up{job=~".*flotilla.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has no target in a job with "flotilla" in its name.
          runbook: Check the job's name and its service discovery. Until then, an outage may raise no alert.

      - alert: FlotillaNoQuorum
        # A replica that is cut off reports 0 although its group works, so all replicas must agree.
        expr: max by (job, gid) (flotilla_replica_has_quorum{gid!="0"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.gid }} has no quorum, so its shards can be neither read nor written.
          runbook: >-
            `flotilla status` names the missing nodes. Start them, or repair the network between them. If their
            disks are lost for good, follow wiki/Recovery.md.

      - alert: FlotillaControllerUnavailable
        # The second operand stands in if no replica of the controller can be scraped.
        expr: |
          (
            max by (job) (flotilla_replica_has_quorum{gid="0"})
            or 0 * max by (job) (flotilla_node_ready)
          ) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The controller has no quorum, so no shard can move and no replica can be replaced.
          runbook: >-
            `flotilla status` names the missing nodes. Start them, or repair the network between them. Groups that
            have a quorum keep serving. If the cluster is new, run `flotilla init`.

      - alert: FlotillaShardsUnavailable
        # This also covers a group whose nodes are all down, which leaves no series for FlotillaNoQuorum.
        expr: |
          max by (job) (flotilla_cluster_shards) - (
            sum by (job) (max by (job, gid) (flotilla_replica_shards_served))
            or 0 * max by (job) (flotilla_cluster_shards)
          ) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards are not served."
          runbook: >-
            `flotilla status` names the shards and the cause: a group without a quorum, a shard move that stopped
            during its handoff, or a cluster that no group has joined.

      - alert: FlotillaGroupFrozen
        expr: max by (job, gid) (flotilla_replica_frozen) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.gid }} is frozen and applies no writes.
          runbook: >-
            `flotilla migration status` shows whether a backup needs the freeze. `flotilla migration thaw` lifts it
            and cancels that backup. Backups with `--freeze-until pinned` have the shortest freeze.
            If a cutover has fenced the group, `flotilla status` names the next step.

      - alert: FlotillaRequestsFailing
        expr: |
          sum by (job) (rate(flotilla_requests_total{outcome=~"read_only|disk_full|overloaded|unavailable|timeout"}[5m]))
          / sum by (job) (rate(flotilla_requests_total{outcome!="redirected"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests fail."
          runbook: >-
            Run `flotilla status`, and look at the outcomes in flotilla_requests_total. If the outcome is
            `overloaded`, reduce the load or add nodes and groups.

      - alert: FlotillaRequestsSlow
        expr: |
          histogram_quantile(0.99,
            sum by (job, instance, le) (rate(flotilla_request_duration_seconds_bucket{operation!="scan"}[5m]))
          ) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of request latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          runbook: >-
            Search the node's log for `slow_request`, and compare its fsync, commit and apply latency. Slow commits
            with fast fsyncs point to the network or to the followers.

  - name: flotilla-replication
    rules:
      - alert: FlotillaNodeDown
        expr: up{job=~".*flotilla.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          runbook: >-
            Read the end of the node's log, and start it again. If its host or disk is lost, replace the node. Stop
            no other node until `flotilla status` is healthy.

      - alert: FlotillaNodeNotReady
        expr: flotilla_node_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running but is not ready."
          runbook: >-
            `flotilla status` gives the reason, such as a replica that is cut off, has stopped or is catching up.

      - alert: FlotillaNodeRestarting
        expr: changes(process_start_time_seconds{job=~".*flotilla.*"}[30m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."
          runbook: >-
            Read the node's log before each `node_started` event. If it gives no reason, search the kernel's log for
            the OOM killer.

      - alert: FlotillaLinkBroken
        expr: flotilla_node_link_broken_seconds > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The link from {{ $labels.instance }} to node {{ $labels.peer }} is broken.
          runbook: >-
            Both nodes run, and others relay their calls. Repair the network or the firewall between their peer
            ports. `flotilla status` names the groups that may not survive the loss of a node until then.

      - alert: FlotillaPeerUnreachable
        # A leader that has lost its quorum may be the one that is cut off, so its reports do not count.
        expr: |
          max by (job, peer) (flotilla_follower_silent_seconds and ignoring (peer) flotilla_replica_leader == 1) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} has not answered a leader for {{ $value | humanizeDuration }}.
          runbook: >-
            If the node is running, check the network and the firewall between the nodes' peer ports.
            `flotilla status` names the groups that have one replica less.

      - alert: FlotillaReplicaFailed
        expr: flotilla_replica_failed == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The replica of group {{ $labels.gid }} on {{ $labels.instance }} has stopped.
          runbook: >-
            `flotilla status` shows the error. Rebuild a corrupt replica with `flotilla ctl remove-replica --force`,
            after which the scheduler adds a new one. Drain the node if its disk is bad.

      - alert: FlotillaFollowerLagging
        expr: max by (job, gid, peer) (flotilla_follower_lag_entries) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} is {{ $value }} entries behind the leader of group {{ $labels.gid }}.
          runbook: >-
            Check the node's disk, CPU and network. If it is receiving a snapshot, raise `snapshot-bytes-per-second`.

      - alert: FlotillaRedundancyLow
        expr: max by (job, reason) (flotilla_cluster_groups_at_risk) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Some groups survive fewer failures than they should ({{ $labels.reason }}).
          runbook: >-
            `flotilla status` names the groups and the next step. The scheduler needs as many nodes as the setting
            `replicas` asks for and, if they have zones, at least three zones.

      - alert: FlotillaFrequentLeaderChanges
        expr: max by (job, gid) (increase(flotilla_replica_leader_changes_total[15m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader of group {{ $labels.gid }} keeps changing.
          runbook: >-
            Search the logs for `peer_unreachable` and `slow_fsync`, and check for nodes that are short of CPU. On a
            slow network, raise the election timeout.

      - alert: FlotillaShardMoveStuck
        expr: max by (job, gid) (flotilla_move_stalled_seconds) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A shard move to group {{ $labels.gid }} has made no progress for {{ $value | humanizeDuration }}.
          runbook: >-
            `flotilla status` shows the move and its last error. Remove the cause, or cancel the move with
            `flotilla ctl move --cancel`.

      - alert: FlotillaTransactionStuck
        expr: max by (job, gid) (flotilla_replica_oldest_intent_seconds and flotilla_replica_leader == 1) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A transaction has held locks in group {{ $labels.gid }} for {{ $value | humanizeDuration }}.
          runbook: >-
            `flotilla status` names the transaction's primary shard. Restore the quorum of that shard's group, or the
            network to it. The locks are then released automatically, unless the leader of the locked group logs
            "cannot finish a transaction". Report that as a bug.

      - alert: FlotillaReplicaChangeStuck
        expr: max by (job, gid) (flotilla_replica_change_seconds) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A replica change of group {{ $labels.gid }} has lasted {{ $value | humanizeDuration }}.
          runbook: >-
            `flotilla status` says what the change waits for. Start the node of the new replica, raise
            `snapshot-bytes-per-second`, or cancel the change by removing the new replica.

  - name: flotilla-storage
    rules:
      - alert: FlotillaDiskFull
        expr: flotilla_disk_state{state="full"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full, so its groups refuse writes that add data.
          runbook: >-
            `flotilla status` says how much space to free. Free or add space, delete keys or add a node.
            Writes resume by themselves.

      - alert: FlotillaDiskLow
        expr: flotilla_disk_state{state="low"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is short of disk space, and takes no shards, replicas or backups."
          runbook: Free or add space, or add a node, before its groups start to refuse writes.

      - alert: FlotillaDiskFillingUp
        expr: |
          flotilla_disk_free_bytes / flotilla_disk_size_bytes < 0.4
          and predict_linear(flotilla_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within a day at the current rate.
          runbook: Add space or nodes. flotilla_node_storage_bytes shows whether Flotilla is what grows.

      - alert: FlotillaKeyspaceFull
        expr: sum by (job) (flotilla_keyspaces{state="full"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} etcd keyspaces have reached their quotas, and refuse puts."
          runbook: >-
            `flotilla status` names them. Delete keys, or raise a quota with `flotilla etcd quota NAME SIZE`. Puts
            then succeed again by themselves.

      - alert: FlotillaKeyspaceNearlyFull
        expr: sum by (job) (flotilla_keyspaces{state="nearly_full"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} etcd keyspaces use 80% of their quotas."
          runbook: "`flotilla status` names them. Delete keys, or raise a quota with `flotilla etcd quota NAME SIZE`."

      - alert: FlotillaDiskSlow
        expr: |
          histogram_quantile(0.5,
            sum by (job, instance, le) (rate(flotilla_raft_log_fsync_duration_seconds_bucket[5m]))
          ) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The median fsync on {{ $labels.instance }} takes {{ $value | humanizeDuration }}.
          runbook: >-
            Check the disk's health, its IOPS limit and other programs that use it. Drain the node if the disk
            stays slow.

      - alert: FlotillaDiskStalled
        # There is no `for`, because a node exits after a stall of one minute by default.
        expr: flotilla_disk_write_age_seconds > 10
        labels: {severity: critical}
        annotations:
          summary: A write to the disk of {{ $labels.instance }} is unfinished after {{ $value | humanizeDuration }}.
          runbook: Read the kernel's log on that host. Repair the disk, or replace the node.

      - alert: FlotillaReplicaStalled
        expr: max by (job, instance, cause) (flotilla_replica_stalled) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: Replicas on {{ $labels.instance }} make no progress ({{ $labels.cause }}).
          runbook: Run `flotilla status`. Check the disk and the network of that node, and do not stop another one.

      - alert: FlotillaReplicationSlow
        expr: >-
          max by (job, instance, peer) (flotilla_follower_delay_seconds and flotilla_follower_silent_seconds == 0) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Entries from {{ $labels.instance }} take seconds to reach node {{ $labels.peer }}.
          runbook: Run `flotilla status`. Unless a replica is being copied, check the link between the two nodes.

      - alert: FlotillaWriteStalls
        expr: rate(flotilla_rocksdb_write_stall_seconds_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: RocksDB ({{ $labels.db }}) on {{ $labels.instance }} stalls writes, because compaction is behind.
          runbook: Reduce the write rate or `move-bytes-per-second`, use a faster disk, or add nodes and groups.

      - alert: FlotillaDataCorrupt
        expr: flotilla_scrub_corrupt == 1
        labels: {severity: critical}
        annotations:
          summary: The scrub found corrupt data on {{ $labels.instance }}.
          runbook: >-
            `flotilla status` names the data. Take a backup, check the hardware, and replace the node with one that
            has an empty data directory.

      - alert: FlotillaReplicaDiverged
        expr: flotilla_replica_diverged == 1
        labels: {severity: critical}
        annotations:
          summary: The replica of group {{ $labels.gid }} on {{ $labels.instance }} differs from another replica.
          runbook: >-
            Acknowledged writes may be missing on some replicas. `flotilla status` names the nodes. Copy their data
            directories before you remove a replica.

      - alert: FlotillaBackupFailing
        expr: max by (job) (flotilla_backup_schedule_failures) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Scheduled backups fail ({{ $value }} in a row).
          runbook: "`flotilla status` shows the error. wiki/Backup-and-restore.md lists the failure codes."

      - alert: FlotillaBackupOverdue
        expr: max by (job) (flotilla_backup_overdue_seconds) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The scheduled backup is overdue by {{ $value | humanizeDuration }}.
          runbook: "`flotilla status` says what delays it, such as an earlier backup that is still running."

      - alert: FlotillaBackupPointOld
        expr: >-
          min by (job) (flotilla_backup_last_point_age_seconds)
          > max by (job) (flotilla_backup_point_interval_seconds) + 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The last restorable point is {{ $value | humanizeDuration }} old.
          runbook: "`flotilla status` shows the cause. See wiki/Backup-and-restore.md, If points stop."

      - alert: FlotillaStandbyBehind
        expr: min by (job) (flotilla_standby_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The standby is {{ $value | humanizeDuration }} behind its source.
          runbook: "`flotilla status` shows the cause, on the standby or on the source."

      - alert: FlotillaStandbyPromoted
        expr: max by (job) (flotilla_backup_standby_promoted) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A standby was promoted, so two clusters may be accepting writes.
          runbook: "Shut this cluster down. After a drill, run `flotilla backup schedule --dismiss-promotion`."

  - name: flotilla-hosts
    rules:
      - alert: FlotillaClockSkew
        expr: abs(flotilla_node_time_seconds - timestamp(flotilla_node_time_seconds)) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clocks of {{ $labels.instance }} and Prometheus differ by {{ $value | humanizeDuration }}.
          runbook: >-
            Repair the time synchronisation of that host, or of the Prometheus host if all nodes are reported. No key
            expires in a group whose leader has a wrong clock.

      - alert: FlotillaClockJump
        expr: max by (job, gid) (flotilla_replica_time_ahead_seconds and flotilla_replica_leader == 1) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The time of group {{ $labels.gid }} is {{ $value | humanizeDuration }} ahead, so nothing expires.
          runbook: Make sure that the clocks of all nodes are correct now, and then run `flotilla ctl reset-clock`.

      - alert: FlotillaCertificateExpiring
        expr: flotilla_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.certificate }} certificate on {{ $labels.instance }} expires in
            {{ $value | humanizeDuration }}.
          runbook: Renew the node's certificate or rotate the CA, as wiki/Security.md describes.

      - alert: FlotillaCertificateExpiryImminent
        expr: flotilla_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            The {{ $labels.certificate }} certificate on {{ $labels.instance }} expires in
            {{ $value | humanizeDuration }}, and no client or node can connect after that.
          runbook: Renew the node's certificate or rotate the CA now, as wiki/Security.md describes.

      - alert: FlotillaMemoryHigh
        expr: >-
          process_resident_memory_bytes / flotilla_node_memory_limit_bytes > 0.9
          or (process_resident_memory_bytes / flotilla_node_memory_limit_bytes and flotilla_memory_pressure > 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit."
          runbook: Raise the limit, lower `block-cache-bytes`, or move replicas to other nodes.

      - alert: FlotillaOpenFilesHigh
        expr: process_open_fds{job=~".*flotilla.*"} / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit on open files."
          runbook: Raise the hard limit (`LimitNOFILE=` in systemd) and restart the node.

      - alert: FlotillaLogLinesDropped
        expr: increase(flotilla_node_dropped_log_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped log lines, which may include audit lines."
          runbook: Repair the destination of the node's log, which is failing or too slow, or lower the log level.

      - alert: FlotillaMixedVersions
        expr: count by (job) (count by (job, version, commit) (flotilla_build_info)) > 1
        for: 4h
        labels: {severity: warning}
        annotations:
          summary: The nodes run {{ $value }} different versions.
          runbook: Finish the upgrade or roll it back. `flotilla status` names the nodes of each version.
