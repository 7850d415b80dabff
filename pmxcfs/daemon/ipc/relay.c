/* The IPC proxy's inner loop: moves a request from libqb to the daemon, and the response back.

   In Python, this loop would take a quarter of all CPU time.

   It decides nothing. The daemon says how long a response may be repeated (freshness.py), and all
   else returns to libqb.py. Like the C daemon, it serves one request at a time. The structures are
   declared in corosync/ffi_build.py, and channel.py has the daemon's side of the frames. */

#include <errno.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <unistd.h>

enum { GET_VERSION = 1, VERIFY_TOKEN = 12, CHUNKED = 1 << 30, GET_CHUNK = 1 << 16 };
enum { PLAIN_REQUEST = 1, HASHED_REQUEST = 2 };
enum { REQUEST_HEADER_BYTES = 16, RESPONSE_HEADER_BYTES = 24, HASH_BYTES = 16 };
enum { BUCKETS = 4096, HASHED_BYTES_MAX = 512 };
enum { CACHE_BYTES_MAX = 16 << 20, RESPONSE_BYTES_MAX = CACHE_BYTES_MAX / 4 };

struct request_header { uint32_t size, kind; struct pmxcfs_caller caller; };
struct response_header { uint32_t size, topic; uint64_t version; };

/* A request with its response. The header and the request are contiguous: they are the frame. */
struct exchange {
    struct exchange *next;
    struct response_header stamp;
    char *response;
    struct request_header header;
    char request[];
};

static struct pmxcfs_relay pmxcfs_relay;
static struct exchange *current, *cache[BUCKETS];
static size_t cache_bytes;

static void *allocate(size_t size)
{
    void *memory = malloc(size);
    if (memory == NULL) _exit(ENOMEM);
    return memory;
}

/* Free an exchange that was not cached. It may contain a secret. */
static void wipe(struct exchange *each)
{
    explicit_bzero(each->request, each->header.size);
    if (each->response != NULL) explicit_bzero(each->response, each->stamp.size);
    free(each->response);
    free(each);
}

static void wipe_current(void)
{
    if (current != NULL) wipe(current);
    current = NULL;
}

static uint32_t id_of(const char *message, uint32_t size)
{
    uint32_t id = 0;
    if (size >= sizeof id) memcpy(&id, message, sizeof id);
    return id;
}

/* SipHash-2-4 with a result of 128 bits. A library for this one function would add megabytes of
   locked memory. Source: Aumasson and Bernstein, "SipHash: a fast short-input PRF". */

static uint64_t rotated(uint64_t word, int bits)
{
    return word << bits | word >> (64 - bits);
}

static uint64_t little_endian(const uint8_t *bytes, size_t count)
{
    uint64_t word = 0;
    while (count--) word = word << 8 | bytes[count];
    return word;
}

static void sip_rounds(uint64_t v[4], int count)
{
    while (count--) {
        v[0] += v[1]; v[1] = rotated(v[1], 13) ^ v[0]; v[0] = rotated(v[0], 32);
        v[2] += v[3]; v[3] = rotated(v[3], 16) ^ v[2];
        v[0] += v[3]; v[3] = rotated(v[3], 21) ^ v[0];
        v[2] += v[1]; v[1] = rotated(v[1], 17) ^ v[2]; v[2] = rotated(v[2], 32);
    }
}

static void sip_absorb(uint64_t v[4], uint64_t word)
{
    v[3] ^= word;
    sip_rounds(v, 2);
    v[0] ^= word;
}

static void sip_squeeze(uint64_t v[4], uint8_t *out)
{
    sip_rounds(v, 4);
    uint64_t word = v[0] ^ v[1] ^ v[2] ^ v[3];
    for (int at = 0; at < 8; at++) out[at] = word >> 8 * at;
}

