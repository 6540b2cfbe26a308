//! All limits on sizes, counts and times. `docs/limits.md` is generated from this file: each section here becomes a
//! section there, and each constant with its comment becomes a row.
//!
//! Sizes are in bytes, times in milliseconds. The part of a comment after the semicolon says what happens beyond the
//! limit. Without such a part, the request fails with `TOO_LARGE` or `FIELD_INVALID`, and nothing is applied. If a
//! setting can change a limit, the constant is its default.

// ---- Keys, values, requests

/// A key, which may not be empty.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// A component's name.
pub const COMPONENT_NAME_BYTES_MAX: usize = 256;
/// Components of an object; *failed*.
pub const COMPONENTS_PER_OBJECT_MAX: usize = 1_024;
/// A component's value; an append beyond it is *failed*.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Operations and conditions.
pub const OPS_PER_REQUEST_MAX: usize = 1_000;
/// Operations and conditions of a request that resolves a conflict.
pub const RESOLUTION_OPS_MAX: usize = 21_000;
/// Objects that such a request names, with the conflict; *failed*.
pub const RESOLUTION_READ_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Objects that the primary reads to run one request, such as the deletion of a prefix. It writes at most as many.
pub const COMPUTED_OBJECTS_MAX: usize = 10_000;
/// Keys and values of these objects.
pub const COMPUTED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The operations of such a request, together with the keys that it reads and does not write.
pub const COMPUTED_CONTENT_BYTES_MAX: usize = 5 * 1024 * 1024;
/// The answer to such a request.
pub const COMPUTED_ANSWER_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Keys, names and new values of a request.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A record of the log. The old and new values of changed objects, and the values that a request reads (at most a quarter),
/// may fill half of it; *failed*. So an object of more than about 4 MiB can be deleted or replaced, but hardly changed.
pub const RECORD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Keys of one read.
pub const KEYS_PER_READ_MAX: usize = 1_000;
/// Tokens of one session read.
pub const SESSION_TOKENS_MAX: usize = 65;
/// Objects in a page of a scan; larger page sizes are lowered.
pub const SCAN_PAGE_OBJECTS_MAX: usize = 10_000;
/// Bytes in such a page; a larger object is sent alone.
pub const SCAN_PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Keys that one call of `Count` counts in one shard; the next call continues.
pub const COUNT_KEYS_MAX: u64 = 100_000;
/// Stored bytes of these objects; the next call continues.
pub const COUNT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Shards that one call of `Count` reads; the next call continues.
pub const COUNT_SHARDS_MAX: usize = 512;
/// Conflicts in a page; larger page sizes are lowered.
pub const CONFLICTS_PAGE_MAX: usize = 1_000;
/// Objects shown with a conflict; larger ones are shown without their components.
pub const CONFLICT_VALUES_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A response of the service `RequestLog`, such as a conflict with both of its sides.
pub const REQUEST_LOG_RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A page of orphans; a larger orphan is sent alone.
pub const ORPHANS_PAGE_BYTES_MAX: usize = 1024 * 1024;
/// A gRPC message on the public port; `OUT_OF_RANGE`. If an answer in a stream is larger, only its request fails: a read with
/// `TOO_LARGE`, a write with `NOT_ALLOWED`, although the write has run.
pub const PUBLIC_MESSAGE_BYTES_MAX: usize = 5 * 1024 * 1024;
/// A gRPC message on the internal port.
pub const INTERNAL_MESSAGE_BYTES_MAX: usize = 20 * 1024 * 1024;
/// A list of shards, nodes or namespaces, for the Rust client and the commands. Other gRPC clients accept 4 MiB by default.
pub const LIST_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A page of bindings.
pub const BINDINGS_PAGE_BYTES_MAX: usize = 1024 * 1024;
/// A change of the managers' tables. So [a backup](backup.md) can have about 5,000 namespaces; `create` fails if it has more.
pub const COMMAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Entries of the managers' log in one message; a larger entry is sent alone.
pub const LOG_READ_BYTES_MAX: usize = 1024 * 1024;

// ---- Times

