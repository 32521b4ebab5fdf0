"""Limits shared by several modules, with their units and rationale.

Limits that only one module uses are defined in that module. Settings for operators are defined in
`config.py`. The constants are the same in all processes. The fields of `Limits` are passed to
constructors, so that tests and the simulator can reach the limits in short runs.
"""

import msgspec

# -- time ---------------------------------------------------------------------------------------

#: Duration of a logical tick of the consensus core, in milliseconds. It is short enough that
#: election timeouts from [T, 2T) with T = 250 ms rarely collide, and long enough that thirteen
#: nodes on one machine are idle most of the time.
TICK_MS = 10

#: Default consensus timings, in milliseconds. Election timeouts are drawn from [T, 2T).
ELECTION_TIMEOUT_MS = 250
HEARTBEAT_MS = 50

#: How long the cluster keeps the sessions of an inactive node, in milliseconds.
SESSION_TIMEOUT_MS = 5_000

#: Milliseconds of each reactor iteration that can be spent on clients.
CLIENT_BUDGET_MS = 10

#: Seconds to wait for a hello before closing the connection.
HELLO_TIMEOUT_S = 5.0
#: Seconds that the client listener waits for a TLS handshake, and then for a hello. Each takes up
#: to five turns of a client's event loop, which its handlers can block.
CLIENT_HELLO_TIMEOUT_S = 20.0

#: HTTP reply timeout in seconds, in addition to any reserve timeout. It allows for an election.
HTTP_REPLY_TIMEOUT_S = 5.0

#: Seconds between checks for disconnected clients on connections that are not being read.
HANGUP_CHECK_S = 1.0

#: Seconds between checks for changed certificate files, and days of warning before a certificate
#: expires.
CERTIFICATE_CHECK_S = 5.0
CERTIFICATE_WARNING_DAYS = 21
#: Seconds for which a node reports the intent to stop it. This covers the time from the end of
#: `raftd member wait-safe` to the node's exit. An abandoned attempt delays others this long.
STOP_INTENT_S = 20

#: Interval in seconds at which a node compares its wall clock with the leader's, and the skew in
#: milliseconds above which it logs a warning.
CLOCK_CHECK_S = 5.0
MAX_CLOCK_SKEW_MS = 1_000
#: The number of committed but unapplied entries above which a node's state is reported as outdated.
MAX_UNAPPLIED_ENTRIES = 1_000

#: Time in milliseconds after which the kernel closes a peer connection with unacknowledged data.
#: After a partition, reconnecting is faster than waiting for TCP retransmission.
PEER_TCP_TIMEOUT_MS = 5_000
#: Range and default in seconds of a client's silence limit. After the minimum, a client counts as
#: silent. Clients ping every 1.5 s.
MIN_SILENCE_S = 5
MAX_SILENCE_S = 2**32 - 1
DEFAULT_SILENCE_LIMIT_S = 30.0
#: Seconds after which a node gives up on a client whose host does not respond.
HOST_TIMEOUT_S = 15.0
#: Maximum time in milliseconds for which a session keeps its jobs if no node has seen its
#: connection close. The client may be blocked or cut off. But if it has failed, it would otherwise
#: hold a task for a day.
MAX_PATIENCE_MS = 60_000
#: Number of sessions above which clients without a silence limit have the maximum patience. If
#: they all reconnect at once, a slow machine needs about the session timeout for their handshakes.
LARGE_FLEET_SESSIONS = 250

# -- sizes --------------------------------------------------------------------------------------

#: Default and maximum for `max_job_size`, in bytes. A job must fit in one frame.
DEFAULT_JOB_BYTES = 1 << 20
MAX_JOB_BYTES_CEILING = 16 << 20

#: Size in bytes from which a body is moved to a body file. For a smaller body, its location would
#: take nearly as much memory.
MIN_STORED_BODY_BYTES = 512