/* The key and the hash have 16 bytes each. */
static void pmxcfs_siphash(const uint8_t *key, const uint8_t *data, size_t size, uint8_t *hash)
{
    uint64_t k0 = little_endian(key, 8), k1 = little_endian(key + 8, 8);
    uint64_t v[4] = {k0 ^ 0x736f6d6570736575, k1 ^ 0x646f72616e646f6d ^ 0xee,
                     k0 ^ 0x6c7967656e657261, k1 ^ 0x7465646279746573};
    size_t at = 0;
    for (; at + 8 <= size; at += 8) sip_absorb(v, little_endian(data + at, 8));
    sip_absorb(v, little_endian(data + at, size - at) | (uint64_t)size << 56);
    v[2] ^= 0xee;
    sip_squeeze(v, hash);
    v[1] ^= 0xdd;
    sip_squeeze(v, hash + 8);
    explicit_bzero(v, sizeof v);  /* the rounds can be reversed */
}

/* The cache */

static bool is_request_for(const struct exchange *each, uint32_t id)
{
    return (id_of(each->request, each->header.size) & ~CHUNKED) == id;
}

/* Return a stand-in for a request that contains a token. It has the request's id, followed by a
   hash of the whole request, with a key that is random in each process. */
static struct exchange *hashed(const struct exchange *each)
{
    static uint8_t key[16];
    static bool has_key;
    if (!has_key && getrandom(key, sizeof key, 0) != sizeof key) _exit(EIO);
    has_key = true;
    uint32_t id = id_of(each->request, each->header.size);
    struct exchange *copy = allocate(sizeof *copy + sizeof id + HASH_BYTES);
    *copy = (struct exchange){.header = each->header};
    copy->header.size = sizeof id + HASH_BYTES;
    memcpy(copy->request, &id, sizeof id);
    pmxcfs_siphash(key, (const uint8_t *)each->request, each->header.size,
                   (uint8_t *)copy->request + sizeof id);
    return copy;
}

/* Unlike that of memcmp, the time does not show where the bytes differ. */
static bool are_equal(const char *one, const char *other, uint32_t size)
{
    volatile char difference = 0;
    for (uint32_t at = 0; at < size; at++) difference |= one[at] ^ other[at];
    return difference == 0;
}

/* This load cannot overtake the request: libqb commits a chunk with a release store of its magic
   word, and qb_rb_chunk_peek reads that with an acquire load. Responses return in the same way,
   and only libqb manages the rings. freshness.py has the daemon's half of the argument. */
static bool is_fresh(const struct exchange *each)
{
    const uint64_t *version = &pmxcfs_relay.page->versions[each->stamp.topic];
    return __atomic_load_n(version, __ATOMIC_SEQ_CST) == each->stamp.version;
}

static size_t bytes_of(const struct exchange *each)
{
    return sizeof *each + each->header.size + each->stamp.size;
}

static void evict(struct exchange **link)
{
    struct exchange *each = *link;
    *link = each->next;
    cache_bytes -= bytes_of(each);
    free(each->response);
    free(each);
}

static struct exchange **bucket_of(const struct exchange *each)
{
    uint32_t hash = 2166136261;  /* FNV-1a */
    for (uint32_t at = 0; at < each->header.size && at < HASHED_BYTES_MAX; at++)
        hash = (hash ^ (uint8_t)each->request[at]) * 16777619;
    return &cache[hash % BUCKETS];
}

/* Beside the daemon's state, a response depends on the request, the gid and the buffer's size. */
static bool is_same(const struct exchange *one, const struct exchange *other)
{
    return one->header.size == other->header.size &&
           one->header.caller.gid == other->header.caller.gid &&
           one->header.caller.buffer_bytes == other->header.caller.buffer_bytes &&
           (one->header.kind == HASHED_REQUEST
                ? are_equal(one->request, other->request, one->header.size)
                : memcmp(one->request, other->request, one->header.size) == 0);
}

/* Return the fresh response to a request, if any. Stale ones on the way are freed. */
static struct exchange *find(struct exchange **link, const struct exchange *wanted)
{
    while (*link != NULL) {
        if (!is_fresh(*link)) evict(link);
        else if (is_same(*link, wanted)) break;
        else link = &(*link)->next;
    }
    return *link;
}

static void keep_current(struct exchange **bucket)
{
    static unsigned hand;
    cache_bytes += bytes_of(current);
    while (cache_bytes > CACHE_BYTES_MAX) {
        hand = (hand + 1) % BUCKETS;
        while (cache[hand] != NULL) evict(&cache[hand]);
    }
    current->next = *bucket;
    *bucket = current;
    current = NULL;
}