/// A request that names no deadline.
pub const DEADLINE_MS_DEFAULT: u64 = 10_000;
/// A deadline; longer ones are lowered.
pub const DEADLINE_MS_MAX: u64 = 10 * 60 * 1_000;
/// How far in the future a client id may be dated, by the cluster's clock; `CLIENT_ID_REFUSED`.
pub const CLIENT_ID_FUTURE_MS: u64 = 60_000;
/// The age of a client id at its first use; `CLIENT_ID_REFUSED`. A client id that writes nothing for this time expires.
pub const SESSION_HORIZON_MS: u64 = 24 * 3_600 * 1_000;

// ---- Outcomes and logs that are kept

/// Outcomes that a shard keeps for each client (`--dedup-entries`), at times an eighth more. Those with the lowest numbers
/// are forgotten first, but none newer than an open cut; `REQUEST_EXPIRED`. There is no limit for all clients together.
pub const DEDUP_ENTRIES_PER_CLIENT: usize = 10_000;
/// How long an outcome is kept (`--dedup-age-ms`), at most a twelfth longer. A new primary restarts this time, except for
/// idempotency keys, for which only the time without a primary does not count.
pub const DEDUP_AGE_MS: u64 = 24 * 3_600 * 1_000;
/// An idempotency key, which may not be empty.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Idempotency keys that a shard remembers; a write with a new key is `OVERLOADED` until old keys expire. A new primary
/// counts the keys in the background, and accepts writes meanwhile.
pub const IDEMPOTENCY_KEYS_PER_SHARD_MAX: usize = 50_000_000;
/// An object's time to live: 100 years.
pub const TTL_MS_MAX: u64 = 36_525 * 24 * 3_600 * 1_000;
/// The time at which an object expires, in milliseconds since 1970: the end of the year 9999.
pub const EXPIRES_AT_MS_MAX: u64 = 253_402_300_799_999;
/// The smallest `--log-bytes`.
pub const LOG_BYTES_MIN: u64 = 256 * 1024;
/// The largest `--log-bytes`.
pub const LOG_BYTES_MAX: u64 = 1024 * 1024 * 1024 * 1024;
/// The smallest `--log-age-ms`.
pub const LOG_AGE_MS_MIN: u64 = 1_000;
/// The largest `--log-age-ms`.
pub const LOG_AGE_MS_MAX: u64 = 10 * 365 * 24 * 3_600 * 1_000;

// ---- The cluster

/// A name of a namespace, site, node or binding: UTF-8 without control characters.
pub const NAME_BYTES_MAX: usize = 255;
/// Shards of a namespace, unless its creator says otherwise.
pub const SHARDS_PER_NAMESPACE_DEFAULT: u32 = 16;
/// Shards of a namespace.
pub const SHARDS_PER_NAMESPACE_MAX: u32 = 4_096;
/// Shards of all namespaces.
pub const SHARDS_MAX: usize = 1_000_000;
/// Copies of a shard, with the primary.
pub const COPIES_MAX: u32 = 7;
/// Nodes, including removed ones; the oldest removed nodes are forgotten.
pub const NODES_MAX: usize = 10_000;
/// Namespaces.
pub const NAMESPACES_MAX: usize = 10_000;
/// Managers up to which [new ones join by themselves](manager.md#managers-without-a-configured-id); a further one waits.
pub const JOINED_MANAGERS_MAX: usize = 7;
/// Stores that were declared lost and not taken back.
pub const LOST_STORES_MAX: usize = 10_000;
/// Changes of primaries that managers remember; the oldest are forgotten.
pub const FAILOVERS_KEPT: usize = 1_000;
/// Changes of the tables that a manager keeps for watchers; a watcher that needs older ones gets `COMPACTED`.
pub const TABLE_CHANGES_MAX: usize = 16_384;
/// Bytes of these changes; a watcher that needs older ones gets `COMPACTED`.
pub const TABLE_CHANGES_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A manager's log after its snapshot, unless the snapshot is larger; the manager makes a new snapshot.
pub const MANAGER_LOG_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// A manager's log before its snapshot; the oldest entries are removed.
pub const MANAGER_LOG_KEPT_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Clients that wrote within the last day.
pub const SESSIONS_MAX: usize = 10_000_000;
/// Bindings.
pub const BINDINGS_MAX: usize = 100_000;
/// Names and endpoints of all bindings.
pub const BINDINGS_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Endpoints of a binding.
pub const ENDPOINTS_PER_BINDING_MAX: usize = 64;
/// [grants](security.md#who-may-do-what).
pub const GRANTS_MAX: usize = 10_000;
/// [access tokens](security.md#tokens); those that have expired or were revoked are forgotten.
pub const TOKENS_MAX: usize = 10_000;
/// Sites whose updates are counted for a [primary near its writers](manager.md#near-its-writers); others count only in the
/// total.
pub const WRITER_SITES_MAX: usize = 16;