#: beanstalkd's maximum job size in bytes. Unless `max_job_size` is set, it applies to the line
#: protocol.
MAX_JOB_BYTES = 65_535

#: Maximum frame size in bytes until the hello has been received. It limits the memory that an
#: unauthenticated client can use.
MAX_HELLO_FRAME_BYTES = 8 << 10

#: Maximum size of a frame, in bytes: the largest job plus all other fields.
MAX_FRAME_BYTES = MAX_JOB_BYTES_CEILING + (1 << 20)

#: Default for `snapshot_log_bytes`, in bytes. It limits disk usage and startup time. With a larger
#: snapshot file, the interval grows with the file.
SNAPSHOT_LOG_BYTES = 256 << 20

#: Default for `min_free_disk_bytes`. Disk space is low when free space falls below this value plus
#: the size of the next snapshot. Values below the size of two segments have no effect.
MIN_FREE_DISK_BYTES = 256 << 20

#: Maximum number of unacknowledged snapshot chunks for each follower, so that a heartbeat never
#: queues behind more than a megabyte.
SNAPSHOT_CHUNKS_IN_FLIGHT = 4

#: Size in bytes of the smallest unit that a disk writes atomically. A 4 KiB sector consists of
#: eight such units.
SECTOR_BYTES = 512

# -- descriptors --------------------------------------------------------------------------------

#: Highest open file limit that a node requests. It is capped because each client also uses memory.
MAX_DESCRIPTORS = 1 << 16

#: Maximum number of unauthenticated peer connections. If there are more, the oldest is closed.
MAX_UNKNOWN_PEERS = 64

#: Maximum number of characters of unauthenticated input to include in a log line.
UNTRUSTED_TEXT_CHARACTERS = 200

# -- counts -------------------------------------------------------------------------------------

#: Maximum HTTP request body size in bytes, or twice the job size limit if that is larger.
MAX_HTTP_BODY_BYTES = 1 << 20

#: Maximum length of an idempotency key in characters.
MAX_KEY_LENGTH = 255

#: Maximum number of jobs in one put.
MAX_JOBS_PER_PUT = 1_000

#: Maximum number of tubes in a reserve, and of additional tubes in a put.
MAX_TUBES_PER_REQUEST = 100

#: Maximum number of tubes in a subscription. Even with the longest names, it has less than 1 MiB.
#: A subscription to many tubes has a tube set (`server/jobs/sessions/tube_sets.py`).
MAX_SUBSCRIBED_TUBES = 5_000
#: Maximum total for the tube sets of a session. A worker can subscribe to all its tubes twice.
MAX_SESSION_SET_TUBES = 2 * MAX_SUBSCRIBED_TUBES

#: Maximum number of tubes that a session watches. A reserve checks each of them, on every node.
MAX_WATCHED_TUBES = 1_024

#: Maximum number of jobs per operation and per reserve. These bound the work done by a single
#: command.
MAX_JOBS_PER_OPERATION = 400
MAX_JOBS_PER_RESERVE = 100

#: Per-session limits: waiting reserves, jobs that can be pushed to a subscription, and tubes
#: watched across all waiting reserves and subscriptions without a tube set. Every node stores these
#: items, and a single log entry can require scanning all of them.
MAX_WAITING_RESERVES = 128
MAX_CREDIT = 1_000
MAX_SESSION_TUBES = 256

#: Maximum size in bytes of the bodies and headers in the reply to a reserve, and of pushed jobs
#: that the client has not confirmed. A single job may exceed the limit.
MAX_DELIVERED_BYTES = 1 << 20

#: Maximum total size in bytes of the bodies in one put, which must fit in a frame and in a batch. A
#: single job may exceed the limit.
MAX_PUT_BYTES = 1 << 20
#: Maximum size in bytes of a second successor beside such a job. An import stores its checkpoint
#: with each job, however large the job is.
MAX_COMPANION_BYTES = 64 << 10

