//! Limits on sizes, counts and times. Sizes are in bytes, and times in milliseconds. If a setting can change a limit,
//! the constant is its default.
//!
//! The tables of `docs/reference/limits.md` are generated from this file. Each section except "Internal tuning" becomes a table,
//! and each constant a row. The comment of such a constant says what is limited, and then what happens "If exceeded:".

// ---- Keys, values, requests

/// Size of a key.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// Size of a value.
/// If exceeded: The request is refused with `TOO_LARGE`. An append that would exceed the limit has the outcome
/// `failed`.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Size of a component's name.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const COMPONENT_NAME_BYTES_MAX: usize = 256;
/// Components (named fields) of one object.
/// If exceeded: The write has the outcome `failed`, and changes nothing.
pub const COMPONENTS_PER_OBJECT_MAX: usize = 1_024;
/// Total size of the keys, component names and values in the operations of one write request.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Operations, and likewise conditions, in one write request.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const OPS_PER_REQUEST_MAX: usize = 1_000;
/// Keys in one read request.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const KEYS_PER_READ_MAX: usize = 1_000;
/// Log positions that one [session read](consistency.md#reads) passes as tokens for a shard.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const SESSION_TOKENS_MAX: usize = 65;
/// Size of the log record of one write. The old and new contents of the changed objects, plus the values read, may fill
/// half of it. The values read may fill at most a quarter.
/// If exceeded: The write has the outcome `failed`, and changes nothing.
pub const RECORD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Objects that one prefix deletion or etcd transaction reads or writes in a shard.
/// If exceeded: The request is refused with `TOO_LARGE`. Delete a larger prefix with `--in-batches`.
pub const COMPUTED_OBJECTS_MAX: usize = 10_000;
/// Total size of the objects that one prefix deletion or etcd transaction reads in a shard.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const COMPUTED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Total size of an etcd transaction's writes, plus the keys that it only reads.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const COMPUTED_CONTENT_BYTES_MAX: usize = 5 * 1024 * 1024;
/// Size of the response to an etcd request that writes, below feature level 15.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const COMPUTED_ANSWER_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Operations, and likewise conditions, in a request that resolves a [conflict](conflicts.md#resolving-a-conflict).
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const RESOLUTION_OPS_MAX: usize = 21_000;
/// Total size of a conflict and of the objects named by the request that resolves it.
/// If exceeded: The write has the outcome `failed`, and changes nothing.
pub const RESOLUTION_READ_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Size of the operations and conditions of a [transaction across shards](transactions.md), and likewise of the objects that it reads.
/// If exceeded: The request is refused with `TOO_LARGE`, or has the outcome `failed` if its results are too large.
pub const TRANSACTION_BYTES_MAX: usize = 4_000_000;
/// Shards in one transaction.
/// If exceeded: The request is refused with `TOO_LARGE`.
pub const TRANSACTION_SHARDS_MAX: usize = 1_000;

// ---- Pages and messages