// ---- Queues and streams

/// Unanswered requests of a stream; it waits.
pub const STREAM_IN_FLIGHT_MAX: usize = 4_096;
/// Requests in one message of a stream.
pub const STREAM_BATCH_MAX: usize = 1_024;
/// Orphans in one message or step; a larger one is sent alone.
pub const SUBMIT_BYTES_MAX: usize = 256 * 1024;
/// Orphans on which the primary has decided, and whose outcomes are not durable yet; others wait.
pub const GIVEN_BACK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Orphans in a copy's orphan log on which the primary has decided; others wait.
pub const ORPHANS_JUDGED_MAX: usize = 100_000;
/// Nodes that are queried at the same time for the outcome of a request; others wait.
pub const OUTCOME_NODES_MAX: usize = 32;
/// Nodes to which a node measures round trips for [`advise`](forecast.md#advice); others are left out.
pub const ROUND_TRIP_NODES_MAX: usize = 32;
/// The time that one sample of a node's load history covers.
pub const LOAD_SAMPLE_MS: u64 = 5_000;
/// Samples of its load that a node keeps for the charts of the admin page. The oldest is dropped.
pub const LOAD_SAMPLES_KEPT: usize = 180;
/// Namespaces with their own request metrics on one node. Further namespaces share the empty label.
pub const METRIC_NAMESPACES_MAX: usize = 200;
/// Shards in which a node looks for a request at the same time; others wait.
pub const OUTCOME_SHARDS_MAX: usize = 256;
/// Writes that wait for a shard; `OVERLOADED`.
pub const SHARD_MAILBOX_MAX: usize = 65_536;
/// Spans of [traces](metrics.md#traces) that wait for their receiver; more are dropped, and counted.
pub const SPANS_WAITING_MAX: usize = 8_192;
/// New clients that a node registers at a time; `OVERLOADED`.
pub const REGISTRATIONS_MAX: usize = 1_024;
/// Reads of a shard that wait for a fresher copy; `OVERLOADED`.
pub const READS_WAITING_MAX: usize = 4_096;
/// Bytes of the keys of such reads; `OVERLOADED`.
pub const READS_WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Records of a primary that are not durable; writes wait.
pub const PENDING_RECORDS_MAX: usize = 16_384;
/// Bytes of such records.
pub const PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// One synced write, less on a slow disk.
pub const COMMIT_ROUND_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The queue of the store's writer, less while compactions lag; shards take no new work.
pub const WRITER_QUEUE_BYTES_MAX: usize = 2 * COMMIT_ROUND_BYTES_MAX;
/// Records in one message to a copy.
pub const RECORDS_MESSAGE_MAX: usize = 4_096;
/// Bytes in such a message; a larger record is sent alone.
pub const RECORDS_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Records that were sent to a copy and not acknowledged yet; the primary waits.
pub const STREAM_CREDIT_BYTES: u64 = 8 * 1024 * 1024;
/// The same for records that are read from the store, for copies that catch up. The streams of a data thread to one node share it.
pub const CATCH_UP_BYTES: u64 = 8 * 1024 * 1024;
/// Messages that are queued at a node for one other node. Beyond three quarters of the limit, only messages that a
/// caller waits for are queued; the others are dropped and requested again.
pub const PEER_QUEUE_BYTES_MAX: usize = 96 * 1024 * 1024;
/// The smallest share of a stream in `CATCH_UP_BYTES`, and about what a copy gets before its first acknowledgement.
pub const CATCH_UP_STEP_BYTES: usize = 64 * 1024;
/// Objects compared in one page.
pub const SCRUB_PAGE_BYTES: usize = 64 * 1024;
/// Pages of a shard compared at a time; `OVERLOADED`.
pub const SCRUB_PAGES_MAX: usize = 4;
/// Differing keys that are named; all are counted.
pub const SCRUB_KEYS_TOLD_MAX: usize = 10;
/// Objects in one message of a full copy.
pub const COPY_CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Shards that backups read from a node at the same time; `OVERLOADED`.
pub const BACKUP_STREAMS_MAX: usize = 8;
/// [backups that build on each other](backup.md#incremental-backups), including the first one.
pub const BACKUP_CHAIN_MAX: usize = 100;
/// Unfinished [restores of one namespace](backup.md#restoring-one-namespace) in a cluster.
pub const RESTORES_MAX: usize = 16;
/// Shards into which a restore splits one shard. Each of them gets all its remembered outcomes.
pub const RESTORE_SPLIT_MAX: u32 = 64;
/// Key prefixes of [a subscriber](distribution.md).
pub const SCOPE_PREFIXES_MAX: usize = 64;
/// Subscribers of a namespace at one node, and subscribers that are asked for [consent](distribution.md#publish-with-consent)
/// at all nodes together; `OVERLOADED`. While there are more, updates that need consent are refused.
pub const SUBSCRIBERS_MAX: usize = 20_000;
/// Subscribers that a node brings up to date at the same time; others wait.
pub const SUBSCRIBERS_CATCHING_UP_MAX: usize = 32;
/// [relays](distribution.md#relays) that follow one another.
pub const RELAYS_MAX: usize = 8;
/// Records that a subscriber may lack to get only the changes. Beyond that it also gets the names of all keys in its scope.
pub const SUBSCRIBER_RECORDS_MAX: u64 = 10_000;
/// An update that a node reads once for all subscribers; a larger one is read for each of them.
pub const SHARED_UPDATE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// [a file](distribution.md#large-files) that `publish` sends.
pub const LARGE_FILE_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// One part of such a file.
pub const LARGE_FILE_PART_BYTES: usize = 1024 * 1024;
/// Such files that a node or relay sends to subscribers at the same time; others wait.
pub const LARGE_FILES_SENT_MAX: usize = 32;
/// A value that a subscriber's `get` returns; a larger one is read with `open`.
pub const VALUE_IN_MEMORY_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The key prefixes of a subscriber that is asked for consent.
pub const CONSENT_SCOPE_BYTES_MAX: usize = 8 * 1024;
/// Updates of a namespace that wait for [consent](protocol.md#consent); `OVERLOADED`.
pub const OPEN_UPDATES_MAX: usize = 64;
/// The time for consent.
pub const CONSENT_MS_MAX: u64 = 3_600 * 1_000;
/// Messages of subscribers in one call of `Distribution.Tell`.
pub const WORDS_PER_CALL_MAX: usize = 1_000;
/// A subscriber's reason for declining an update; the rest is truncated.
pub const REFUSAL_BYTES_MAX: usize = 1_024;
/// Subscribers named when an update is declined; all are counted.
pub const REFUSALS_TOLD_MAX: usize = 100;
/// Records that a copy has to be behind to get a delta.
pub const DELTA_RECORDS_MIN: u64 = 10_000;
/// A delta, with the memory that is needed to make it; otherwise the copy gets the records.
pub const DELTA_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A delta that a copy has received, with the records that arrive meanwhile; otherwise the copy gets the records.
pub const DELTA_STAGED_BYTES_MAX: usize = 2 * DELTA_BYTES_MAX;
/// Log read in one step for a delta.
pub const DELTA_READ_BYTES: usize = 256 * 1024;
/// Objects or dedup entries in one step or message of a delta.
pub const DELTA_ITEMS_PER_STEP: usize = 1_000;
/// Deltas that a node prepares at the same time, at least one for each data thread; other copies retry.
pub const DELTA_SCANS_MAX: usize = 16;

