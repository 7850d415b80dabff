"""The FUSE file system: serves reads from memory, and submits writes for replication.

An *id* here is a FUSE node id: the number by which the kernel refers to one of its inodes. It is
only reused once the kernel has forgotten it, and may differ from the ``st_ino`` that programs see.

A program that takes a lock must see what the previous holder wrote, on any node. The kernel can
cache names and content, but a notification that invalidates them can block. So the daemon never
sends such a notification, and follows this rule instead:

**The kernel caches neither a file's name nor its content. A file keeps its id while it is open,
and a directory's id identifies its path.**

- **Files.** Every access by path causes a LOOKUP, and every ``read`` a READ (direct I/O). So a read
  returns one state of the file, whatever the timing and the kernel version. The kernel attaches
  ``flock``, inotify watches and bind mounts to the id, so they outlast other nodes' writes. A
  deleted file remains accessible to its open descriptors as an *orphan*.
- **Replaced files.** If another node moves, deletes or replaces a file, its id becomes an orphan,
  and its path is the id's *home*. The next file at that path gets the id, so locks follow the path,
  as with the C daemon. A moved file gets a new id. Otherwise both names would lead to one id, and
  the kernel would let the same rename succeed on this node too, without a request.
- **Directories.** Their names are cached for a second. That is harmless, since each request goes to
  whatever directory has the path now. Listings are cached in the daemon only.
- **Attributes.** They are cached for a second, and invalidated on each change before any later
  reply. That notification never blocks, but it is lost if the kernel has not set up the inode yet.
  So caching only starts with an id's first GETATTR or CREATE reply, not with its LOOKUP reply.
- **Status files.** Each keeps its id. To take a new id the kernel needs the directory's lock,
  which a create holds while it waits for the group.
- **A standalone node** is the exception. Its files only change through this kernel, which keeps its
  own cache valid, so their names and attributes are cached for a second from the first LOOKUP.
  The daemon itself changes drafts, status files, locks and ``cluster-id``, so the rule holds for
  those. A node only joins a cluster with a restart, and so with a new mount.

=======================  ==========================================================================
``inodes``               the record of each id: a file, a draft or a directory
``inode_table``          maps ids to these records, until the kernel forgets them
``invalidation``         applies the rule above to each change of the tree
``retention``            limits the memory of removed files, and of old content that is being read
``attributes``           modes and times, encoded for the kernel
``operations``           one method for each kind of request; checks changes and submits them
``listings``             gives each open directory a snapshot of its entries
``drafts``               keeps a save's temporary file on this node, so that a save is one message
``descriptors``          gives a program that reads a file in parts one whole version
``requests``             runs requests without tasks, counts them, and aborts them on fatal signals
``pyfuse3_binding``      the default binding to libfuse, with ``pyfuse3_hooks``
``lowlevel``             the alternative binding, with ``requests.c`` and ``ffi_build``
``session.c``            the terms that both bindings agree on with the kernel
``mount``                mounts and unmounts with either binding
=======================  ==========================================================================

``tests/e2e/consistency/test_turns.py`` tries to break the caching rule, and ``make test-kernels``
does so on Debian's kernels. ``make races`` lets programs race without a lock.
docs/guarantees.md lists the resulting guarantees for programs.
"""
