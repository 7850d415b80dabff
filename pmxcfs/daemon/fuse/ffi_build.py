"""Declares the parts of libfuse's low-level API that we use; the C compiler checks them.

The extension module ``pmxcfs.daemon._libfuse`` is built at installation; its type stubs are in
``_libfuse.pyi``. The callbacks get plain numbers and strings, so that Python never accesses
libfuse's structures. The C code is in the ``.c`` files beside this one. Since every daemon loads
the module, it also contains ``storage/sigbus.c``.
"""

from pathlib import Path

from cffi import FFI

_DECLARATIONS = """
typedef uint64_t fuse_ino_t;
typedef struct fuse_req *fuse_req_t;
struct fuse_session;

struct fuse_session *pmxcfs_mount(const char *mountpoint, const char *options);
extern bool pmxcfs_refuses_listxattr;
void pmxcfs_unmount(struct fuse_session *session);
int fuse_session_fd(struct fuse_session *session);
bool pmxcfs_take_request(struct fuse_session *session);
int pmxcfs_invalidate_attributes(struct fuse_session *session, uint64_t inode);

void pmxcfs_let_wait(fuse_req_t request);
int pmxcfs_caller(fuse_req_t request);
void pmxcfs_refuse_given(int error);
int fuse_reply_err(fuse_req_t request, int error);
int fuse_reply_buf(fuse_req_t request, const char *data, size_t size);
int fuse_reply_write(fuse_req_t request, size_t size);
int fuse_reply_readlink(fuse_req_t request, const char *target);
int pmxcfs_reply_open(fuse_req_t request, uint64_t handle);
int pmxcfs_reply_statfs(
    fuse_req_t request, uint64_t block_size_bytes, uint64_t blocks, uint64_t blocks_free,
    uint64_t inodes, uint64_t inodes_free, uint64_t name_bytes_max);

void pmxcfs_memory_barrier(void);

void pmxcfs_begin_turn(void);
bool pmxcfs_request_follows(int descriptor);

struct pmxcfs_request { int caller; int flags; bool lists; bool is_direct; };
extern struct pmxcfs_request pmxcfs_request;
extern bool pmxcfs_hooks_next_session;

#define PMXCFS_INTERFACE ...
#define FUSE_SET_ATTR_MODE ...
#define FUSE_SET_ATTR_UID ...
#define FUSE_SET_ATTR_GID ...
#define FUSE_SET_ATTR_SIZE ...
#define FUSE_SET_ATTR_MTIME ...
"""

_CALLBACKS = """
{storage} void pmxcfs_on_lookup(fuse_req_t, fuse_ino_t, const char *);
{storage} void pmxcfs_on_forget(fuse_ino_t, uint64_t);
{storage} void pmxcfs_on_getattr(fuse_req_t, fuse_ino_t);
{storage} void pmxcfs_on_setattr(
    fuse_req_t, fuse_ino_t, int, uint32_t, uint32_t, uint32_t, int64_t, int64_t);
{storage} void pmxcfs_on_readlink(fuse_req_t, fuse_ino_t);
{storage} void pmxcfs_on_mknod(fuse_req_t, fuse_ino_t, const char *, uint32_t);
{storage} void pmxcfs_on_mkdir(fuse_req_t, fuse_ino_t, const char *);
{storage} void pmxcfs_on_unlink(fuse_req_t, fuse_ino_t, const char *);
{storage} void pmxcfs_on_rmdir(fuse_req_t, fuse_ino_t, const char *);
{storage} void pmxcfs_on_rename(
    fuse_req_t, fuse_ino_t, const char *, fuse_ino_t, const char *, unsigned int);
{storage} void pmxcfs_on_open(fuse_req_t, fuse_ino_t);
{storage} void pmxcfs_on_release(fuse_req_t, uint64_t);
{storage} void pmxcfs_on_read(fuse_req_t, uint64_t, size_t, int64_t, int);
{storage} void pmxcfs_on_write(fuse_req_t, uint64_t, const char *, size_t, int64_t, int);
{storage} void pmxcfs_on_fsync(fuse_req_t, uint64_t);
{storage} void pmxcfs_on_opendir(fuse_req_t, fuse_ino_t);
{storage} void pmxcfs_on_readdir(fuse_req_t, uint64_t, size_t, int64_t);
{storage} void pmxcfs_on_releasedir(fuse_req_t, uint64_t);
{storage} void pmxcfs_on_fsyncdir(fuse_req_t);
{storage} void pmxcfs_on_statfs(fuse_req_t);
{storage} void pmxcfs_on_create(fuse_req_t, fuse_ino_t, const char *, uint32_t, int);
{storage} void pmxcfs_on_interrupt(fuse_req_t);
"""

_HEADER = """
#define FUSE_USE_VERSION 31
#include <fuse_lowlevel.h>
"""
_FUNCTIONS = "".join(
    (Path(__file__).parent / name).read_text()
    for name in ("session.c", "requests.c", "pyfuse3_hooks.c", "../storage/sigbus.c")
)

ffibuilder = FFI()
ffibuilder.cdef(_DECLARATIONS + _CALLBACKS.format(storage='extern "Python"'))
ffibuilder.cdef("void pmxcfs_handle_sigbus(void);")
ffibuilder.set_source_pkgconfig(
    "pmxcfs.daemon._libfuse",
    ["fuse3"],
    _HEADER + _CALLBACKS.format(storage="static") + _FUNCTIONS,
)

if __name__ == "__main__":
    ffibuilder.compile(verbose=True)