// ---- Connections

/// Connections to a public port; one more waits until another ends. Connections that answer no ping are closed. A server
/// raises the limit of open files (`ulimit -n`) as far as it may. If that is still too low, there are fewer connections, and
/// the log says so.
pub const PUBLIC_CONNECTIONS_MAX: usize = 16_384;
/// Connections to an internal port, with the same rules.
pub const INTERNAL_CONNECTIONS_MAX: usize = 1_024;
/// Connections to an admin port, with the same rules.
pub const ADMIN_CONNECTIONS_MAX: usize = 256;
/// Watches and followers of a client or node with a connection of their own; others share one to each server.
pub const LONG_STREAM_CONNECTIONS_MAX: usize = 128;
/// The time for the TLS handshake of a new connection, and then for its first 24 bytes.
pub const FIRST_WORDS_MS_MAX: u64 = 10_000;
/// The time in which the body of a request [over HTTP](http.md), or another 64 KiB of it, has to arrive, and an answer or event has to be read; the
/// connection ends.
pub const HTTP_WAIT_MS_MAX: u64 = 60_000;
/// Logins at [the page](operating.md#the-page-for-browsers) of a process; the oldest one ends.
pub const PAGE_LOGINS_MAX: usize = 256;
/// The life of a connection to the admin port.
pub const ADMIN_CONNECTION_MS_MAX: u64 = 10_000;