/// Objects in one page of a scan.
/// If exceeded: A larger page size is reduced to the limit.
pub const SCAN_PAGE_OBJECTS_MAX: usize = 10_000;
/// Size of one page of a scan.
/// If exceeded: The scan continues on the next page. A larger object gets a page of its own.
pub const SCAN_PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Keys that one `Count` call counts in a shard.
/// If exceeded: The call returns a partial count, and a page token to continue with.
pub const COUNT_KEYS_MAX: u64 = 100_000;
/// Stored data that one `Count` call reads in a shard.
/// If exceeded: The call returns a partial count, and a page token to continue with.
pub const COUNT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Shards that one `Count` call reads.
/// If exceeded: The call returns a partial count, and a page token to continue with.
pub const COUNT_SHARDS_MAX: usize = 512;
/// Conflicts in one page of a list.
/// If exceeded: A larger page size is reduced to the limit.
pub const CONFLICTS_PAGE_MAX: usize = 1_000;
/// Total size of the current objects that are shown with a conflict.
/// If exceeded: The objects are shown without their components.
pub const CONFLICT_VALUES_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size of one page of orphaned writes.
/// If exceeded: The list continues on the next page. A larger orphan is still sent in full.
pub const ORPHANS_PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Size of one page of bindings (service names with their endpoints).
/// If exceeded: The list continues on the next page.
pub const BINDINGS_PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Size of a gRPC message from a client, or of one response in a stream of requests.
/// If exceeded: A larger message from a client gets the gRPC status `OUT_OF_RANGE`. If a response is too large, a read
/// of several keys gets `TOO_LARGE`. The response to a write, or to a read of one key, is always sent.
pub const PUBLIC_MESSAGE_BYTES_MAX: usize = 5 * 1024 * 1024;
/// Size of a gRPC message between servers, which also limits the objects returned by one read outside a stream.
/// If exceeded: The read is refused with `TOO_LARGE`.
pub const INTERNAL_MESSAGE_BYTES_MAX: usize = 20 * 1024 * 1024;
/// Size of a response of the `RequestLog` service, such as a conflict with its objects.
/// If exceeded: The call fails with the gRPC status `OUT_OF_RANGE`.
pub const REQUEST_LOG_RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Size of a list of shards, nodes or namespaces that the Rust client and the commands accept.
/// If exceeded: The call fails in the client.
pub const LIST_BYTES_MAX: usize = 64 * 1024 * 1024;

// ---- Times

/// Default deadline of a request.
/// If exceeded: The request ends with an error such as `DEADLINE_PASSED`. A write may still have run, so retry it under
/// the same id or idempotency key.
pub const DEADLINE_MS_DEFAULT: u64 = 10_000;
/// Longest deadline that a request can set.
/// If exceeded: The server shortens the deadline to the limit.
pub const DEADLINE_MS_MAX: u64 = 10 * 60 * 1_000;
/// Longest time to live of an object.
/// If exceeded: The request is refused with `FIELD_INVALID`.
pub const TTL_MS_MAX: u64 = 36_525 * 24 * 3_600 * 1_000;
/// Latest expiry time of an object.
/// If exceeded: The request is refused with `FIELD_INVALID`.
pub const EXPIRES_AT_MS_MAX: u64 = 253_402_300_799_999;
/// Time by which the timestamp in a client id (a UUIDv7) may be ahead of the cluster's clock.
/// If exceeded: The write is refused with `CLIENT_ID_REFUSED`.
pub const CLIENT_ID_FUTURE_MS: u64 = 60_000;
/// Time for which a client id stays valid without a write, counted from its creation or its last write.
/// If exceeded: The id expires. Writes under it get `CLIENT_ID_REFUSED` or `REQUEST_EXPIRED`.
pub const SESSION_HORIZON_MS: u64 = 24 * 3_600 * 1_000;

// ---- Outcomes and logs that are kept

/// Default time for which a retry is recognised as a duplicate (`--dedup-age-ms`).
/// If exceeded: A retry with an idempotency key **runs again**. A retry with a request id is refused with
/// `REQUEST_EXPIRED`.
pub const DEDUP_AGE_MS: u64 = 24 * 3_600 * 1_000;
/// Default number of outcomes that a shard keeps for each client id (`--dedup-entries`).
/// If exceeded: The shard forgets the outcomes with the lowest sequence numbers. Retries of those requests get
/// `REQUEST_EXPIRED`.
pub const DEDUP_ENTRIES_PER_CLIENT: usize = 10_000;
/// Size of an idempotency key.
/// If exceeded: The request is refused with `TOO_LARGE` over gRPC, and with `FIELD_INVALID` over HTTP.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// Smallest log size that a namespace can set for each shard (`--log-bytes`).
/// If exceeded: The setting is refused with `FIELD_INVALID`.
pub const LOG_BYTES_MIN: u64 = 256 * 1024;
/// Largest log size that a namespace can set for each shard (`--log-bytes`).
/// If exceeded: The setting is refused with `FIELD_INVALID`.
pub const LOG_BYTES_MAX: u64 = 1024 * 1024 * 1024 * 1024;
/// Shortest log retention time that a namespace can set (`--log-age-ms`).
/// If exceeded: The setting is refused with `FIELD_INVALID`.
pub const LOG_AGE_MS_MIN: u64 = 1_000;
/// Longest log retention time that a namespace can set (`--log-age-ms`).
/// If exceeded: The setting is refused with `FIELD_INVALID`.
pub const LOG_AGE_MS_MAX: u64 = 10 * 365 * 24 * 3_600 * 1_000;