/* The prepared response to GET_VERSION. freshness.py explains the order of the stores. */

static bool is_get_version(const struct exchange *each)
{
    return is_request_for(each, GET_VERSION) && each->header.size == REQUEST_HEADER_BYTES &&
           id_of(each->request + 8, 4) == REQUEST_HEADER_BYTES;  /* the size that it states */
}

/* Fill in the response to a request from the shared page; return false if none there is fresh. */
static bool take_prepared(struct exchange *each)
{
    const struct pmxcfs_prepared *prepared = pmxcfs_relay.prepared;
    if (pmxcfs_relay.prepared_bytes_max == 0 || !is_get_version(each)) return false;
    each->stamp.version = __atomic_load_n(&prepared->version, __ATOMIC_ACQUIRE);
    each->stamp.topic = __atomic_load_n(&prepared->topic, __ATOMIC_RELAXED);
    uint32_t size = __atomic_load_n(&prepared->size, __ATOMIC_RELAXED);
    /* A chunk's header also has flags and an index. See chunks.py. */
    static const uint32_t only_chunk[] = {4, 0, 0, 0};
    uint32_t added = id_of(each->request, each->header.size) & CHUNKED ? sizeof only_chunk : 0;
    if (each->stamp.version == 0 || size < RESPONSE_HEADER_BYTES ||
        size > pmxcfs_relay.prepared_bytes_max || size + added > each->header.caller.buffer_bytes ||
        !is_fresh(each))
        return false;
    char *copy = allocate(size + added);
    memcpy(copy, prepared->response, RESPONSE_HEADER_BYTES);
    memcpy(copy + RESPONSE_HEADER_BYTES, only_chunk, added);
    memcpy(copy + RESPONSE_HEADER_BYTES + added, prepared->response + RESPONSE_HEADER_BYTES,
           size - RESPONSE_HEADER_BYTES);
    size += added;
    memcpy(copy + 8, &size, sizeof size);
    /* If any byte of the copy is from a later response, the next load sees a later version. */
    __atomic_thread_fence(__ATOMIC_SEQ_CST);
    if (!is_fresh(each)) {
        free(copy);
        return false;
    }
    each->response = copy;
    each->stamp.size = size;
    return true;
}

/* The channel. These functions block, and return false if the daemon is gone. */

static bool transfer(void *data, size_t size, bool is_sending)
{
    for (size_t done = 0; done < size;) {
        char *rest = (char *)data + done;
        ssize_t count = is_sending ? send(pmxcfs_relay.channel, rest, size - done, MSG_NOSIGNAL)
                                   : recv(pmxcfs_relay.channel, rest, size - done, 0);
        if (count > 0) done += count;
        else if (count == 0 || errno != EINTR) return false;
    }
    return true;
}

static bool pmxcfs_relay_heartbeat(void)
{
    struct request_header empty = {0};
    return transfer(&empty, sizeof empty, true);
}

/* Read the header of the next frame. An empty frame is a heartbeat, which is returned. */
static bool receive_header(struct response_header *header)
{
    /* In recv, the proxy would also be woken when the daemon reads the request. */
    poll(&(struct pollfd){.fd = pmxcfs_relay.channel, .events = POLLIN}, 1, -1);
    return transfer(header, sizeof *header, false) && (header->size || pmxcfs_relay_heartbeat());
}

/* Send the request of ``asked``, and store the response in ``each``. */
static bool ask_daemon(struct exchange *asked, struct exchange *each)
{
    if (!transfer(&asked->header, sizeof asked->header + asked->header.size, true)) return false;
    while (each->stamp.size == 0)
        if (!receive_header(&each->stamp)) return false;
    each->response = allocate(each->stamp.size);
    return transfer(each->response, each->stamp.size, false);
}

/* The clients */

