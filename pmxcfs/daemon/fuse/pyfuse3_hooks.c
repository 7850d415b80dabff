/* Wraps the two functions of libfuse through which pyfuse3 creates its session and reads requests.
   pyfuse3_hooks.py says why, and makes the dynamic linker prefer these wrappers. */

#include <dlfcn.h>

#define EXPORTED __attribute__((visibility("default")))

/* What pyfuse3 omits of the request that it is passing to a handler. */
static struct pmxcfs_request {
    int caller;
    int flags;
    bool lists;
    bool is_direct;
} pmxcfs_request;

static bool pmxcfs_hooks_next_session;  /* set for pyfuse3, and cleared when it has had effect */
static struct fuse_lowlevel_ops original, hooked;

static void hook_setattr(fuse_req_t request, fuse_ino_t inode, struct stat *wanted, int fields,
                         struct fuse_file_info *file)
{
    correct_mtime(wanted, fields);
    original.setattr(request, inode, wanted, fields, file);
}

static void hook_read(fuse_req_t request, fuse_ino_t inode, size_t size, off_t offset,
                      struct fuse_file_info *file)
{
    pmxcfs_request.lists = false;
    pmxcfs_request.is_direct = is_direct(file);
    original.read(request, inode, size, offset, file);
}

/* pyfuse3 only has READDIRPLUS. A READDIR has the fields of a READ, and its reply is data too. */
static void hook_readdir(fuse_req_t request, fuse_ino_t inode, size_t size, off_t offset,
                         struct fuse_file_info *file)
{
    pmxcfs_request.lists = true;
    original.read(request, inode, size, offset, file);
}

static void hook_write(fuse_req_t request, fuse_ino_t inode, struct fuse_bufvec *data, off_t offset,
                       struct fuse_file_info *file)
{
    pmxcfs_request.caller = fuse_req_ctx(request)->pid;
    pmxcfs_request.flags = file->flags;
    original.write_buf(request, inode, data, offset, file);
}

static void hook_fsync(fuse_req_t request, fuse_ino_t inode, int datasync,
                       struct fuse_file_info *file)
{
    pmxcfs_request.caller = fuse_req_ctx(request)->pid;
    original.fsync(request, inode, datasync, file);
}

static void hook_fsyncdir(fuse_req_t request, fuse_ino_t inode, int datasync,
                          struct fuse_file_info *file)
{
    pmxcfs_request.caller = fuse_req_ctx(request)->pid;
    original.fsyncdir(request, inode, datasync, file);
}

/* Return the handlers for a new session. pyfuse3's table can be of another version of libfuse. */
static const struct fuse_lowlevel_ops *with_hooks(const struct fuse_lowlevel_ops *table,
                                                  size_t *size)
{
    if (!pmxcfs_hooks_next_session) return table;
    pmxcfs_hooks_next_session = false;
    if (*size > sizeof original) *size = sizeof original;
    memcpy(&original, table, *size);
    hooked = original;
    hooked.init = on_init;
    hooked.setattr = hook_setattr;
    hooked.read = hook_read;
    hooked.readdir = hook_readdir;
    hooked.write_buf = hook_write;
    hooked.fsync = hook_fsync;
    hooked.fsyncdir = hook_fsyncdir;
    return &hooked;
}

/* The function has this name before libfuse 3.17, and the next one since. */
EXPORTED void *wrap_new(void *, const void *, size_t, void *) __asm__("fuse_session_new");
EXPORTED void *wrap_new_versioned(void *, const void *, size_t, void *, void *)
    __asm__("fuse_session_new_versioned");

void *wrap_new(void *arguments, const void *table, size_t size, void *userdata)
{
    __typeof__(wrap_new) *real = dlvsym(RTLD_NEXT, "fuse_session_new", "FUSE_3.0");
    table = with_hooks(table, &size);
    return real(arguments, table, size, userdata);
}

void *wrap_new_versioned(void *arguments, const void *table, size_t size, void *version,
                         void *userdata)
{
    __typeof__(wrap_new_versioned) *real = dlsym(RTLD_NEXT, "fuse_session_new_versioned");
    table = with_hooks(table, &size);
    return real(arguments, table, size, version, userdata);
}

/* The kernel withdraws the request of a caller that is killed just before it is read. pyfuse3
   retries after EINTR, but after EAGAIN it would end its worker, and leak a buffer of 1 MiB. */
EXPORTED int fuse_session_receive_buf(struct fuse_session *session, struct fuse_buf *buffer)
{
    static __typeof__(fuse_session_receive_buf) *real;
    if (real == NULL) real = dlsym(RTLD_NEXT, "fuse_session_receive_buf");
    int size = real(session, buffer);
    return size == -EAGAIN ? -EINTR : size;
}