#: Maximum size in bytes of the copies that one put creates in additional tubes. The log stores each
#: body once, but snapshots and deliveries contain every copy.
MAX_COPIED_BYTES = 16 << 20

#: Maximum length in characters of the error that is stored with a job.
MAX_ERROR_LENGTH = 1_024

#: Maximum length in characters of the traceback that is stored with a job. Its end is kept.
MAX_TRACEBACK_LENGTH = 4_096

#: The part of a body that the record of a finished job keeps. Records are in memory.
MAX_RECORDED_BODY_BYTES = 4_096

#: Number of failed attempts in the history of a job, and the maximum length of each error there.
MAX_FAILED_ATTEMPTS = 5
MAX_FAILED_ATTEMPT_LENGTH = 200

#: Maximum length in characters of the name of a framework's task in a report.
MAX_TASK_NAME_LENGTH = 200

#: Number of hexadecimal digits in the id of a kind of error.
ERROR_KIND_LENGTH = 12

#: Maximum number of link keys of a job. One entry can stop hundreds of jobs.
MAX_LINK_KEYS = 4

#: Maximum length of the name of a result set. The key of its tombstone contains the name.
MAX_SET_NAME_LENGTH = 200

#: Maximum number of headers of a job, length of a name, and total length of all names and values,
#: in characters. Headers stay in memory.
MAX_HEADERS = 32
MAX_HEADER_NAME_LENGTH = 128
MAX_HEADERS_LENGTH = 4_096

#: Maximum size in bytes of the traits of a job or a checkpoint, which stay in memory.
MAX_TRAITS_BYTES = 64 << 10
#: The size in bytes by which traits may exceed twice their job's body. Clients count only bodies
#: when they confirm deliveries, and must do so before a node reaches `MAX_DELIVERED_BYTES`.
FREE_TRAITS_BYTES = 512

#: Maximum length in characters of the text in a progress report.
MAX_PROGRESS_LENGTH = 200

#: Maximum size in bytes of a result that one delete stores for several jobs. The result of a single
#: job can be as large as a job, and at least this large.
SMALL_RESULT_BYTES = 4_096

#: Duration of a pause without an end, in milliseconds: the longest duration, 136 years.
ENDLESS_PAUSE_MS = 0xFFFF_FFFF * 1_000
#: Such a pause also counts down. It is reported as endless while more than this time remains.
MIN_ENDLESS_PAUSE_MS = ENDLESS_PAUSE_MS * 3 // 4

#: Maximum time in milliseconds for which one request waits for the end of a job.
MAX_WAIT_MS = 60_000
#: Maximum number of such requests per connection.
MAX_WAITS = 1_024

#: Length of the random token of a client session, in bytes.
SESSION_TOKEN_BYTES = 16

#: Maximum number of jobs that one kick moves, subject to the entry's budget. The reply gives the
#: number moved, so that the client can repeat the command.
MAX_KICKED_JOBS = 4_096

#: Maximum number of tubes with a policy.
MAX_POLICIES = 10_000
#: Length in characters of the digest that identifies a version of a task's declaration.
DECLARATION_DIGEST_LENGTH = 16

#: Maximum number of jobs scanned per replay step, changed per replay step, and scanned per count
#: step.
MAX_REPLAY_SCAN = 4_000
MAX_REPLAY_JOBS = 200
MAX_COUNTED_JOBS = 10_000
#: Maximum number of jobs or keys that a step of an erasure scans. It changes as many as a replay.
MAX_ERASURE_SCAN = 1_000

#: Maximum length in characters of the error that selects jobs for a replay.
MAX_SEARCH_LENGTH = 64
#: Maximum length in characters of a text that a search for jobs looks for.
MAX_FIND_LENGTH = 256
#: Limits of one page of such a search: the jobs that it scans, the bytes that it compares or
#: returns (plus one job), and the jobs that it returns. A page takes up to about 12 ms.
MAX_SEARCHED_JOBS = 4_000
MAX_SEARCHED_BYTES = 1 << 20
MAX_FOUND_JOBS = 200
#: A page sorts up to this many ids of the searched tubes, in about 3 ms, to avoid a scan.
MAX_SORTED_JOBS = 20_000

