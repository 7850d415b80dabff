# Alerts for pmxcfs. The comment above each says what to do, and `make reference` copies it to the manual.
groups:
  - name: pmxcfs
    rules:
      # Standalone nodes are left out. If the targets have a label cluster, the daemon's own becomes exported_cluster.
      - record: cluster:pmxcfs_tree_version
        expr: >-
          pmxcfs_tree_version * on (instance) group_left (cluster)
          label_replace(pmxcfs_info{cluster!=""}, "cluster", "$1", "exported_cluster", "(.+)")
          unless on (instance) pmxcfs_standalone == 1
      # The daemon is not running, or hangs. Run `systemctl status pve-cluster`.
      - alert: PmxcfsDown
        expr: up{job="pmxcfs"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "pmxcfs on {{ $labels.instance }} is not answering"
      # The daemon is not running, or hangs. Run `systemctl status pve-cluster`.
      - alert: PmxcfsAbsent # for metrics from the node exporter, whose targets need the label cluster
        expr: up{job="node", cluster!=""} == 1 unless on (instance) pmxcfs_quorate
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no pmxcfs metrics: the daemon is not running, or hangs"
      # `pmxcfs-ctl members` shows which nodes are offline.
      - alert: PmxcfsNodesMissing
        expr: pmxcfs_nodes{state="offline"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot see {{ $value }} nodes of its cluster"
      # See [Network trouble](../network.md).
      - alert: PmxcfsLinkDown # a peer without any link is reported by PmxcfsNodesMissing
        expr: pmxcfs_corosync_link_up == 0 and on (instance, peer) pmxcfs_corosync_link_up == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "corosync's link {{ $labels.link }} from {{ $labels.instance }} to {{ $labels.peer }} is down"
      # See [Network trouble](../network.md).
      - alert: PmxcfsLinkFlaps
        expr: increase(pmxcfs_corosync_link_losses_total[10m]) > 3.5
        labels: {severity: warning}
        annotations:
          summary: "corosync's link {{ $labels.link }} from {{ $labels.instance }} to {{ $labels.peer }} keeps going down"
      # See [Network trouble](../network.md).
      - alert: PmxcfsMembershipUnstable # a clean restart loses no token
        expr: increase(pmxcfs_corosync_token_losses_total[10m]) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "corosync on {{ $labels.instance }} keeps losing its token: nodes drop out"
      # See [Network trouble](../network.md).
      - alert: PmxcfsRetransmissions
        expr: rate(pmxcfs_corosync_retransmissions_total[3m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "corosync on {{ $labels.instance }} keeps retransmitting messages: the network loses packets"
      # Within the last hour, the node was halfway to being reset by HA. Run `pmxcfs-ctl explain`.
      - alert: PmxcfsHaLockLate
        expr: pmxcfs_ha_lock_longest_gap_seconds >= 30
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} did not renew its HA lock for {{ $value }} s: HA resets it after 60 s"
      # Run `systemctl status corosync-qdevice`.
      - alert: PmxcfsDeviceSilent
        expr: pmxcfs_quorum_device_votes == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the QDevice does not vote for {{ $labels.instance }}: the next node failure may cost the cluster its quorum"
      # This covers every cause, and `explain` names it.
      - alert: PmxcfsReadOnly
        expr: pmxcfs_writable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "writes to /etc/pve fail or block on {{ $labels.instance }}: run pmxcfs-ctl explain there"
      # Check corosync and the network.
      - alert: PmxcfsNotQuorate
        expr: pmxcfs_quorate == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not quorate: /etc/pve is read-only there"
      # A synchronisation does not finish. `pmxcfs-ctl explain` names the node that blocks it.
      - alert: PmxcfsNotInSync
        expr: pmxcfs_synced == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not in sync with the {{ $labels.group }} group"
      # Two parts of the cluster work separately, and only one tree will win. Compare `pmxcfs-ctl status` on
      # all nodes, and see [split brain](../merge.md).
      - alert: PmxcfsNodesDisagree
        expr: max by (cluster) (cluster:pmxcfs_tree_version) - min by (cluster) (cluster:pmxcfs_tree_version) > 0 and changes((max by (cluster) (cluster:pmxcfs_tree_version))[5m:30s]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "nodes of {{ $labels.cluster }} have had different tree versions for five minutes"
      # [Name each node](../administration.md#prometheus) in `prometheus.yml`.
      - alert: PmxcfsSameInstance
        expr: count by (instance) (pmxcfs_info) > 1
        for: 10m # a node that gets another name has both for a while
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes share the instance label {{ $labels.instance }}: give each scrape target its own"
      # The disk is full, or the database is locked or damaged. Check the log, and then see
      # [Recovery](../recovery.md#damaged-or-lost-database).
      - alert: PmxcfsDatabaseRefuses
        expr: pmxcfs_database_writable == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "the database on {{ $labels.instance }} refuses writes"
      # Free some space, or stop the program that locks the database. `pmxcfs-ctl explain` helps to find it.
      - alert: PmxcfsDatabaseBehind
        expr: pmxcfs_database_behind == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "the database on {{ $labels.instance }} cannot be written: writes fail within a minute"
      # The disk is stalled or full. Repair it before the node
      # [refuses writes](../guarantees.md#failing-disks), and HA fences it.
      - alert: PmxcfsDiskBehind
        expr: pmxcfs_disk_behind_seconds > 20
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} is not storing changes"
      # Free some space.
      - alert: PmxcfsDiskNearlyFull
        expr: pmxcfs_database_free_bytes < 64 * 1024 * 1024
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the database's disk on {{ $labels.instance }} has less than 64 MiB free"
      # The cluster lacks these changes until you [merge](../merge.md) them.
      - alert: PmxcfsUnmergedChanges
        expr: pmxcfs_unmerged_trees > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a kept tree with unmerged changes: run pmxcfs-ctl merge there"
      # The nightly backup has found [damage](../troubleshooting.md#find-damaged-files). `pmxcfs-ctl explain` prints the repair,
      # and the next backup ends the alert.
      - alert: PmxcfsDamagedFiles
        expr: pmxcfs_damaged_units > 0
        labels: {severity: warning}
        annotations:
          summary: "the backup of {{ $labels.instance }} found {{ $value }} damaged guests, entries or files: run pmxcfs-ctl explain there"
      # Delete what does not belong in `/etc/pve`. See the [limits](../limits.md#limits).
      - alert: PmxcfsTreeNearlyFull
        expr: pmxcfs_tree_content_bytes / pmxcfs_tree_content_limit_bytes > 0.8 or pmxcfs_tree_entries / pmxcfs_tree_entries_limit > 0.8
        labels: {severity: warning}
        annotations:
          summary: "the tree on {{ $labels.instance }} has reached 80 % of its size or entry limit"
      # Check the disk.
      - alert: PmxcfsSlowDisk
        expr: rate(pmxcfs_database_checkpoint_duration_seconds_sum[5m]) / rate(pmxcfs_database_checkpoint_duration_seconds_count[5m]) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a database update on {{ $labels.instance }} takes more than 10 s on average"
      # Check corosync and the network.
      - alert: PmxcfsCorosyncTakesNothing
        expr: rate(pmxcfs_group_messages_given_back_total[5m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "corosync on {{ $labels.instance }} does not accept all messages of the {{ $labels.group }} group"
      # `pmxcfs-ctl status` shows what they wait for.
      - alert: PmxcfsCallersWait
        expr: pmxcfs_queue_length{queue="callers"} > 100
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} programs on {{ $labels.instance }} are blocked in writes to /etc/pve"
      # See [Free a stuck lock](../administration.md#free-a-stuck-lock).
      - alert: PmxcfsOldLock
        expr: pmxcfs_oldest_lock_age_seconds > 600
        labels: {severity: warning}
        annotations:
          summary: "a cluster lock has not been refreshed for ten minutes (seen on {{ $labels.instance }})"
      # Graphs have gaps. Run `systemctl status rrdcached`.
      - alert: PmxcfsMetricsLost
        expr: rate(pmxcfs_rrd_updates_total{result="dropped"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "RRD metrics for graphs are being dropped on {{ $labels.instance }}: check rrdcached"
      # Restart the daemon that `pmxcfs-ctl status` names, [unless its disk hangs](../guarantees.md#what-gets-the-failing-node-itself-fenced).
      - alert: PmxcfsMemberHangs
        expr: pmxcfs_silent_members > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} daemons are in the process group but do not respond to {{ $labels.instance }}: they may be hanging"
      # Programs get EIO from `fsync`. The log names the nodes that did not answer.
      - alert: PmxcfsFsyncFails
        expr: sum by (instance) (rate(pmxcfs_fsync_waits_total{result!="done"}[5m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "fsync fails on {{ $labels.instance }}: no majority has confirmed the changes"
      # This is normal during an [upgrade](../upgrade.md).
      - alert: PmxcfsFsyncWeak
        expr: pmxcfs_fsync_promise{disks="this_node"} == 1 and on (instance) pmxcfs_standalone == 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "fsync on {{ $labels.instance }} only makes changes durable on that node's disk, not on a majority"
