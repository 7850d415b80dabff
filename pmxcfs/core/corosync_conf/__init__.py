"""Parses and validates corosync.conf.

Operators edit ``/etc/pve/corosync.conf``. On every host, the daemon copies that file to
``/etc/corosync/corosync.conf``, which corosync reads when it starts or reloads. So a mistake
reaches all hosts at once. If the mistake stops corosync, /etc/pve becomes read-only, and the file
can no longer be corrected there.

A new file is checked at three levels:

- The daemon refuses a file that is certain to fail, judging by its content and this host's files.
- ``pmxcfs-ctl explain`` uses the same information to warn of likely mistakes.
- ``pmxcfs-ctl cluster edit`` also uses the real corosync and the running nodes. It refuses a file
  that fails a dry run, asks to confirm risks, and rolls back a failed reload.

The C daemon accepts any file, and Proxmox's tools cannot answer a confirmation prompt. So a rule
belongs in ``rules`` only if every corosync from 3.1.7 to 3.1.10 fails with the file;
``tests/cluster/test_conf_rules.py`` checks this with real builds. A problem that already exists in
the current configuration is never a reason to refuse a file. When in doubt, put the rule into
``likely_mistakes``.

The modules are:

    parser              parses a file once, into a ``Configuration`` with its ``Host`` values
    editing             changes the version, nodes and votes, and preserves all other lines
    value_rules, rules  fatal problems: of single values, and of the file as a whole
    this_host           finds this host in a node list, and the files and users that it lacks
    likely_mistakes     lines that corosync accepts, but that look unintended or are ignored
    timeouts            the effective timeouts, and those that are risky
    identity            decides whether two files describe the same cluster

Nothing here uses corosync's libraries, so the tools can import this package.
``pmxcfs.daemon.corosync.config_file`` writes /etc/corosync/corosync.conf. ``pmxcfs.tools.cluster``
edits the file, runs it with the real corosync, and predicts the impact of a change.
"""