#: Maximum number of schedules, from feature level 12 on and below it.
MAX_SCHEDULES, MAX_OLD_SCHEDULES = 10_000, 1_000
#: Maximum length of a schedule's name in characters.
MAX_SCHEDULE_NAME_LENGTH = 200

#: Maximum length of a unique key in characters.
MAX_UNIQUE_KEY_LENGTH = 255

#: Maximum length of a group name in characters, and the maximum number of groups in a reply.
MAX_GROUP_LENGTH = 255
MAX_GROUPS_LISTED = 100
#: Maximum number of children whose results one request looks up.
MAX_CHILDREN_SCANNED = 1_000

#: Maximum memory for the checkpoints of one job, in bytes. A snapshot stores them in one piece.
MAX_JOURNAL_BYTES = 16 << 20
#: Maximum length of the name of a step, a wait or a child, in characters.
MAX_STEP_NAME_LENGTH = 200
#: Maximum encoded size of the counts of read signals in a delete, in bytes.
MAX_READ_SIGNALS_BYTES = 512 << 10
#: Maximum number of further waits that a suspended job shows, and of children that can wake it.
MAX_OTHER_WAITS = 20
MAX_AWAITED_CHILDREN = 1_000
#: Maximum number of checkpoints in a reply, and in the record of a finished job.
MAX_CHECKPOINTS_LISTED = 1_000

#: Maximum number of workers in a reply, and of the job ids of each.
MAX_WORKERS_LISTED = 1_000
MAX_JOBS_PER_WORKER_LISTED = 10
#: The number of sessions, tubes and jobs after which a page of workers ends. It is also the maximum
#: number of jobs that are examined of one worker. A page takes up to about 10 ms.
MAX_WORKER_ITEMS_SCANNED = 5_000

#: Maximum length of user names and token names in characters.
MAX_USER_NAME_LENGTH = 64

#: Sizes of the salt and of the hash of a password or token, in bytes.
SALT_BYTES = 16
DIGEST_BYTES = 32

#: Maximum number of addresses and users whose logins are tracked.
MAX_LOGIN_RECORDS = 10_000

#: Maximum time in seconds that a password waits to be hashed.
PASSWORD_TIMEOUT_S = 10.0

#: Maximum size in bytes of the committed entries applied in one round. A single entry may exceed
#: the limit. A loop iteration runs up to four rounds, stopping once their total reaches this size.
#: This lets a node keep sending heartbeats while it replays a long log.
MAX_APPLY_BYTES = 64 << 10

#: Size in bytes of the bodies at which an HTTP reserve stops adding jobs to its reply.
MAX_REPLY_BYTES = 4 << 20

#: Size in bytes at which the write buffer of a Twisted transport is full. The node then stops
#: reading from the connection, and counts its replies toward `Limits.unsent_bytes`.
WRITE_BUFFER_BYTES = 64 << 10