// ---- The cluster

/// Size of the name of a namespace, site, node or binding. Names are UTF-8 without control characters.
/// If exceeded: The request is refused with `FIELD_INVALID`.
pub const NAME_BYTES_MAX: usize = 255;
/// Namespaces in a cluster.
/// If exceeded: A new namespace is refused with `TOO_LARGE`.
pub const NAMESPACES_MAX: usize = 10_000;
/// Default number of shards of a new namespace.
/// If exceeded: Pass `--shards` to create a namespace with more shards.
pub const SHARDS_PER_NAMESPACE_DEFAULT: u32 = 16;
/// Shards of one namespace.
/// If exceeded: The namespace is refused with `FIELD_INVALID`.
pub const SHARDS_PER_NAMESPACE_MAX: u32 = 4_096;
/// Shards of all namespaces together.
/// If exceeded: A new namespace is refused with `TOO_LARGE`.
pub const SHARDS_MAX: usize = 1_000_000;
/// Replicas of a shard, including the primary.
/// If exceeded: The setting is refused with `FIELD_INVALID`.
pub const COPIES_MAX: u32 = 7;
/// Nodes in a cluster, including removed ones.
/// If exceeded: The managers forget the oldest removed node. If no node was removed, they refuse the new node with
/// `TOO_LARGE`.
pub const NODES_MAX: usize = 10_000;
/// Managers that a cluster can reach by [automatic joining](../internals/manager.md#managers-without-a-configured-id).
/// If exceeded: A further manager waits until you remove one.
pub const JOINED_MANAGERS_MAX: usize = 7;
/// Registered client ids, which are about those that wrote within the last day.
/// If exceeded: The managers refuse to register a new client id, with `TOO_LARGE`.
pub const SESSIONS_MAX: usize = 10_000_000;
/// Bindings (service names with their endpoints) in a cluster.
/// If exceeded: A new binding is refused with `TOO_LARGE`.
pub const BINDINGS_MAX: usize = 100_000;
/// Total size of the names and endpoints of all bindings.
/// If exceeded: A new or larger binding is refused with `TOO_LARGE`.
pub const BINDINGS_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Endpoints of one binding.
/// If exceeded: The request is refused with `FIELD_INVALID`.
pub const ENDPOINTS_PER_BINDING_MAX: usize = 64;
/// [Grants](../operate/security.md#who-may-do-what) (permissions) in a cluster.
/// If exceeded: A new grant is refused with `TOO_LARGE`.
pub const GRANTS_MAX: usize = 10_000;
/// Valid [access tokens](../operate/security.md#tokens) in a cluster.
/// If exceeded: A new token is refused with `TOO_LARGE`.
pub const TOKENS_MAX: usize = 10_000;
/// Disks that are currently [declared lost](../operate/repair/disks.md#a-lost-disk).
/// If exceeded: A further declaration is refused with `TOO_LARGE`.
pub const LOST_STORES_MAX: usize = 10_000;
/// Recent metadata changes that a manager keeps for watchers.
/// If exceeded: A watcher that needs older changes gets `COMPACTED`.
pub const TABLE_CHANGES_MAX: usize = 16_384;
/// Total size of the metadata changes that a manager keeps for watchers.
/// If exceeded: A watcher that needs older changes gets `COMPACTED`.
pub const TABLE_CHANGES_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Size of one metadata change.
/// If exceeded: The change is refused with `TOO_LARGE`.
pub const COMMAND_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Sites whose writes are counted separately to place a [primary near its writers](../internals/manager.md#near-its-writers).
/// If exceeded: Writes from further sites count only towards the total.
pub const WRITER_SITES_MAX: usize = 16;

// ---- Backups

/// Backups in a chain of [incremental backups](../operate/backup.md#incremental-backups), including the full backup.
/// If exceeded: The command refuses to extend the chain. Make a new full backup.
pub const BACKUP_CHAIN_MAX: usize = 20_000;
/// Backups in a chain times the shards of its newest backup. A chain can always have 100 backups.
/// If exceeded: The command refuses to extend the chain. Make a new full backup.
pub const BACKUP_CHAIN_SHARDS_MAX: usize = 10_000_000;
/// Size of the metadata that one call restores. `restore` sends client ids in several calls, so they do not count.
/// If exceeded: The call is refused with `TOO_LARGE`.
pub const RESTORED_TABLES_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// [Holds](../operate/backup.md#holding-the-logs) on the logs of a cluster. A running backup takes up to two.
/// If exceeded: A further hold is refused with `TOO_LARGE`.
pub const LOG_HOLDS_MAX: usize = 64;
/// Time limit of a hold on the logs (`--hold-ms`).
/// If exceeded: The hold is refused with `FIELD_INVALID`.
pub const LOG_HOLD_MS_MAX: u64 = 31 * 24 * 3_600 * 1_000;
/// Shards that backups read from one node at the same time.
/// If exceeded: The node refuses further backup reads with `OVERLOADED`.
pub const BACKUP_STREAMS_MAX: usize = 8;
/// Unfinished [restores of single namespaces](../operate/restore.md#restoring-one-namespace) in a cluster.
/// If exceeded: A further restore is refused with `TOO_LARGE`.
pub const RESTORES_MAX: usize = 16;
/// Factor by which one growth or restore can [multiply the number of shards](../operate/scale.md#more-shards).
/// If exceeded: The command is refused.
pub const RESTORE_SPLIT_MAX: u32 = 64;

// ---- Distributions

/// Size of a [published file](distribution.md#large-files).
/// If exceeded: `publish` exits with status 2, and publishes nothing.
pub const LARGE_FILE_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// Large files that a node or relay sends to subscribers at the same time.
/// If exceeded: Further downloads wait.
pub const LARGE_FILES_SENT_MAX: usize = 32;
/// Size of a value that a Rust subscriber's `get` returns.
/// If exceeded: `get` returns an error. Read the value with `open`.
pub const VALUE_IN_MEMORY_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Key prefixes that one subscriber follows.
/// If exceeded: The subscription is refused with `FIELD_INVALID`.
pub const SCOPE_PREFIXES_MAX: usize = 64;
/// Subscribers of a namespace at one node. The same limit applies across all nodes to the subscribers whose consent is
/// needed.
/// If exceeded: Further subscribers get `OVERLOADED`. While too many subscribers want to give consent, updates that
/// need it get `NOT_ALLOWED`.
pub const SUBSCRIBERS_MAX: usize = 20_000;
/// Subscribers that a node or relay brings up to date at the same time.
/// If exceeded: Further subscribers wait.
pub const SUBSCRIBERS_CATCHING_UP_MAX: usize = 32;
/// Log records that a subscriber can miss and still receive only the changes.
/// If exceeded: The subscriber also receives the list of all keys under its prefixes.
pub const SUBSCRIBER_RECORDS_MAX: u64 = 10_000;
/// [Relays](distribution.md#relays) in a chain between a node and a subscriber.
/// If exceeded: A further relay reports an error. Point it at a node or an earlier relay.
pub const RELAYS_MAX: usize = 8;
/// Longest time that an update can wait for consent.
/// If exceeded: The request is refused with `FIELD_INVALID`.
pub const CONSENT_MS_MAX: u64 = 3_600 * 1_000;
/// Total size of the key prefixes of a subscriber whose consent is needed.
/// If exceeded: The subscription is refused with `TOO_LARGE`.
pub const CONSENT_SCOPE_BYTES_MAX: usize = 8 * 1024;
/// Updates of one namespace that wait for consent.
/// If exceeded: Further updates that need consent get `OVERLOADED`.
pub const OPEN_UPDATES_MAX: usize = 64;
/// Size of a subscriber's reason for declining an update.
/// If exceeded: The reason is truncated.
pub const REFUSAL_BYTES_MAX: usize = 1_024;
/// Subscribers that are listed in the result of a declined update.
/// If exceeded: Further subscribers are only counted.
pub const REFUSALS_TOLD_MAX: usize = 100;

// ---- Queues and streams

/// Requests without a response in one gRPC stream.
/// If exceeded: The node stops reading from the stream until it has sent responses.
pub const STREAM_IN_FLIGHT_MAX: usize = 4_096;
/// Requests in one message of a gRPC stream.
/// If exceeded: The requests of that message are refused with `TOO_LARGE`.
pub const STREAM_BATCH_MAX: usize = 1_024;
/// Reads and writes that are queued for one shard.
/// If exceeded: Further requests get `OVERLOADED`.
pub const SHARD_MAILBOX_MAX: usize = 65_536;
/// Writes of one shard that wait for the disk or for replication.
/// If exceeded: Further writes get `OVERLOADED`.
pub const PENDING_RECORDS_MAX: usize = 16_384;
/// Memory of one data thread's writes that wait for other replicas or a hand-over, with their objects and outcomes. Small
/// writes, and those of clients that hold little memory, may use twice as much. One shard gets at most half.
/// If exceeded: Further writes get `OVERLOADED`.
pub const PENDING_WRITES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Total size of the writes queued for a node's disk. The limit is lower while RocksDB's compactions lag.
/// If exceeded: The node's shards pause until the queue shrinks.
pub const WRITER_QUEUE_BYTES_MAX: usize = 2 * COMMIT_ROUND_BYTES_MAX;
/// Requests that hold or wait for locks at one primary, and separately the transactions that it coordinates.
/// If exceeded: Further requests that need a lock get `OVERLOADED`, and those for a contended key already at three quarters.
pub const LOCK_REQUESTS_MAX: usize = 4_096;
/// Reads that wait for one replica of a shard to catch up.
/// If exceeded: Further reads that would have to wait get `OVERLOADED`.
pub const READS_WAITING_MAX: usize = 4_096;
/// Total size of the keys in reads that wait for one replica to catch up.
/// If exceeded: Further reads that would have to wait get `OVERLOADED`.
pub const READS_WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;
/// New client ids that a node is registering with the managers at the same time.
/// If exceeded: The first write of a further client gets `OVERLOADED`.
pub const REGISTRATIONS_MAX: usize = 1_024;
/// Log data that a primary has sent to one secondary without an acknowledgement.
/// If exceeded: Replication to that secondary waits for acknowledgements.
pub const STREAM_CREDIT_BYTES: u64 = 8 * 1024 * 1024;
/// Total size of the messages queued from one node to another.
/// If exceeded: Messages are dropped. Replication messages are dropped first, at three quarters of the limit, and are
/// sent again later.
pub const PEER_QUEUE_BYTES_MAX: usize = 96 * 1024 * 1024;
/// Comparisons of one shard's replicas, such as `cluster verify`, that run at the same time.
/// If exceeded: Further comparisons get `OVERLOADED`.
pub const SCRUB_PAGES_MAX: usize = 4;

// ---- Connections

/// Connections to a server's public port.
/// If exceeded: A new connection waits until another one closes.
pub const PUBLIC_CONNECTIONS_MAX: usize = 16_384;
/// New connections that wait at a port until the server accepts them. The kernel's `net.core.somaxconn` may lower this.
/// If exceeded: The client's kernel repeats its attempt after a second.
pub const LISTEN_QUEUE_MAX: usize = 4_096;
/// Connections to a server's internal port.
/// If exceeded: A new connection waits until another one closes.
pub const INTERNAL_CONNECTIONS_MAX: usize = 1_024;
/// Connections to a server's admin port.
/// If exceeded: A new connection waits until another one closes.
pub const ADMIN_CONNECTIONS_MAX: usize = 256;
/// Watches and log streams to which a Rust client or a node gives a dedicated connection.
/// If exceeded: Further streams share one connection to each server.
pub const LONG_STREAM_CONNECTIONS_MAX: usize = 128;
/// Time for a new connection to complete its TLS handshake, and again to send its first 24 bytes.
/// If exceeded: The server closes the connection.
pub const FIRST_WORDS_MS_MAX: u64 = 10_000;
/// Time for an [HTTP](clients/http.md) client to send the next 64 KiB of a request body, or to read a pending response or
/// event.
/// If exceeded: The server closes the connection. A slow request body first gets status 408.
pub const HTTP_WAIT_MS_MAX: u64 = 60_000;
/// Time for which an HTTP/1 connection may be idle, until the headers of its next request are complete.
/// If exceeded: The server closes the connection. Give a proxy a shorter idle timeout for its connections to the nodes.
pub const HTTP_IDLE_MS_MAX: u64 = 120_000;
/// Part of an HTTP request's body that the server reads and discards after it has responded, so that the response reaches
/// a client that is still sending.
/// If exceeded: The server closes the connection, or resets the HTTP/2 stream. So it does after 5 s without data, or after a minute.
pub const HTTP_DISCARDED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Lifetime of a connection to the admin port.
/// If exceeded: The server closes the connection.
pub const ADMIN_CONNECTION_MS_MAX: u64 = 10_000;
/// Active logins to one server's [admin web page](../operate/monitoring.md#the-status-page).
/// If exceeded: The oldest login ends.
pub const PAGE_LOGINS_MAX: usize = 256;

// ---- Monitoring

/// Namespaces with their own request metrics on one node.
/// If exceeded: Further namespaces are counted together, with an empty `namespace` label.
pub const METRIC_NAMESPACES_MAX: usize = 200;
/// [Trace](../operate/monitoring.md#traces) spans that wait to be exported.
/// If exceeded: Further spans are dropped, and a metric counts them.
pub const SPANS_WAITING_MAX: usize = 8_192;
/// Past changes of primary that `cluster failovers` can list.
/// If exceeded: The managers forget the oldest entries.
pub const FAILOVERS_KEPT: usize = 1_000;
/// Differing keys that `cluster verify` lists for each replica.
/// If exceeded: Further differing keys are only counted.
pub const SCRUB_KEYS_TOLD_MAX: usize = 10;
/// Other nodes to which a node measures the round-trip time for [`advise`](../operate/forecast.md#advice).
/// If exceeded: Further nodes are not measured.
pub const ROUND_TRIP_NODES_MAX: usize = 32;

// ---- The start of a node

/// Log records that a starting node checks, divided among its replicas. Each replica's share is at least 16 and at most
/// 1,000 records.
/// If exceeded: Older records are not checked.
pub const START_CHECK_RECORDS_MAX: usize = 100_000;
/// Total size of the log records that a starting node checks. Each replica's share is at least 64 KiB and at most 8 MiB.
/// If exceeded: Older records are not checked. The newest record of each replica is always checked.
pub const START_CHECK_BYTES_MAX: usize = 256 * 1024 * 1024;
/// [Damaged stores](../operate/repair/disks.md#a-damaged-store) (databases) that a node keeps aside in its data directory.
/// If exceeded: A node that finds another damaged store at its start exits with status 3.
pub const DAMAGED_STORES_MAX: usize = 3;

// ---- Internal tuning

/// Idempotency keys that one shard of an earlier release remembers. This version has no such limit.
pub const IDEMPOTENCY_KEYS_PER_SHARD_MAX: usize = 50_000_000;
/// Size of the managers' log entries in one message. A larger entry is sent alone.
pub const LOG_READ_BYTES_MAX: usize = 1024 * 1024;
/// A manager makes a new snapshot when its log has grown by this much, or by the snapshot's size if that is larger.
pub const MANAGER_LOG_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Size of the log that a manager keeps from before its snapshot.
pub const MANAGER_LOG_KEPT_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Nodes that a process remembers, to ask them for the managers' addresses.
pub const KNOWN_NODES_MAX: usize = 16;
/// Size of the orphans in one message or step. A larger orphan is sent alone.
pub const SUBMIT_BYTES_MAX: usize = 256 * 1024;
/// Size of the reconciled orphans whose outcomes are not durable yet, with the objects that they write. Further orphans wait.
pub const GIVEN_BACK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Reconciled orphans that are still in a replica's orphan log. Further orphans wait.
pub const ORPHANS_JUDGED_MAX: usize = 100_000;
/// Nodes that are queried at the same time for the outcome of a request.
pub const OUTCOME_NODES_MAX: usize = 32;
/// Shards in which a node looks for a request at the same time.
pub const OUTCOME_SHARDS_MAX: usize = 256;
/// Time that one sample of a node's load history covers.
pub const LOAD_SAMPLE_MS: u64 = 5_000;
/// Load samples that a node keeps for the charts of the admin page.
pub const LOAD_SAMPLES_KEPT: usize = 180;
/// Not enforced, and kept only because it is public. `WRITER_QUEUE_BYTES_MAX` bounds the writes that wait for the disk.
pub const PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Size of one synced write. The writer uses less on a slow disk.
pub const COMMIT_ROUND_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Records in one replication message.
pub const RECORDS_MESSAGE_MAX: usize = 4_096;
/// Size of one replication message. A larger record is sent alone.
pub const RECORDS_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// Size of the unacknowledged records that were read from the store for replicas that catch up. The streams of a data
/// thread to one node share this limit.
pub const CATCH_UP_BYTES: u64 = 8 * 1024 * 1024;
/// The smallest share of a stream in `CATCH_UP_BYTES`, and about what a replica gets before its first acknowledgement.
pub const CATCH_UP_STEP_BYTES: usize = 64 * 1024;
/// Size of the objects that a scrub compares in one page.
pub const SCRUB_PAGE_BYTES: usize = 64 * 1024;
/// Size of the objects in one message of a snapshot.
pub const COPY_CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Size of an update that a node reads once for all subscribers. A larger update is read for each of them.
pub const SHARED_UPDATE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size of one part of a large published file.
pub const LARGE_FILE_PART_BYTES: usize = 1024 * 1024;
/// Subscribers' messages that a node forwards in one call of `Distribution.Tell`. More are refused with `TOO_LARGE`.
pub const WORDS_PER_CALL_MAX: usize = 1_000;
/// Records that a replica has to be behind to get a delta.
pub const DELTA_RECORDS_MIN: u64 = 10_000;
/// Size of a delta, and of the memory needed to make it. Beyond that, the replica gets the records instead.
pub const DELTA_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Size of a received delta, plus the records that arrive meanwhile. Beyond that, the replica gets the records instead.
pub const DELTA_STAGED_BYTES_MAX: usize = 2 * DELTA_BYTES_MAX;
/// Size of the log that is read in one step for a delta.
pub const DELTA_READ_BYTES: usize = 256 * 1024;
/// Objects or dedup entries in one step or message of a delta.
pub const DELTA_ITEMS_PER_STEP: usize = 1_000;
/// Deltas that a node prepares at the same time, but at least one for each data thread. Other replicas retry.
pub const DELTA_SCANS_MAX: usize = 16;

/// The name of `DELTA_SCANS_MAX` in release 558b942.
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
