"""What the tools know about Proxmox VE's files. This package is pure.

- ``files`` is the table: each kind of file, with its role, format, locks and references.
- ``sections``, ``guest_config`` and ``users`` parse the main formats, and keep every byte.
- ``entries`` reads and replaces single entries of a file, whatever its format.
- ``guests`` says what a guest's file means, and whether two files describe the same guest.
- ``succession`` says whether a VMID has passed to another guest.
- ``guest_keys`` compares and copies the keys of two versions.
- ``key_changes`` lists the values in which two versions of any file differ.
- ``printed_config`` completes the output of ``qm config``, and recognises masked values.
- ``tasks`` says which tasks outdate a guest's file.
- ``storages`` says where a storage keeps its volumes.
- ``firewalls`` finds the names that a firewall defines and uses.
- ``ipam`` relates SDN's subnets to their records.
- ``needs`` says what a guest or an entry refers to, and whether a tree provides it.
- ``references`` reads and changes the fields that name a node, a guest or a storage.
- ``kept_on_rollback`` decides what stays of a file when a whole host is restored.

The table will always be behind Proxmox VE. So a file without a row is never edited, and below
``priv`` it counts as a secret.
"""
