/* The lowlevel binding: passes the kernel's requests to Python, and Python's replies to libfuse.

   ffi_build.py puts the declarations of the callbacks (pmxcfs_on_...) and session.c before this. */

static fuse_req_t given; /* the request that was last passed to Python */

static fuse_req_t give(fuse_req_t request)
{
    return given = request;
}

/* Answer the request whose callback failed before it could run it. */
static void pmxcfs_refuse_given(int error)
{
    fuse_reply_err(given, error);
}

static bool expects_more; /* whether the last request was a step in reading a file */

static void on_lookup(fuse_req_t request, fuse_ino_t parent, const char *name)
{
    expects_more = true;
    pmxcfs_on_lookup(give(request), parent, name);
}

static void on_forget(fuse_req_t request, fuse_ino_t inode, uint64_t count)
{
    pmxcfs_on_forget(inode, count);
    fuse_reply_none(request);
}

static void on_getattr(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    pmxcfs_on_getattr(give(request), inode);
}

static void on_setattr(fuse_req_t request, fuse_ino_t inode, struct stat *wanted, int fields,
                       struct fuse_file_info *file)
{
    correct_mtime(wanted, fields);
    pmxcfs_on_setattr(give(request), inode, fields, wanted->st_mode, wanted->st_uid,
                      wanted->st_gid, wanted->st_size, wanted->st_mtime);
}

static void on_readlink(fuse_req_t request, fuse_ino_t inode)
{
    pmxcfs_on_readlink(give(request), inode);
}

static void on_mkdir(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode)
{
    pmxcfs_on_mkdir(give(request), parent, name);
}

static void on_unlink(fuse_req_t request, fuse_ino_t parent, const char *name)
{
    pmxcfs_on_unlink(give(request), parent, name);
}

static void on_rmdir(fuse_req_t request, fuse_ino_t parent, const char *name)
{
    pmxcfs_on_rmdir(give(request), parent, name);
}

static void on_rename(fuse_req_t request, fuse_ino_t parent, const char *name,
                      fuse_ino_t new_parent, const char *new_name, unsigned int flags)
{
    pmxcfs_on_rename(give(request), parent, name, new_parent, new_name, flags);
}

static void on_mknod(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode, dev_t d)
{
    pmxcfs_on_mknod(give(request), parent, name, mode);
}

static void on_open(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    expects_more = true;
    pmxcfs_on_open(give(request), inode);
}

static void on_release(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    expects_more = true;
    pmxcfs_on_release(give(request), file->fh);
}

static void on_read(fuse_req_t request, fuse_ino_t inode, size_t size, off_t offset,
                    struct fuse_file_info *file)
{
    expects_more = true;
    pmxcfs_on_read(give(request), file->fh, size, offset, is_direct(file));
}

static void on_write(fuse_req_t request, fuse_ino_t inode, const char *data, size_t size,
                     off_t offset, struct fuse_file_info *file)
{
    pmxcfs_on_write(give(request), file->fh, data, size, offset, file->flags);
}

static void on_fsync(fuse_req_t request, fuse_ino_t inode, int datasync,
                     struct fuse_file_info *file)
{
    pmxcfs_on_fsync(give(request), file->fh);
}

static void on_opendir(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    pmxcfs_on_opendir(give(request), inode);
}

static void on_readdir(fuse_req_t request, fuse_ino_t inode, size_t size, off_t offset,
                       struct fuse_file_info *file)
{
    pmxcfs_on_readdir(give(request), file->fh, size, offset);
}

static void on_releasedir(fuse_req_t request, fuse_ino_t inode, struct fuse_file_info *file)
{
    pmxcfs_on_releasedir(give(request), file->fh);
}

static void on_fsyncdir(fuse_req_t request, fuse_ino_t inode, int datasync,
                        struct fuse_file_info *file)
{
    pmxcfs_on_fsyncdir(give(request));
}

static void on_statfs(fuse_req_t request, fuse_ino_t inode)
{
    pmxcfs_on_statfs(give(request));
}

static bool pmxcfs_refuses_listxattr; /* for --strict, as the C daemon does */

/* There are no extended attributes. Listing them must succeed, or tar and others warn about each
   file. GETXATTR stays unsupported, which the kernel remembers: otherwise it would request a file's
   capabilities before each write. */