/* libqb's callback. It must not respond, since a failure would free the connection. */
static int32_t pmxcfs_relay_take(qb_ipcs_connection_t *connection, void *data, size_t size)
{
    struct pmxcfs_caller caller = pmxcfs_relay.clients[pmxcfs_relay.fd].caller;
    /* The client has chosen the size. The daemon refuses an empty request. */
    if (size < sizeof(struct qb_ipc_request_header) || size > caller.buffer_bytes) size = 0;
    wipe_current();
    current = allocate(sizeof *current + size);
    *current = (struct exchange){.header = {size, PLAIN_REQUEST, caller}};
    memcpy(current->request, data, size);
    /* The id and the size are each padded with four bytes, which clients do not initialise. */
    for (size_t at = 4; size && at < 16; at += 8) memset(current->request + at, 0, 4);
    return 0;
}

static enum pmxcfs_turn hand_over(enum pmxcfs_turn turn, const char *data, uint32_t size)
{
    pmxcfs_relay.data = data;
    pmxcfs_relay.size = size;
    return turn;
}

/* Answer the request that was just taken. */
static enum pmxcfs_turn pmxcfs_relay_answer(void)
{
    /* From here on, ``current`` contains no token. ``original`` is only sent to the daemon. */
    struct exchange *original = current;
    if (is_request_for(original, VERIFY_TOKEN)) {
        original->header.kind = HASHED_REQUEST;
        current = hashed(original);
    }
    struct exchange **bucket = bucket_of(current), *each = find(bucket, current);
    bool is_hit = each != NULL, is_answered = true;
    if (!is_hit) {
        each = current;
        is_hit = take_prepared(each);
        is_answered = is_hit || ask_daemon(original, each);
    }
    if (original != current) wipe(original);
    if (!is_answered) return PMXCFS_DAEMON_GONE;
    if (is_hit) pmxcfs_relay.page->hits[(uint8_t)id_of(each->request, each->header.size)]++;
    if (each == current && each->stamp.topic && bytes_of(each) <= RESPONSE_BYTES_MAX)
        keep_current(bucket);
    qb_ipcs_connection_t *connection = pmxcfs_relay.clients[pmxcfs_relay.fd].connection;
    if (id_of(each->response, each->stamp.size) & CHUNKED ||
        qb_ipcs_response_send(connection, each->response, each->stamp.size) < 0)
        return hand_over(PMXCFS_UNSENT_RESPONSE, each->response, each->stamp.size);
    return PMXCFS_SERVED;
}

static enum pmxcfs_turn serve_event(int fd, int events)
{
    struct response_header heartbeat;
    if (fd == pmxcfs_relay.channel)
        return receive_header(&heartbeat) ? PMXCFS_SERVED : PMXCFS_DAEMON_GONE;
    if (fd >= PMXCFS_DESCRIPTORS || pmxcfs_relay.clients[fd].connection == NULL)
        return PMXCFS_OTHER_EVENT;
    struct pmxcfs_client *client = &pmxcfs_relay.clients[fd];
    if (client->dispatch(fd, events, client->connection) < 0 || client->connection == NULL)
        return PMXCFS_CLIENT_GONE;
    if (current == NULL) return PMXCFS_SERVED;
    uint32_t id = id_of(current->request, current->header.size);
    /* Python cannot wipe its copy, so of any other request it only gets the id. */
    if (id == (GET_CHUNK | CHUNKED))
        return hand_over(PMXCFS_CHUNK_REQUEST, current->request, current->header.size);
    if (client->has_chunks)
        return hand_over(PMXCFS_CHUNK_REQUEST, current->request, id ? sizeof id : 0);
    return pmxcfs_relay_answer();
}

/* Serve events until one needs Python. With a timeout, serve at most one. */
static enum pmxcfs_turn pmxcfs_relay_run(int epoll, int timeout_ms)
{
    enum pmxcfs_turn turn;
    do {
        struct epoll_event event;
        wipe_current();
        if (epoll_wait(epoll, &event, 1, timeout_ms) <= 0) return PMXCFS_SERVED;
        pmxcfs_relay.fd = event.data.fd;
        pmxcfs_relay.events = event.events | (event.events & EPOLLERR ? EPOLLHUP : 0);
        turn = serve_event(pmxcfs_relay.fd, pmxcfs_relay.events);
    } while (turn == PMXCFS_SERVED && timeout_ms < 0);
    return turn;
}
