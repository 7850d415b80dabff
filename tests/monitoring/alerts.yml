# What must ring the bell and what must not: `make alerts-test` holds docs/monitoring/alerts.yml against it.
rule_files: [../../docs/monitoring/alerts.yml]
evaluation_interval: 15s
tests:
  - name: two clusters differ from each other, and a node that works alone from everybody
    interval: 15s
    input_series:
      - {series: 'pmxcfs_info{instance="a1", nodename="a1", cluster="a", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="a2", nodename="a2", cluster="a", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="b1", nodename="b1", cluster="b", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="alone", nodename="alone", cluster="", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_tree_version{instance="a1"}', values: "100x80"}
      - {series: 'pmxcfs_tree_version{instance="a2"}', values: "100x80"}
      - {series: 'pmxcfs_tree_version{instance="b1"}', values: "7000x80"}
      - {series: 'pmxcfs_tree_version{instance="alone"}', values: "3x80"}
    alert_rule_test:
      - {eval_time: 15m, alertname: PmxcfsNodesDisagree, exp_alerts: []}
  - name: all targets have the same label cluster, but are two clusters and a node that works alone
    interval: 15s
    input_series:
      - {series: 'pmxcfs_info{instance="a1", cluster="site", exported_cluster="a"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="a2", cluster="site", exported_cluster="a"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="b1", cluster="site", exported_cluster="b"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="alone", cluster="site"}', values: "1x80"}
      - {series: 'pmxcfs_standalone{instance="a1", cluster="site"}', values: "0x80"}
      - {series: 'pmxcfs_standalone{instance="a2", cluster="site"}', values: "0x80"}
      - {series: 'pmxcfs_standalone{instance="b1", cluster="site"}', values: "0x80"}
      - {series: 'pmxcfs_standalone{instance="alone", cluster="site"}', values: "1x80"}
      - {series: 'pmxcfs_tree_version{instance="a1", cluster="site"}', values: "100x80"}
      - {series: 'pmxcfs_tree_version{instance="a2", cluster="site"}', values: "90x80"}
      - {series: 'pmxcfs_tree_version{instance="b1", cluster="site"}', values: "7000x80"}
      - {series: 'pmxcfs_tree_version{instance="alone", cluster="site"}', values: "3x80"}
    alert_rule_test:
      - eval_time: 15m
        alertname: PmxcfsNodesDisagree
        exp_alerts:
          - exp_labels: {cluster: a, severity: warning}
            exp_annotations:
              summary: nodes of a have had different tree versions for five minutes
  - name: Prometheus runs on each node, and nobody has named the targets
    interval: 15s
    input_series:
      - {series: 'pmxcfs_info{instance="127.0.0.1:19221", nodename="a1", cluster="a"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="127.0.0.1:19221", nodename="a2", cluster="a"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="b1", nodename="b1", cluster="b"}', values: "1x80"}
    alert_rule_test:
      - eval_time: 15m
        alertname: PmxcfsSameInstance
        exp_alerts:
          - exp_labels: {instance: "127.0.0.1:19221", severity: warning}
            exp_annotations:
              summary: "2 nodes share the instance label 127.0.0.1:19221: give each scrape target its own"
  - name: nodes of one cluster keep different trees
    interval: 15s
    input_series:
      - {series: 'pmxcfs_info{instance="a1", nodename="a1", cluster="a", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="a2", nodename="a2", cluster="a", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_tree_version{instance="a1"}', values: "100x80"}
      - {series: 'pmxcfs_tree_version{instance="a2"}', values: "90x80"}
    alert_rule_test:
      - eval_time: 15m
        alertname: PmxcfsNodesDisagree
        exp_alerts:
          - exp_labels: {cluster: a, severity: warning}
            exp_annotations:
              summary: nodes of a have had different tree versions for five minutes
  - name: nodes of one cluster are read while somebody writes
    interval: 15s
    input_series:
      - {series: 'pmxcfs_info{instance="a1", nodename="a1", cluster="a", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_info{instance="a2", nodename="a2", cluster="a", version="1"}', values: "1x80"}
      - {series: 'pmxcfs_tree_version{instance="a1"}', values: "100+9x80"}
      - {series: 'pmxcfs_tree_version{instance="a2"}', values: "99+9x80"}
    alert_rule_test:
      - {eval_time: 15m, alertname: PmxcfsNodesDisagree, exp_alerts: []}
  - name: a node loses quorum for a minute and a half, another one's daemon is gone
    interval: 15s
    input_series:
      - {series: 'pmxcfs_quorate{instance="a1"}', values: "1x4 0x6 1x20"}
      - {series: 'up{job="pmxcfs", instance="a2"}', values: "1x4 0x26"}
      - {series: 'pmxcfs_nodes{instance="a1", state="offline"}', values: "0x4 1x26"}
      - {series: 'pmxcfs_nodes{instance="a1", state="online"}', values: "2x4 1x26"}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: PmxcfsNotQuorate, exp_alerts: []}
      - eval_time: 2m30s
        alertname: PmxcfsNotQuorate
        exp_alerts:
          - exp_labels: {instance: a1, severity: critical}
            exp_annotations: {summary: "a1 is not quorate: /etc/pve is read-only there"}
      - {eval_time: 4m, alertname: PmxcfsNotQuorate, exp_alerts: []}
      - eval_time: 3m
        alertname: PmxcfsDown
        exp_alerts:
          - exp_labels: {instance: a2, job: pmxcfs, severity: critical}
            exp_annotations: {summary: pmxcfs on a2 is not answering}
      - eval_time: 3m
        alertname: PmxcfsNodesMissing
        exp_alerts:
          - exp_labels: {instance: a1, state: offline, severity: warning}
            exp_annotations: {summary: a1 cannot see 1 nodes of its cluster}
  - name: the metrics come by the node exporter, and one node has none; another node is in no cluster
    interval: 15s
    input_series:
      - {series: 'up{job="node", instance="a1", cluster="a"}', values: "1x40"}
      - {series: 'up{job="node", instance="a2", cluster="a"}', values: "1x40"}
      - {series: 'up{job="node", instance="web"}', values: "1x40"}
      - {series: 'pmxcfs_quorate{instance="a1", cluster="a"}', values: "1x40"}
    alert_rule_test:
      - eval_time: 5m
        alertname: PmxcfsAbsent
        exp_alerts:
          - exp_labels: {instance: a2, job: node, cluster: a, severity: critical}
            exp_annotations: {summary: "a2 has no pmxcfs metrics: the daemon is not running, or hangs"}
  - name: the disk is slow while somebody writes, and idle afterwards
    interval: 15s
    input_series:
      - {series: 'pmxcfs_database_checkpoint_duration_seconds_sum{instance="a1"}', values: "0+150x40 6000x80"}
      - {series: 'pmxcfs_database_checkpoint_duration_seconds_count{instance="a1"}', values: "0+10x40 400x80"}
    alert_rule_test:
      - eval_time: 9m
        alertname: PmxcfsSlowDisk
        exp_alerts:
          - exp_labels: {instance: a1, severity: warning}
            exp_annotations: {summary: a database update on a1 takes more than 10 s on average}
      - {eval_time: 25m, alertname: PmxcfsSlowDisk, exp_alerts: []}
  - name: the disk stalls for a minute
    interval: 15s
    input_series:
      - {series: 'pmxcfs_disk_behind_seconds{instance="a1"}', values: "0+15x4 0x4"}
    alert_rule_test:
      - {eval_time: 15s, alertname: PmxcfsDiskBehind, exp_alerts: []}
      - eval_time: 1m
        alertname: PmxcfsDiskBehind
        exp_alerts:
          - exp_labels: {instance: a1, severity: critical}
            exp_annotations: {summary: "the disk of a1 is not storing changes"}
      - {eval_time: 2m, alertname: PmxcfsDiskBehind, exp_alerts: []}
  - name: the tree fills, a lock is forgotten, callers wait, metrics are lost
    interval: 15s
    input_series:
      - {series: 'pmxcfs_tree_content_bytes{instance="a1"}', values: "900x40"}
      - {series: 'pmxcfs_tree_content_limit_bytes{instance="a1"}', values: "1000x40"}
      - {series: 'pmxcfs_tree_entries{instance="a1"}', values: "10x40"}
      - {series: 'pmxcfs_tree_entries_limit{instance="a1"}', values: "1000x40"}
      - {series: 'pmxcfs_oldest_lock_age_seconds{instance="a1"}', values: "590+15x40"}
      - {series: 'pmxcfs_queue_length{instance="a1", queue="callers"}', values: "200x40"}
      - {series: 'pmxcfs_queue_length{instance="a1", queue="rrd"}', values: "200x40"}
      - {series: 'pmxcfs_rrd_updates_total{instance="a1", result="dropped"}', values: "0+1x40"}
      - {series: 'pmxcfs_rrd_updates_total{instance="a1", result="written"}', values: "0+1x40"}
      - {series: 'pmxcfs_fsync_promise{instance="a1", disks="this_node"}', values: "1x100"}
      - {series: 'pmxcfs_standalone{instance="a1"}', values: "1x100"}
      - {series: 'pmxcfs_fsync_promise{instance="a2", disks="this_node"}', values: "1x100"}
      - {series: 'pmxcfs_standalone{instance="a2"}', values: "0x100"}
      - {series: 'pmxcfs_fsync_waits_total{instance="a2", result="gave_up"}', values: "0+1x40"}
      - {series: 'pmxcfs_fsync_waits_total{instance="a1", result="done"}', values: "0+1x40"}
    alert_rule_test:
      - eval_time: 5m
        alertname: PmxcfsTreeNearlyFull
        exp_alerts:
          - exp_labels: {instance: a1, severity: warning}
            exp_annotations: {summary: the tree on a1 has reached 80 % of its size or entry limit}
      - eval_time: 5m
        alertname: PmxcfsOldLock
        exp_alerts:
          - exp_labels: {instance: a1, severity: warning}
            exp_annotations: {summary: a cluster lock has not been refreshed for ten minutes (seen on a1)}
      - eval_time: 5m
        alertname: PmxcfsCallersWait
        exp_alerts:
          - exp_labels: {instance: a1, queue: callers, severity: warning}
            exp_annotations: {summary: 200 programs on a1 are blocked in writes to /etc/pve}
      - eval_time: 9m
        alertname: PmxcfsMetricsLost
        exp_alerts:
          - exp_labels: {instance: a1, result: dropped, severity: warning}
            exp_annotations: {summary: "RRD metrics for graphs are being dropped on a1: check rrdcached"}
      - eval_time: 5m
        alertname: PmxcfsFsyncFails
        exp_alerts:
          - exp_labels: {instance: a2, severity: warning}
            exp_annotations: {summary: "fsync fails on a2: no majority has confirmed the changes"}
      - eval_time: 20m
        alertname: PmxcfsFsyncWeak
        exp_alerts:
          - exp_labels: {instance: a2, disks: this_node, severity: info}
            exp_annotations: {summary: "fsync on a2 only makes changes durable on that node's disk, not on a majority"}
  - name: a full disk raises alerts while small writes still succeed, and another one when they fail
    interval: 15s
    input_series:
      - {series: 'pmxcfs_writable{instance="a1"}', values: "1x20 0x20"}
      - {series: 'pmxcfs_database_behind{instance="a1"}', values: "1x41"}
    alert_rule_test:
      - {eval_time: 4m, alertname: PmxcfsReadOnly, exp_alerts: []}
      - eval_time: 4m
        alertname: PmxcfsDatabaseBehind
        exp_alerts:
          - exp_labels: {instance: a1, severity: critical}
            exp_annotations:
              summary: "the database on a1 cannot be written: writes fail within a minute"
      - eval_time: 8m
        alertname: PmxcfsReadOnly
        exp_alerts:
          - exp_labels: {instance: a1, severity: critical}
            exp_annotations:
              summary: "writes to /etc/pve fail or block on a1: run pmxcfs-ctl explain there"
  - name: a bad network and a late HA lock raise alerts, but a peer's restart does not
    interval: 15s
    input_series:
      - {series: 'pmxcfs_corosync_link_losses_total{instance="bad", peer="a", link="0"}', values: "0+1x40"}
      - {series: 'pmxcfs_corosync_token_losses_total{instance="bad"}', values: "0+1x40"}
      - {series: 'pmxcfs_corosync_retransmissions_total{instance="bad"}', values: "0+9x40"}
      - {series: 'pmxcfs_ha_lock_longest_gap_seconds{instance="bad"}', values: "10x38 41 41"}
      - {series: 'pmxcfs_corosync_link_up{instance="good", peer="a", link="0"}', values: "1x20 0x20"}
      - {series: 'pmxcfs_corosync_link_losses_total{instance="good", peer="a", link="0"}', values: "0x20 1x20"}
      - {series: 'pmxcfs_corosync_retransmissions_total{instance="good"}', values: "0x30 90x10"}
      - {series: 'pmxcfs_ha_lock_longest_gap_seconds{instance="good"}', values: "16x40"}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{instance="bad"}', value: 4}]
  - name: a backup finds damage on one node
    interval: 15s
    input_series:
      - {series: 'pmxcfs_damaged_units{instance="a1"}', values: "0x4 2x8"}
      - {series: 'pmxcfs_damaged_units{instance="a2"}', values: "0x12"}
    alert_rule_test:
      - eval_time: 2m
        alertname: PmxcfsDamagedFiles
        exp_alerts:
          - exp_labels: {instance: a1, severity: warning}
            exp_annotations:
              summary: "the backup of a1 found 2 damaged guests, entries or files: run pmxcfs-ctl explain there"
