// The words of people who search the manual, for search.js.
"use strict";

const STOP_WORDS = new Set(
  `a about able also am an and any anyone are as at be been being but by can could did do does for from had has have how i if
  in into is it its just like me my of on or our please s seem seems should simply so some than that the their them then there
  these they this those to us was we were will with would you your`.split(/\s+/),
);
// These say little in a question, but some are rare in the manual, and would decide the order.
const WEAK_WORDS = `proxmox, ve, pve, what, when, where, which, why, much, way, possible, procedure, guide, help, issue, problem, question,
  support, allow, find, see, happen, want, need, try, use, using, get, make, work, still, existing,
  correct, proper, properly, best, module, plugin, feature, request, suggestion, option`;
// Each line has words, or phrases of two, that people use for the same thing.
const SYNONYMS = `
  guest, vm, virtual machine, container, ct, lxc
  node, host, server, member
  configuration, configure, config, conf, settings
  database, db, sqlite, sqlite3
  directory, folder, dir
  disk, drive, ssd, hdd, nvme
  filesystem, file system, fs
  memory, ram
  address, ip
  link, ring, nic
  network, subnet, vlan, lan
  gui, ui, webui, web interface
  certificate, cert, ssl, tls
  quorum, quorate
  qdevice, qnetd, witness, tiebreaker, tie breaker, arbiter, arbitrator, quorum device
  ha, high availability, failover
  fence, watchdog, stonith
  standalone, single, alone
  site, location, datacenter, data center, data centre
  vpn, wireguard, tailscale
  symlink, symbolic link
  alert, notification, notify, alarm
  backup, back up
  restore, recover, recovery, rebuild
  undo, revert, rollback, roll back
  remove, removal, delete, detach, leave, decommission, destroy, dissolve
  add, join
  rejoin, re join, re add, readd
  create, creation, setup, set up
  change, edit, modify
  move, migrate, migration, transfer
  upgrade, update, patch
  install, installation
  reinstall, re install, reinstallation, fresh
  reboot, restart
  lockout, locked out
  show, shown, appear, display, visible
  write, written, wrote
  connect, connection, connectivity, communicate, communication
  old, older, previous, former
  repair, fix
  stop, disable, turn off
  shutdown, shut down, power off, power down, poweroff, switch off
  start, startup, power up
  outage, power failure, power loss, power cut, blackout
  sync, synchronise, synchronize, synchronisation, synchronization
  encrypt, encryption
  simulate, mock, fake, inject
  fail, failure
  dead, die, died, down
  offline, unreachable, disconnect, disconnection
  damaged, corrupt, corruption, malformed, broken
  gone, missing, lost, loss, lose, disappear, vanish
  hang, hung, stuck, freeze, froze, frozen, unresponsive
  slow, slower, speed, faster, performance
  limit, maximum, max, largest
  large, larger, huge, big, bigger
  whole, entire
  several, multiple
  unstable, flapping, flaky, unreliable, instability
  nightly, daily, schedule, periodic
  health, healthy
  accident, accidentally, mistake
  not, cannot, unable, can t, won t, doesn t, don t, isn t, didn t
  different, differ, differently, difference
  licence, license
  login, log in, sign in
  partition, network split
  two, 2
  three, 3`;