// ---- The start of a node

/// Records compared with the objects, 16 to 1,000 of each copy.
pub const START_CHECK_RECORDS_MAX: usize = 100_000;
/// Bytes of such records, 64 KiB to 8 MiB of each copy, and its newest record in any case.
pub const START_CHECK_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Nodes that a process remembers, to ask them for managers.
pub const KNOWN_NODES_MAX: usize = 16;
/// Damaged stores in a data directory; with one more the node does not start (status 3).
pub const DAMAGED_STORES_MAX: usize = 3;

/// The name of `DELTA_SCANS_MAX` in the first release.
#[doc(hidden)]
pub use self::DELTA_SCANS_MAX as DELTA_WALKS_MAX;

const _: () = assert!(
    REQUEST_BYTES_MAX < PUBLIC_MESSAGE_BYTES_MAX,
    "a full request fits a public message"
);
const _: () = assert!(
    RECORD_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX,
    "a full record fits an internal message"
);
const _: () = assert!(
    LOG_READ_BYTES_MAX + PUBLIC_MESSAGE_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX,
    "entries of the managers' log fit an internal message, also one that came before there was a limit for commands"
);
const _: () = assert!(
    KEY_BYTES_MAX + VALUE_BYTES_MAX < REQUEST_BYTES_MAX,
    "a full object fits a request"
);
const _: () = assert!(
    2 * COMPUTED_OBJECTS_MAX + OPS_PER_REQUEST_MAX <= RESOLUTION_OPS_MAX,
    "a resolution can repeat every operation of a request, with a condition for each object that the request wrote or tested"
);
const _: () = assert!(
    REQUEST_BYTES_MAX + 48 * RESOLUTION_OPS_MAX < PUBLIC_MESSAGE_BYTES_MAX,
    "a full resolution fits a public message, with the framing of its operations"
);
const _: () = assert!(
    2 * RECORD_BYTES_MAX <= RESOLUTION_READ_BYTES_MAX,
    "a resolution can read its conflict, and all objects that one record can change"
);
const _: () = assert!(
    3 * RECORD_BYTES_MAX + CONFLICT_VALUES_BYTES_MAX < REQUEST_LOG_RESPONSE_BYTES_MAX,
    "a conflict fits a response, although the response repeats its keys and new values"
);
const _: () = assert!(
    SCAN_PAGE_BYTES_MAX < REQUEST_BYTES_MAX,
    "one request can delete the keys of a page of a scan"
);
const _: () = assert!(
    COPY_CHUNK_BYTES_MAX + RECORD_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX
        && SUBMIT_BYTES_MAX + RECORD_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX
        && ORPHANS_PAGE_BYTES_MAX + RECORD_BYTES_MAX < INTERNAL_MESSAGE_BYTES_MAX,
    "a message that ends with the largest conflict or orphan can be received"
);