# -- limits that tests can lower ----------------------------------------------------------------


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Per-node limits. They are not replicated and may differ between nodes."""

    # storage
    #: Size in bytes at which a log segment is closed.
    segment_bytes: int = 64 << 20
    #: Distance in bytes between the indexed positions of a log segment. Reading entries for a
    #: follower starts at such a position.
    log_mark_bytes: int = 64 << 10
    #: Target size in bytes of the committed entries in memory, which can grow to twice this size.
    #: Followers that keep up with the leader do not cause disk reads. A restart loads this much.
    log_memory_bytes: int = 16 << 20
    #: Size in bytes of a snapshot piece, the unit loaded in one loop iteration. A single job may
    #: exceed this size.
    snapshot_piece_bytes: int = 128 << 10
    #: Size of the data in one InstallSnapshot, in bytes.
    snapshot_chunk_bytes: int = 256 << 10

    # body files
    #: Size in bytes of the large bodies in memory at which they are moved to a body file. Jobs that
    #: are deleted before then are written only to the log.
    resident_body_bytes: int = 16 << 20
    #: Size in bytes at which a body file is closed. A file is removed or rewritten as a whole.
    body_file_bytes: int = 32 << 20
    #: Minimum size in bytes of a read from a body file. The next jobs usually follow in the file.
    read_ahead_bytes: int = 256 << 10
    #: Milliseconds between the starts of the passes that verify all files. A pass takes at most
    #: this long, so each file is read at least once a day.
    scrub_interval_ms: int = 12 * 3_600_000
    #: Rate of a background pass in bytes per second, unless the interval requires a higher rate.
    scrub_bytes_per_s: int = 2 << 20
    #: Size in bytes of one read of a pass. The reads for clients wait behind at most one of them.
    scrub_block_bytes: int = 4 << 20

    # snapshots
    #: Minimum log growth between snapshots, in bytes.
    snapshot_min_bytes: int = 16 << 20
    #: A snapshot is written when the log has grown by this multiple of the previous snapshot's
    #: size, or of the small bodies if they are larger. The threshold is clamped between
    #: `snapshot_min_bytes` and `snapshot_log_bytes`. This keeps the cost of snapshots proportional
    #: to log growth.
    snapshot_factor: int = 2
    #: Ticks to keep a backup snapshot after it was last read (one minute).
    backup_hold_ticks: int = 6_000
    #: Minimum number of ticks between backup snapshots: ten seconds. Backups that start within this
    #: time share a snapshot.
    backup_ticks: int = 1_000

    # replication
    #: Maximum size in bytes of the entries in one AppendEntries, to avoid delaying heartbeats. A
    #: single entry may exceed the limit.
    append_bytes: int = 1 << 20
    #: Maximum number and size in bytes of unacknowledged AppendEntries for each follower.
    window_messages: int = 256
    window_bytes: int = 16 << 20
    #: The leader rejects new batches once uncommitted entries total this many bytes. Gateways
    #: resend rejected batches.
    uncommitted_bytes: int = 64 << 20
    #: Number of committed entries that are applied at a time.
    apply_entries: int = 512

    # detection of rolled-back disks (`node/peers/rollback_detection.py`)
    #: Milliseconds between reports of a node's position to its peers.
    position_report_ms: int = 1_000
    #: Milliseconds between writes of the peers' positions.
    position_store_ms: int = 5_000

    # the gateway
    #: Maximum number of unapplied batches per gateway, if they are full. Smaller batches count in
    #: proportion. A limit of 1 reduces throughput by a third; values above 4 do not improve it.
    gateway_in_flight: int = 4
    #: Bytes of unapplied commands at which a gateway starts rejecting puts.
    gateway_bytes: int = 64 << 20
    #: Maximum size of a batch in bytes. A single command may exceed the limit. For the
    #: number of commands, see `jobs/work_budget.py`.
    batch_bytes: int = 512 << 10

    # loop iterations (about ten milliseconds each, a fifth of the heartbeat interval)
    #: Budgets for entries, reads and replies in a loop iteration, in work units
    #: (`jobs/work_budget.py`). Work that starts within its budget runs to completion, so one full
    #: entry ends an iteration.
    apply_units: int = 15_000
    reads_units: int = 25_000
    reply_units: int = 25_000

    # clients
    #: Seconds without progress after which a client that does not read its replies is disconnected.
    #: Its jobs are requeued when its session ends.
    no_progress_s: float = 10.0
    #: Total size in bytes of the unsent replies on all listeners, plus one job, above which the
    #: slowest connections are closed (`listeners/reply_budget.py`).
    unsent_bytes: int = 64 << 20


LIMITS = Limits()