// A section's address, and below it the other ways to ask for it. They are searched, but not shown.
const KEYWORDS = `
CONTRIBUTING.html#compatibility
  stable Python API, breaking changes between releases, deprecation policy
CONTRIBUTING.html#release-files
  download, verify the signature or checksum of a package
CONTRIBUTING.html#where-to-start
  read the source code
administration.html#check-a-node
  health check, exit code of status
  files are not syncing or replicated between nodes, verify the cluster's health, nodes show different configs
administration.html#copy-and-edit-files
  share or sync custom scripts, snippets or hookscripts across nodes
administration.html#monitoring
  Prometheus exporter, Grafana dashboard, scrape metrics
  alert when quorum is lost or a node is down
  email, notifications, monitoring, report the quorum state and votes
administration.html#options
  the daemon's own settings or config file, command line flags, /etc/default/pmxcfs
administration.html#read-the-log
  verbose or debug logging, log level
administration.html#restart
  restart the cluster services or pmxcfs without a reboot, stop or restart all Proxmox services
backup.html#back-up
  change the backup's schedule, time, target or retention, how many backups are kept
  back up /etc/pve, cron backup, daily backup with a timer instead of a cron job
  back up the Proxmox host itself, the node or cluster configuration, export settings, backup strategy
restore.html#bring-a-node-back-into-its-cluster
  replacement server with the same name and IP
backup.html#copy-only-the-database
  safe to cp or rsync config.db while the daemon is running, hot or online backup
backup.html#encrypt-and-upload-each-backup
  copy the config offsite, to a NAS, S3 or the cloud
backup.html#list-the-backups
  verify or test a backup, did the last backup work
restore.html#restore-everything
  reinstall Proxmox and keep the VMs, migrate the host to a new server or boot disk, disaster recovery
cluster.html#a-host-was-removed
  separate a node without reinstalling, remove the old cluster configuration
  go back to a standalone node
  remove, reset or undo the cluster configuration, destroy a created cluster, uncluster, unjoin, disband, leave without reinstalling or losing VMs, convert to a single node, recreate the cluster, start over, rebuild the cluster, split it
cluster.html#add-a-host
  add a node
  join a new server, expand the cluster, merge clusters, move a node to another cluster
cluster.html#add-a-qdevice
  third vote
cluster.html#change-corosyncconf
  edit the corosync configuration
  rename a cluster, change quorum_votes
cluster.html#clusters-of-two-nodes
  2 node HA setup, quorum with only two servers
cluster.html#corosync-starts-on-no-node
  cannot edit, write or revert a broken corosync.conf, corosync is not running
cluster.html#create-a-cluster
  set up a new cluster
cluster.html#move-to-another-network
  change the cluster or corosync network, interface or NIC, remove or change ring0 or link0
  add a second, redundant corosync link
  dual, separate or dedicated cluster network, ring1, link1, second NIC, redundancy, link priority, bond
cluster.html#one-host-has-another-address
  change the IP address of a node
  new management IP, interface, subnet or VLAN, change the cluster's IPs, renumber, move to a new location
cluster.html#quorum-and-votes
  even or odd number of nodes, four, 4, six, 6, explained, understanding, quorum in a cluster of 3, 5 or more nodes, 4 node cluster
cluster.html#remove-a-host
  remove a node
  delete a dead, offline or failed node from the cluster, force removal, delnode, cannot remove
cluster.html#rename-a-host
  rename a node, change the hostname, domain or FQDN, of a standalone or clustered host
cluster.html#replace-a-host
  reinstall a cluster node with the same name and IP, add it back, join the cluster again after a reinstallation
cluster.html#replace-the-key
  rotate the authkey, stolen or compromised node, leaked keys
cluster.html#shut-down-and-start-the-whole-cluster
  graceful shutdown, power off all nodes with HA, UPS
  power outage, UPS, cold start
cluster.html#the-token-timeout
  tuning, increase the tolerance for latency
compatibility.html
  what behaves differently from the stock or original pve-cluster, comparison, compatible with the web interface, qm and pvecm
compatibility.html#mixed-clusters
  Python and C daemons together in one cluster
compatibility.html#supported-versions
  which versions of Proxmox VE, 8 or 9, new pve-cluster package, apt update from Proxmox, works with Proxmox 8 or 9
guarantees.html
  consistency, is a write visible on other nodes immediately, concurrent or simultaneous edits of the same file, last writer wins, stale reads, atomic rename, CAP theorem, still readable without quorum
guarantees.html#fsync
  lose a saved change in a power cut, durable, power goes out while saving
performance.html#fencing-by-ha
  seconds until the others can write again when a node dies
index.html
  safe, stable, risk, worst case, void the subscription or warranty, official support, who maintains it
  why switch, advantages, benefits and disadvantages over the original daemon, is it worth it
  is it ready for production
index.html#how-it-works
  explained, understanding how /etc/pve works, FUSE mount, /dev/fuse, location or path of config.db
  what is pmxcfs
index.html#where-config-files-are-located-and-which-node-a-vm-is-on
  location of VM and lxc conf files, which node a VM is on
  virtual synchrony, total order, consensus, Raft, etcd
install.html#debian-package
  worth it or useful on a single host
  offline or air gapped installation, download the deb, installed files and paths
install.html#disk-space
  how much disk to reserve, sizing
install.html#how-many-nodes-and-guests
  minimum or maximum cluster size, large cluster
  scale to thousands of guests, maximum number of VMs
install.html#install-the-tools
  install without replacing anything, only the backup or explain with the stock daemon
install.html#memory-usage-and-cpu-load
  how much RAM does it use, sizing
install.html#network-ports-and-latency
  cluster over the internet, remote node, stretched across locations, different subnets, firewall ports, bandwidth
install.html#replace-the-c-daemon
  reboot or downtime when installing the daemon, switch one node
install.html#requirements
  install Proxmox in a VM, nested cluster
  mixed or different versions or CPUs in one cluster, join a newer node
install.html#time-synchronisation-and-clock-skew
  wrong time, time zone, clock is off
install.html#verify
  tell which of the two daemons is running, installed version
lab-tests.html#add-a-fault
  custom failure of my own
lab-tests.html#an-unprivileged-runner
  Kubernetes pod, unprivileged runner, Codespaces
lab-tests.html#between-tests
  run tests in parallel, isolation, clean state
lab-tests.html#when-a-test-fails
  debug a failed test, collect its logs
lab-tests.html#endpoints-and-a-token
  API URL, port 8006, web interface of the lab, test a Terraform provider or API client
lab-tests.html#faults-at-a-call
  inject EIO into a system call, reproduce a race condition in a test, Toxiproxy
lab-tests.html#get-an-image
  choose or pin the version of Proxmox VE in the lab
lab-tests.html#in-your-ci
  continuous integration pipeline, Jenkins, runner
lab-tests.html#scripts-in-any-language
  use the lab from Go, Rust, JavaScript, bash or a shell script, without Python or pytest
lab-tests.html#wait-for-the-cluster
  wait for a change to reach all nodes, without sleep
lab-tests.html#what-differs-with-proxmoxs-packages
  start real VMs or containers in the lab, test an HA failover
lab-tests.html#whole-machines
  test a tool that needs systemd
lab.html
  how long the lab takes to start, its RAM and hardware requirements, local test cluster on a laptop
lab.html#faults
  simulate a network split, latency, packet loss, a full disk or a node crash, list of failures to inject
lab.html#files-and-guests
  seed, preload or populate the lab with fake or dummy VMs, test data, fixtures
lab.html#lab-files
  reproducible lab definition, load a copy of my real cluster's configuration or config.db into the lab
lab-runtimes.html#log-in
  default root password, credentials, test an Ansible playbook or role against the lab
lab.html#nodes
  port forwarding, reach a lab node from the host
lab.html#port-and-lock-faults
  test that my client or provider retries after an error or timeout
lab.html#practise-recipes
  rehearse disaster recovery, drill, training
lab.html#runs
  chaos or stress testing, random faults
lab.html#start-it
  number of lab nodes, four or five, shell on a node, stop, tear down or clean up the lab, does it touch my host's network or real cluster, flaky tests on a slow runner, raise the timeouts
lab-runtimes.html#where-it-runs
  lab-up fails, the lab does not start, Ubuntu, Fedora, Arch
lab.html#your-own-invariants
  custom checker, assertion or property in a chaos run, find a race or lost update in my program
lab.html#your-own-services
  run my agent or program on the lab's nodes
licences.html
  license, AGPL, open source, commercial use, free of charge, cost
guarantees.html#what-is-untested
  how was it tested, tested on a real Proxmox installation, known issues, maturity
network.html#no-stable-membership
  one bad node or link takes down the whole cluster, quorum lost in the majority partition
performance.html
  benchmark, comparison with the original, overhead, latency
formats.html#where-this-is-not-posix
  restrictions, what does not work in the folder, SQLite or git inside it
security.html#supply-chain
  SBOM, third party dependencies
system-calls.html
  atomic write, temporary file and rename, half written or partial file
guarantees.html#consistency-under-a-lock
  use a cluster lock in my script, mutex, run a job on only one node at a time
recovery.html#dead-node
  server died, get its VMs onto another node
  failed node, hardware failure, swap a server or its boot drive, recover from a crashed node, mainboard
recovery.html#edit-files-in-local-mode
  force it writable, edit a read-only corosync.conf, pmxcfs -l
recovery.html#four-rules
  read or edit config.db
  sqlite3, extract files
recovery.html#move-its-guests
  recover or start the VMs of a failed or dead node without HA
recovery.html#read-its-disk
  get VM and container configs from an old boot disk
  recover /etc/pve from a dead, crashed or unbootable host, extract from config.db, live CD, chroot
recovery.html#stop-ha-first
  temporarily disable HA, fencing or the watchdog for network maintenance, prevent reboots
recovery.html#too-few-nodes-are-left-for-quorum
  force or override quorum, pvecm expected 1, last or only remaining node
reference/pmxcfs-ctl.html
  exit codes, command line reference
reference/pmxcfs.html
  another mount point, daemon flags
security.html
  threat model, security review
security.html#a-compromised-node-or-untrusted-database
  hacked node, attacker, ransomware
security.html#hardening
  does it run as root, privileges, CVE, vulnerability, security updates
security.html#trust-boundaries
  is it secure, phone home, privacy, open ports
  who can read or write /etc/pve, non-root user
  unprivileged local user
troubleshooting.html#a-deleted-vm-config-or-an-overwritten-file
  recover a lost or missing conf file, accidentally deleted /etc/pve or the nodes folder, rm -rf, VMs disappeared but the disks exist, datacenter.cfg, /etc/pve/nodes is missing
troubleshooting.html#a-grey-question-mark-on-a-node-or-its-guests
  status unknown, greyed out, gray
troubleshooting.html#a-join-fails-or-hangs-in-the-web-interface
  cluster join failed or stuck, unable to add a node, new node is unreachable after joining, SSL certificate error, timeout, pvecm add fails, parameter verification or schema error
troubleshooting.html#a-node-is-shown-offline-or-nodes-cannot-see-each-other
  red X or cross, node is disconnected or isolated but reachable, not communicating, cluster broken, split or fell apart, appears offline or down but is online, nodes do not talk to each other
troubleshooting.html#a-node-rebooted-by-itself-was-it-fenced
  random, hourly or unexpected reboots, all nodes restart at the same time, entire cluster reboots when a node is added, lost or the switch restarts, self fencing, crash
troubleshooting.html#a-storage-is-gone-or-unknown-after-joining-a-cluster
  local-lvm or local-zfs missing, question mark on a storage
troubleshooting.html#a-vmid-is-in-use-already-exists-on-node-or-file-exists-when-you-copy-a-vm-config
  duplicate or conflicting VMID, same ID on two nodes, nextid
troubleshooting.html#constant-disk-writes-and-ssd-wear
  reduce or minimise disk writes, constant or high IO of pmxcfs, consumer SSD lifespan, endurance, TBW, SD card or USB stick, log2ram
  does it wear out my SSD, write amplification
troubleshooting.html#corosync-does-not-start-or-a-node-does-not-rejoin-its-cluster-after-a-reboot
  corosync.service failed or crashes, node left the cluster after an upgrade, out of sync, config version mismatch, broken corosync.conf, a restarted node cannot join the cluster anymore
troubleshooting.html#corrupt-configdb-database-disk-image-is-malformed-unable-to-open-database
  repair the sqlite database after a power outage or crash, duplicate entry, restore config.db
troubleshooting.html#cp-chmod-chown-ln-or-ssh-keygen--r-fails-operation-not-permitted-function-not-implemented
  change permissions or owner in /etc/pve, create a symlink, make executable, permissions
troubleshooting.html#disk-full-inputoutput-error-database-or-disk-is-full
  root partition is full, no space left, I/O error in /etc/pve
troubleshooting.html#etcpve-is-empty-or-pve-clusterservice-failed-to-start
  pve-cluster or pmxcfs does not start, not running after a reboot, upgrade or power outage, /etc/pve missing or not mounted, web interface does not load, all VMs gone
troubleshooting.html#etcpve-is-read-only-permission-denied-as-root
  cannot edit or delete files, write protected, unable to save the config, filesystem became readonly, no write access
troubleshooting.html#got-lock-request-timeout-trying-to-acquire-cfs-lock
  error during cfs-locked operation, cluster lock timeout
troubleshooting.html#graphs-are-empty-or-have-gaps
  rrd, rrdcached, summary statistics missing
troubleshooting.html#ha-shows-old-timestamp---dead
  HA status, lrm or crm master is dead or idle, unable to read lrm status, wait_for_agent_lock
troubleshooting.html#login-failed-in-the-web-interface-pve-sslkey-failed-to-load-local-private-key
  cannot log in to the GUI but ssh works, web interface not working, not accessible or unreachable, no access, locked out, authentication failure, 2FA, pveproxy fails, root password is not accepted
troubleshooting.html#ls-etcpve-hangs-or-device-or-resource-busy
  pmxcfs hangs, cannot access /etc/pve, pvecm or qm list hangs, pveproxy stuck in D state, cluster deadlock
troubleshooting.html#no-quorum-cluster-not-ready---no-quorum
  lost quorum, VMs do not start or autostart, cannot start a VM after a reboot, cluster is broken or down, fix or regain quorum
troubleshooting.html#no-space-left-on-device-or-file-too-large-but-the-disk-is-not-full
  /etc/pve is full, /dev/fuse at 100% in df, increase the size of pmxcfs
troubleshooting.html#nodes-drop-out-link-0-is-down-retransmit-list-cpg_send_message-retry
  nodes frequently or randomly go offline, keep disconnecting, losing connection or quorum, intermittent, unstable cluster, corosync errors or spam in the log, totem, corosync problems
troubleshooting.html#one-of-two-nodes-is-down-and-the-other-cannot-start-guests
  two node cluster, second node offline or powered off, cannot log in when the other node is down, start a VM without quorum
troubleshooting.html#pmxcfs-has-a-high-cpu-usage
  high CPU load or memory leak of pmxcfs or corosync
troubleshooting.html#pvecm-add-fails-this-host-already-contains-virtual-guests
  join or add a node with existing VMs, non empty host, cannot join the cluster, keep its guests
troubleshooting.html#pvecm-create-fails
  cannot create a new cluster, error or hang when creating it
troubleshooting.html#pvecm-expected-1-has-no-effect
  unable to set expected votes, CS_ERR_INVALID_PARAM
troubleshooting.html#pvecm-qdevice-setup-fails-or-the-qdevice-does-not-vote
  QDevice error, not working, not connecting, offline, no such file, Raspberry Pi
troubleshooting.html#read-only-after-a-failed-pvecm-add
  cluster join failed or stuck, adding a node broke the cluster
troubleshooting.html#report-a-bug
  bug report, issue tracker, collect diagnostics for support, contact, crash
troubleshooting.html#slow-writes-to-etcpve
  saving a setting takes seconds, find the slow node
troubleshooting.html#ssh-refuses-your-key-or-asks-for-a-password
  permission denied publickey, ssh between nodes fails, locked out
troubleshooting.html#the-web-interface-still-shows-an-old-node
  ghost, phantom or stale node, removed or deleted node is still visible in the GUI, duplicate node after a rename, node is stuck in the UI, cannot get rid of it
troubleshooting.html#transport-endpoint-is-not-connected
  pmxcfs crashed, segfault, killed by the OOM killer
troubleshooting.html#unable-to-get-local-ip-address-or-a-wrong-address-in-members
  wrong /etc/hosts file, hostname lookup failed, pve-cluster fails after a hostname or IP change, old IP is still shown in the join information or the console's welcome banner, ssh, migration or replication uses the wrong IP, /etc/pve/local is missing
troubleshooting.html#vms-are-gone-after-a-change-of-the-hostname
  renamed node, guests missing, hostname changed or keeps changing, cloudinit installed on the host
troubleshooting.html#vms-are-gone-after-joining-a-cluster
  lost guests after adding a node
changes.html#find-who-changed-a-setting
  audit trail or log, blame, which user edited or deleted a VM
history-rules.html#what-is-recorded
  how far back or how long the history goes, retention, disable or purge it
upgrade.html
  downtime, do running VMs go down while I switch the daemon, migrate the whole cluster to the Python daemon
upgrade.html#from-one-release-to-another
  update to a new version of this daemon, mixed versions, downgrade
upgrade.html#rewrite-the-database
  shrink or vacuum config.db, erase deleted secrets
upgrade.html#roll-back-to-the-c-daemon
  uninstall, go back to the stock, original or previous package
`;