static void on_listxattr(fuse_req_t request, fuse_ino_t inode, size_t size)
{
    if (pmxcfs_refuses_listxattr)
        fuse_reply_err(request, EOPNOTSUPP);
    else if (size)
        fuse_reply_buf(request, NULL, 0);
    else
        fuse_reply_xattr(request, 0);
}

static void on_create(fuse_req_t request, fuse_ino_t parent, const char *name, mode_t mode,
                      struct fuse_file_info *file)
{
    pmxcfs_on_create(give(request), parent, name, mode, file->flags);
}

static const struct fuse_lowlevel_ops operations = {
    .init = on_init,
    .lookup = on_lookup,
    .forget = on_forget,
    .getattr = on_getattr,
    .setattr = on_setattr,
    .readlink = on_readlink,
    .mknod = on_mknod,
    .mkdir = on_mkdir,
    .unlink = on_unlink,
    .rmdir = on_rmdir,
    .rename = on_rename,
    .open = on_open,
    .release = on_release,
    .read = on_read,
    .write = on_write,
    .fsync = on_fsync,
    .opendir = on_opendir,
    .readdir = on_readdir,
    .releasedir = on_releasedir,
    .fsyncdir = on_fsyncdir,
    .statfs = on_statfs,
    .create = on_create,
    .listxattr = on_listxattr,
};

static void on_interrupt(fuse_req_t request, void *nothing)
{
    pmxcfs_on_interrupt(request);
}

/* Register a pending request for interrupt notifications until it is answered. An interrupt that
   has already arrived is reported too. */
static void pmxcfs_let_wait(fuse_req_t request)
{
    fuse_req_interrupt_func(request, on_interrupt, NULL);
}

/* The thread that makes a request; 0 if we can't see it. */
static int pmxcfs_caller(fuse_req_t request)
{
    return fuse_req_ctx(request)->pid;
}

static struct fuse_buf request_buffer;

static struct fuse_session *pmxcfs_mount(const char *mountpoint, const char *options)
{
    char *words[] = {"pmxcfs", "-o", (char *)options, NULL};
    struct fuse_args arguments = FUSE_ARGS_INIT(3, words);
    struct fuse_session *session =
        fuse_session_new(&arguments, &operations, sizeof operations, NULL);
    fuse_opt_free_args(&arguments);
    if (session == NULL) return NULL;
    if (fuse_session_mount(session, mountpoint) != 0) {
        fuse_session_destroy(session);
        return NULL;
    }
    int fd = fuse_session_fd(session);
    fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK);
    return session;
}

static void pmxcfs_unmount(struct fuse_session *session)
{
    fuse_session_unmount(session);
    fuse_session_destroy(session);
}

static int pmxcfs_invalidate_attributes(struct fuse_session *session, uint64_t inode)
{
    return fuse_lowlevel_notify_inval_inode(session, inode, -1, 0);
}

static int pmxcfs_reply_open(fuse_req_t request, uint64_t handle)
{
    struct fuse_file_info file = {.fh = handle};
    return fuse_reply_open(request, &file);
}

static int pmxcfs_reply_statfs(
    fuse_req_t request, uint64_t block_size_bytes, uint64_t blocks, uint64_t blocks_free,
    uint64_t inodes, uint64_t inodes_free, uint64_t name_bytes_max)
{
    struct statvfs numbers;
    memset(&numbers, 0, sizeof numbers);
    numbers.f_bsize = numbers.f_frsize = block_size_bytes;
    numbers.f_blocks = blocks;
    numbers.f_bfree = numbers.f_bavail = blocks_free;
    numbers.f_files = inodes;
    numbers.f_ffree = numbers.f_favail = inodes_free;
    numbers.f_namemax = name_bytes_max;
    return fuse_reply_statfs(request, &numbers);
}

/* Process the next requests, if there are any. Returns false once the session has ended. */
static bool pmxcfs_take_request(struct fuse_session *session)
{
    pmxcfs_begin_turn();
    do {
        int size = fuse_session_receive_buf(session, &request_buffer);
        if (size <= 0) return size == -EAGAIN || size == -EINTR;
        expects_more = false;
        fuse_session_process_buf(session, &request_buffer);
    } while (expects_more && pmxcfs_request_follows(fuse_session_fd(session)));
    return true;
}
