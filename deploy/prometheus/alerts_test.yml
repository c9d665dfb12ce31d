# Tests of alerts.yml. Run them with `promtool test rules deploy/prometheus/alerts_test.yml`.
#
# The series have one sample per minute. Each test checks all firing alerts, so it also proves that the other
# series, and the minutes before `for` has passed, raise none.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: a node that is down is reported, but a restart and another job are not
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'up{job="flotilla", instance="b"}', values: '1 0x4 1x5'}
      - {series: 'up{job="flotilla", instance="c"}', values: '1 0 0 1x7'}
      - {series: 'up{job="other", instance="d"}', values: '0x10'}
    promql_expr_test:
      - expr: &firing sum without (alertstate, job) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeDown", severity="warning", instance="b"}', value: 1}
      - {expr: *firing, eval_time: 6m, exp_samples: []}

  - name: a cluster whose nodes are all down is critical, also beside a healthy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1 0x5'}
      - {series: 'up{job="flotilla-2", instance="b"}', values: '1x6'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaClusterDown", severity="critical"}', value: 1}

  - name: a missing job is reported
    interval: 1m
    input_series:
      - {series: 'up{job="other", instance="a"}', values: '1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaNoTargets", severity="warning"}', value: 1}

  - name: a group has no quorum only if none of its replicas has one
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_has_quorum{job="flotilla", instance="a", gid="1"}', values: '1 0x3 1x2'}
      - {series: 'flotilla_replica_has_quorum{job="flotilla", instance="b", gid="1"}', values: '1 0x3 1x2'}
      - {series: 'flotilla_replica_has_quorum{job="flotilla", instance="a", gid="2"}', values: '0x7'}
      - {series: 'flotilla_replica_has_quorum{job="flotilla", instance="b", gid="2"}', values: '1x7'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaNoQuorum", severity="critical", gid="1"}', value: 1}
      - {expr: *firing, eval_time: 5m, exp_samples: []}

  - name: the controller is unavailable without a quorum, and also if all its replicas are gone
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_node_ready{job="flotilla", instance="a"}', values: '1x10'}
      - {series: 'flotilla_replica_has_quorum{job="flotilla", instance="b", gid="0"}', values: '1 0 0 1 1 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaControllerUnavailable", severity="critical"}', value: 1}
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FlotillaControllerUnavailable", severity="critical"}', value: 1}

  - name: shards are unavailable if their group has no quorum or no series
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_cluster_shards{job="flotilla", instance="a"}', values: '10x10'}
      - {series: 'flotilla_replica_shards_served{job="flotilla", instance="a", gid="1"}', values: '6x7 stale'}
      - {series: 'flotilla_replica_shards_served{job="flotilla", instance="b", gid="1"}', values: '6x7 stale'}
      - {series: 'flotilla_replica_shards_served{job="flotilla", instance="c", gid="2"}', values: '4 0 0 4 4 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaShardsUnavailable", severity="critical"}', value: 1}
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FlotillaShardsUnavailable", severity="critical"}', value: 1}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="FlotillaShardsUnavailable", severity="critical"}', value: 1}

  - name: a long freeze is reported, but the short freeze of a backup is not
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_frozen{job="flotilla", instance="a", gid="1"}', values: '1x8 0'}
      - {series: 'flotilla_replica_frozen{job="flotilla", instance="a", gid="2"}', values: '1 1 0x8'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaGroupFrozen", severity="critical", gid="1"}', value: 1}
      - {expr: *firing, eval_time: 9m, exp_samples: []}

  - name: failures count against all requests except redirects, and a client's mistakes do not count
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_requests_total{job="flotilla", instance="a", outcome="ok"}', values: '0+900x40'}
      - {series: 'flotilla_requests_total{job="flotilla", instance="a", outcome="redirected"}', values: '0+9000x40'}
      - {series: 'flotilla_requests_total{job="flotilla", instance="a", outcome="rejected"}', values: '0+500x40'}
      - {series: 'flotilla_requests_total{job="flotilla", instance="a", outcome="timeout"}', values: '0x15 100+100x24'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 25m, exp_samples: []}
      - expr: *firing
        eval_time: 32m
        exp_samples:
          - {labels: '{alertname="FlotillaRequestsFailing", severity="warning"}', value: 1}

  - name: slow requests are reported, but slow scans are not
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="a", operation="put", le="0.5"}', values: '0+90x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="a", operation="put", le="10.0"}', values: '0+100x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="a", operation="put", le="+Inf"}', values: '0+100x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="b", operation="put", le="0.5"}', values: '0+100x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="b", operation="put", le="10.0"}', values: '0+100x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="b", operation="put", le="+Inf"}', values: '0+100x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="b", operation="scan", le="0.5"}', values: '0x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="b", operation="scan", le="10.0"}', values: '0+100x20'}
      - {series: 'flotilla_request_duration_seconds_bucket{job="flotilla", instance="b", operation="scan", le="+Inf"}', values: '0+100x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="FlotillaRequestsSlow", severity="warning", instance="a"}', value: 1}

  - name: a node that stays unready is reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_has_quorum{job="flotilla", instance="a", gid="0"}', values: '1x20'}
      - {series: 'flotilla_node_ready{job="flotilla", instance="a"}', values: '0x12 1'}
      - {series: 'flotilla_node_ready{job="flotilla", instance="b"}', values: '0x3 1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeNotReady", severity="warning", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 13m, exp_samples: []}

  - name: repeated restarts are reported, but one is not
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'process_start_time_seconds{job="flotilla", instance="a"}', values: '0+1x4 4x40'}
      - {series: 'process_start_time_seconds{job="flotilla", instance="b"}', values: '0 1x44'}
      - {series: 'process_start_time_seconds{job="other", instance="c"}', values: '0+1x44'}
    promql_expr_test:
      - {expr: *firing, eval_time: 3m, exp_samples: []}
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="FlotillaNodeRestarting", severity="warning", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 40m, exp_samples: []}

  - name: a broken link is reported with both of its ends
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_node_link_broken_seconds{job="flotilla", instance="a", peer="2"}', values: '0 5 65 0'}
      - {series: 'flotilla_node_link_broken_seconds{job="flotilla", instance="a", peer="3"}', values: '0x3'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaLinkBroken", severity="warning", instance="a", peer="2"}', value: 1}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: only a leader with a quorum reports a silent peer
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_leader{job="flotilla", instance="a", gid="1"}', values: '1x5'}
      - {series: 'flotilla_follower_silent_seconds{job="flotilla", instance="a", gid="1", peer="2"}', values: '0x5'}
      - {series: 'flotilla_follower_silent_seconds{job="flotilla", instance="a", gid="1", peer="3"}', values: '5+60x3 0'}
      - {series: 'flotilla_replica_leader{job="flotilla", instance="c", gid="1"}', values: '0x5'}
      - {series: 'flotilla_follower_silent_seconds{job="flotilla", instance="c", gid="1", peer="1"}', values: '5+60x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaPeerUnreachable", severity="warning", peer="3"}', value: 1}
      - {expr: *firing, eval_time: 4m, exp_samples: []}

  - name: a stopped replica and corrupt data are reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_failed{job="flotilla", instance="a", gid="1"}', values: '0 1x3 0'}
      - {series: 'flotilla_replica_failed{job="flotilla", instance="a", gid="2"}', values: '0x5'}
      - {series: 'flotilla_scrub_corrupt{job="flotilla", instance="a"}', values: '0x4 1'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicaFailed", severity="warning", gid="1", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaDataCorrupt", severity="critical", instance="a"}', value: 1}

  - name: missing redundancy is reported unless the scheduler restores it
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_cluster_groups_at_risk{job="flotilla", reason="under_replicated"}', values: '2x5 0x6'}
      - {series: 'flotilla_cluster_groups_at_risk{job="flotilla", reason="quorum_in_one_zone"}', values: '1x12'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FlotillaRedundancyLow", severity="warning", reason="quorum_in_one_zone"}', value: 1}

  - name: a diverged replica is reported at once
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_diverged{job="flotilla", instance="a", gid="1"}', values: '0 0 1'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicaDiverged", severity="critical", gid="1", instance="a"}', value: 1}

  - name: a follower that stays far behind is reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_follower_lag_entries{job="flotilla", instance="a", gid="1", peer="2"}', values: '5000x11 0'}
      - {series: 'flotilla_follower_lag_entries{job="flotilla", instance="a", gid="1", peer="3"}', values: '900x12'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FlotillaFollowerLagging", severity="warning", gid="1", peer="2"}', value: 1}
      - {expr: *firing, eval_time: 12m, exp_samples: []}

  - name: frequent leader changes are reported, but those of a rolling restart are not
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_leader_changes_total{job="flotilla", instance="a", gid="1"}', values: '0+2x20'}
      - {series: 'flotilla_replica_leader_changes_total{job="flotilla", instance="a", gid="2"}', values: '0+1x6 6x14'}
    promql_expr_test:
      - {expr: *firing, eval_time: 8m, exp_samples: []}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FlotillaFrequentLeaderChanges", severity="warning", gid="1"}', value: 1}

  - name: a move without progress is reported, but a long move is not
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_move_stalled_seconds{job="flotilla", instance="a", gid="1"}', values: '20+60x6 0'}
      - {series: 'flotilla_move_stalled_seconds{job="flotilla", instance="a", gid="2"}', values: '1x7'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaShardMoveStuck", severity="warning", gid="1"}', value: 1}
      - {expr: *firing, eval_time: 7m, exp_samples: []}

  - name: an old lock is reported by the leader, but not by a lagging follower
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_leader{job="flotilla", instance="a", gid="1"}', values: '1x5'}
      - {series: 'flotilla_replica_leader{job="flotilla", instance="a", gid="2"}', values: '0x5'}
      - {series: 'flotilla_replica_oldest_intent_seconds{job="flotilla", instance="a", gid="1"}', values: '20+60x2 0'}
      - {series: 'flotilla_replica_oldest_intent_seconds{job="flotilla", instance="a", gid="2"}', values: '20+60x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="FlotillaTransactionStuck", severity="warning", gid="1"}', value: 1}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: a replica change is reported after an hour
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_change_seconds{job="flotilla", instance="a", gid="1"}', values: '1+60x61 stale'}
      - {series: 'flotilla_replica_change_seconds{job="flotilla", instance="a", gid="2"}', values: '1+60x30 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m, exp_samples: []}
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicaChangeStuck", severity="warning", gid="1"}', value: 1}
      - {expr: *firing, eval_time: 62m, exp_samples: []}

  - name: a disk is first low and then full
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_disk_state{job="flotilla", instance="a", state="ok"}', values: '0x9 1'}
      - {series: 'flotilla_disk_state{job="flotilla", instance="a", state="low"}', values: '1x6 0x3'}
      - {series: 'flotilla_disk_state{job="flotilla", instance="a", state="full"}', values: '0x6 1x2 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskLow", severity="warning", instance="a", state="low"}', value: 1}
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskFull", severity="critical", instance="a", state="full"}', value: 1}
      - {expr: *firing, eval_time: 10m, exp_samples: []}

  - name: a disk that fills up is reported once it is mostly used
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_disk_free_bytes{job="flotilla", instance="a"}', values: '3000-5x70'}
      - {series: 'flotilla_disk_free_bytes{job="flotilla", instance="b"}', values: '9000-10x70'}
      - {series: 'flotilla_disk_free_bytes{job="flotilla", instance="c"}', values: '1000x70'}
      - {series: 'flotilla_disk_size_bytes{job="flotilla", instance="a"}', values: '10000x70'}
      - {series: 'flotilla_disk_size_bytes{job="flotilla", instance="b"}', values: '10000x70'}
      - {series: 'flotilla_disk_size_bytes{job="flotilla", instance="c"}', values: '10000x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskFillingUp", severity="warning", instance="a"}', value: 1}

  - name: a slow disk is reported, but a few slow fsyncs are not
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_raft_log_fsync_duration_seconds_bucket{job="flotilla", instance="a", le="0.05"}', values: '0x20'}
      - {series: 'flotilla_raft_log_fsync_duration_seconds_bucket{job="flotilla", instance="a", le="0.25"}', values: '0+100x20'}
      - {series: 'flotilla_raft_log_fsync_duration_seconds_bucket{job="flotilla", instance="a", le="+Inf"}', values: '0+100x20'}
      - {series: 'flotilla_raft_log_fsync_duration_seconds_bucket{job="flotilla", instance="b", le="0.05"}', values: '0+90x20'}
      - {series: 'flotilla_raft_log_fsync_duration_seconds_bucket{job="flotilla", instance="b", le="0.25"}', values: '0+100x20'}
      - {series: 'flotilla_raft_log_fsync_duration_seconds_bucket{job="flotilla", instance="b", le="+Inf"}', values: '0+100x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskSlow", severity="warning", instance="a"}', value: 1}

  - name: a stalled disk is reported at once
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_disk_write_age_seconds{job="flotilla", instance="a"}', values: '0 1 30 0'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaDiskStalled", severity="critical", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: a stalled replica and a slow link are reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_stalled{job="flotilla", instance="a", gid="2", cause="disk"}', values: '1x2 0'}
      - {series: 'flotilla_follower_delay_seconds{job="flotilla", instance="a", gid="1", peer="2"}', values: '5x2 0'}
      - {series: 'flotilla_follower_silent_seconds{job="flotilla", instance="a", gid="1", peer="2"}', values: '0x3'}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaReplicaStalled", severity="warning", instance="a", cause="disk"}', value: 1}
          - {labels: '{alertname="FlotillaReplicationSlow", severity="warning", instance="a", peer="2"}', value: 1}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: long write stalls are reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_rocksdb_write_stall_seconds_total{job="flotilla", instance="a", db="data"}', values: '0+40x20'}
      - {series: 'flotilla_rocksdb_write_stall_seconds_total{job="flotilla", instance="a", db="log"}', values: '0+1x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="FlotillaWriteStalls", severity="warning", db="data", instance="a"}', value: 1}

  - name: failing and overdue backups are reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_backup_schedule_failures{job="flotilla", instance="a"}', values: '0 1x31 0x40'}
      - {series: 'flotilla_backup_overdue_seconds{job="flotilla", instance="a"}', values: '0x33 61+60x40'}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m, exp_samples: []}
      - expr: *firing
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="FlotillaBackupFailing", severity="warning"}', value: 1}
      - {expr: *firing, eval_time: 63m, exp_samples: []}
      - expr: *firing
        eval_time: 64m
        exp_samples:
          - {labels: '{alertname="FlotillaBackupOverdue", severity="warning"}', value: 1}

  - name: an old restorable point is reported, but not a controller replica that lags
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_backup_point_interval_seconds{job="flotilla", instance="a"}', values: '5x20'}
      - series: 'flotilla_backup_last_point_age_seconds{job="flotilla", instance="a"}'
        values: '4x9 70+60x10'
      - {series: 'flotilla_backup_last_point_age_seconds{job="flotilla", instance="b"}', values: '70+60x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FlotillaBackupPointOld", severity="warning"}', value: 1}

  - name: a standby that falls behind is reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_standby_lag_seconds{job="flotilla", instance="a"}', values: '5+60x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FlotillaStandbyBehind", severity="warning"}', value: 1}

  - name: a promoted standby is reported by its source
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_backup_standby_promoted{job="flotilla", instance="a"}', values: '0 0 1x5'}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="FlotillaStandbyPromoted", severity="critical"}', value: 1}

  - name: a clock that is ahead or behind is reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_node_time_seconds{job="flotilla", instance="a"}', values: '60+60x6'}
      - {series: 'flotilla_node_time_seconds{job="flotilla", instance="b"}', values: '-30+60x6'}
      - {series: 'flotilla_node_time_seconds{job="flotilla", instance="c"}', values: '5+60x6'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaClockSkew", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="FlotillaClockSkew", severity="warning", instance="b"}', value: 1}

  - name: a clock jump is reported, but not by a follower whose own clock is behind
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_replica_leader{job="flotilla", instance="a", gid="1"}', values: '1x7'}
      - {series: 'flotilla_replica_time_ahead_seconds{job="flotilla", instance="a", gid="1"}', values: '3600x6 0'}
      - {series: 'flotilla_replica_leader{job="flotilla", instance="a", gid="2"}', values: '0x7'}
      - {series: 'flotilla_replica_time_ahead_seconds{job="flotilla", instance="a", gid="2"}', values: '3600x7'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaClockJump", severity="critical", gid="1"}', value: 1}
      - {expr: *firing, eval_time: 7m, exp_samples: []}

  - name: a certificate is reported 14 days and again 2 days before it expires
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_certificate_expiry_timestamp_seconds{job="flotilla", instance="a", certificate="node"}', values: '173400x20 31536000'}
      - {series: 'flotilla_certificate_expiry_timestamp_seconds{job="flotilla", instance="a", certificate="ca"}', values: '1296000x21'}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FlotillaCertificateExpiring", severity="warning", certificate="node", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FlotillaCertificateExpiring", severity="warning", certificate="node", instance="a"}', value: 1}
          - {labels: '{alertname="FlotillaCertificateExpiryImminent", severity="critical", certificate="node", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 21m, exp_samples: []}

  - name: memory and open files are reported near their limits
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'process_resident_memory_bytes{job="flotilla", instance="a"}', values: '95x11'}
      - {series: 'flotilla_node_memory_limit_bytes{job="flotilla", instance="a"}', values: '100x11'}
      - {series: 'process_open_fds{job="flotilla", instance="a"}', values: '70x11'}
      - {series: 'process_max_fds{job="flotilla", instance="a"}', values: '100x11'}
      - {series: 'process_resident_memory_bytes{job="flotilla", instance="b"}', values: '80x11'}
      - {series: 'flotilla_node_memory_limit_bytes{job="flotilla", instance="b"}', values: '100x11'}
      - {series: 'process_resident_memory_bytes{job="flotilla", instance="c"}', values: '80x11'}
      - {series: 'flotilla_node_memory_limit_bytes{job="flotilla", instance="c"}', values: '100x11'}
      - {series: 'flotilla_memory_pressure{job="flotilla", instance="c"}', values: '2x11'}
      - {series: 'process_open_fds{job="flotilla", instance="b"}', values: '90x11'}
      - {series: 'process_max_fds{job="flotilla", instance="b"}', values: '100x11'}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FlotillaMemoryHigh", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="FlotillaMemoryHigh", severity="warning", instance="c"}', value: 1}
          - {labels: '{alertname="FlotillaOpenFilesHigh", severity="warning", instance="b"}', value: 1}

  - name: a used-up quota is reported, also if the keyspace's leader changes
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_keyspaces{job="flotilla", instance="a", state="ok"}', values: '9x20'}
      - {series: 'flotilla_keyspaces{job="flotilla", instance="a", state="full"}', values: '1 0x19'}
      - {series: 'flotilla_keyspaces{job="flotilla", instance="b", state="full"}', values: '0 1 1 0x17'}
      - {series: 'flotilla_keyspaces{job="flotilla", instance="b", state="nearly_full"}', values: '2x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaKeyspaceFull", severity="critical"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FlotillaKeyspaceNearlyFull", severity="warning"}', value: 1}

  - name: dropped log lines are reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_node_dropped_log_lines_total{job="flotilla", instance="a"}', values: '0 0 7x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="FlotillaLogLinesDropped", severity="warning", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 20m, exp_samples: []}

  - name: an upgrade that is not finished is reported
    interval: 1m
    input_series:
      - {series: 'up{job="flotilla", instance="a"}', values: '1x600'}
      - {series: 'flotilla_build_info{job="flotilla", instance="a", version="1", commit="x"}', values: '1x242'}
      - {series: 'flotilla_build_info{job="flotilla", instance="b", version="1", commit="x"}', values: '1x242'}
      - {series: 'flotilla_build_info{job="flotilla", instance="c", version="1", commit="y"}', values: '1x240 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 239m, exp_samples: []}
      - expr: *firing
        eval_time: 240m
        exp_samples:
          - {labels: '{alertname="FlotillaMixedVersions", severity="warning"}', value: 1}
      - {expr: *firing, eval_time: 241m, exp_samples: []}
