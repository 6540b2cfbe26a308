//! Failures that a caller can act on. Each has a stable reason, says whether the request was applied, and advises the
//! client what to do next.
//!
//! Callers must be able to distinguish three cases: the request did not run, it may have run, or another server may be
//! able to run it. An *unknown* outcome is never reported as failed. The entries of `docs/reference/errors.md` are generated from
//! the comments of the reasons.

use std::collections::BTreeMap;
use std::fmt;

/// The `domain` of every `google.rpc.ErrorInfo` that Understudy sends.
pub const ERROR_DOMAIN: &str = "understudy";

/// Whether a failed request was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
pub enum Applied {
    /// The request was not applied and will not be. From a server, this describes only one attempt, unless
    /// [`Failure::covers_all_attempts`].
    No,
    /// The request may have been applied, or may be applied later. Retry with the same request id.
    Unknown,
}

impl Applied {
    pub fn as_str(self) -> &'static str {
        match self {
            Applied::No => "no",
            Applied::Unknown => "unknown",
        }
    }
}

/// The gRPC status code of a reason, numbered as in the gRPC specification so that this crate does not need tonic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(i32)]
pub enum Code {
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

/// The recommended reaction of a client to a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Advice {
    /// Report the failure to the caller. A retry cannot help.
    Stop,
    /// Retry with the same id at the server that the response names.
    Follow,
    /// Retry with the same id at another server, or at this one after a pause.
    TryElsewhere,
    /// Report to the caller that the outcome can no longer be determined.
    TellUnknown,
    /// Make a new client id from the time in the metadata, if nothing else was sent under the old one.
    NewClientId,
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $code:ident, $advice:ident;)*) => {
        /// The reason why a request failed. Its text is stable, because programs compare it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, PartialOrd, Ord)]
        pub enum Reason { $($(#[$doc])* $name,)* }

        impl Reason {
            pub const ALL: &'static [Reason] = &[$(Reason::$name,)*];

            pub fn as_str(self) -> &'static str {
                match self { $(Reason::$name => $text,)* }
            }

            pub fn parse(text: &str) -> Option<Reason> {
                match text { $($text => Some(Reason::$name),)* _ => None }
            }

            pub fn code(self) -> Code {
                match self { $(Reason::$name => Code::$code,)* }
            }

            pub fn advice(self) -> Advice {
                match self { $(Reason::$name => Advice::$advice,)* }
            }
        }
    };
}

reasons! {
    /// A field of the request is missing, malformed or out of range, or contradicts another field.
    ///
    /// - Applied: no
    /// - Metadata: `field` is the name of the field, as in the `.proto` file or the HTTP request.
    /// - What to do: Correct the field. If a client library set it, check that the library's version matches the
    ///   server's.
    FieldInvalid = "FIELD_INVALID", InvalidArgument, Stop;
    /// A size or a count exceeds its [limit](limits.md).
    ///
    /// - Applied: no
    /// - Metadata: `limit` is the maximum. `field`, if present, names the part of the request that exceeds it.
    /// - What to do: Split the request or the value. If the limit counts things in the cluster, such as namespaces,
    ///   remove unused ones.
    TooLarge = "TOO_LARGE", InvalidArgument, Stop;
    /// The keys of an atomic request are in more than one shard, and the namespace does not allow [transactions across
    /// shards](transactions.md). The resolution of a conflict always has to stay in one shard.
    ///
    /// - Applied: no, or unknown in a restored or grown namespace, whose keys may once have shared a shard
    /// - What to do: Give keys that belong together the same [tag in braces](../guide/data-model.md#tags), or run `understudy
    ///   namespace alter NAME --transactions`.
    CrossShard = "CROSS_SHARD", InvalidArgument, Stop;
    /// The request id or idempotency key was already used for a request with other content. The error also occurs if
    /// the id was *fenced*: an [outcome lookup](cli/request.md) found no such request, and blocked the id so that the
    /// request can never run. The message says which case applies.
    ///
    /// - Applied: no
    /// - Metadata: `first_applied` says whether the first request took effect: `yes`, `no` or `unknown`. Servers of version 0.3
    ///   omit it. `first_pair`, if present, is the log position at which the id was first used.
    /// - What to do: If this request retries an action, use a new idempotency key only if `first_applied` is `no`. Otherwise the
    ///   action may run twice. For another action, use a new key or sequence number. Two processes must not use the same client id.
    RequestIdReused = "REQUEST_ID_REUSED", InvalidArgument, Stop;
    /// The namespace does not exist. A node first checks with the managers for up to 500 ms, in case the namespace is
    /// new. The Rust client returns this error only after a manager has confirmed it.
    ///
    /// - Applied: no
    /// - Metadata: `namespace` is the requested name. Only managers set it.
    /// - What to do: Check the name with `understudy namespace list`.
    NamespaceUnknown = "NAMESPACE_UNKNOWN", NotFound, Stop;
    /// The request names something that does not exist, such as a node, manager, shard or service name. Reading an
    /// absent key does not cause this error. If a shard is deleted while a command moves or promotes its primary, the
    /// command gets this error with `applied` = `unknown`.
    ///
    /// - Applied: no
    /// - What to do: Check the name or id.
    NotFound = "NOT_FOUND", NotFound, Stop;
    /// The name or id is already in use, for example by another namespace, node or manager.
    ///
    /// - Applied: no
    /// - What to do: Choose another name, or change the existing resource instead of creating it.
    AlreadyExists = "ALREADY_EXISTS", AlreadyExists, Stop;
    /// The caller presented neither a certificate nor a valid token. A token is not valid if it has expired, was
    /// revoked, or belongs to another cluster.
    ///
    /// - Applied: no
    /// - What to do: Give the client a [certificate or a token](../operate/security.md).
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, Stop;
    /// The caller has no [grant](../operate/security.md#who-may-do-what) (permission) for this call, or its certificate lacks the
    /// role that the call needs. The error also occurs if the client id belongs to another caller.
    ///
    /// - Applied: no
    /// - Metadata: `grant` is the command with which an admin can add the missing permission. An error of
    ///   `ListSessions` also has `table_time_ms`, the cluster's current time.
    /// - What to do: Ask an admin for the grant or certificate that the message names.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied, Stop;
    /// The cluster's current state does not allow the request, for example because a feature needs an upgrade that is
    /// not finished.
    ///
    /// - Applied: no
    /// - Metadata: `revision` is the current revision, if a conditional change of the cluster's metadata expected
    ///   another one.
    /// - What to do: Remove the cause that the message names. If the response was too large, read the objects instead
    ///   of writing again.
    NotAllowed = "NOT_ALLOWED", FailedPrecondition, Stop;
    /// This node is not the shard's primary, and the client has asked it not to forward the request. A scan or backup
    /// of one chosen replica also gets this error.
    ///
    /// - Applied: no
    /// - Metadata: `shard` and its `epoch` (the primary's term). If the node knows the primary, `primary` is its node
    ///   id and `address` its address.
    /// - What to do: Send the request to the primary, or allow forwarding.
    NotPrimary = "NOT_PRIMARY", FailedPrecondition, Follow;
    /// This reason is reserved, and no server sends it. A client with outdated routing gets `NOT_PRIMARY`.
    ///
    /// - Applied: no
    /// - What to do: Handle this error like `NOT_PRIMARY`.
    StaleEpoch = "STALE_EPOCH", FailedPrecondition, Follow;
    /// This manager is not the Raft leader of the managers.
    ///
    /// - Applied: no or unknown
    /// - What to do: Retry the request at another manager.
    NotLeader = "NOT_LEADER", FailedPrecondition, Follow;
    /// The request's read token or log cursor names a record that is no longer in the log, because a failover [cut it
    /// off](conflicts.md#when-an-orphan-returns).
    ///
    /// - Applied: no
    /// - Metadata: `cut` is a log position. The records that the caller saw after it are invalid, and earlier ones may
    ///   be too. For a read, `token` is the refused token, and `position` is the newest log position that the replica can
    ///   serve.
    /// - What to do: [Read](consistency.md#reads) without the token, or [follow the log](request-log.md#missing-nothing) from an
    ///   earlier record.
    Forked = "FORKED", Aborted, Stop;
    /// The caller wants to resume from a log position or a metadata revision that the server no longer keeps.
    ///
    /// - Applied: no
    /// - Metadata: `first` is the oldest log version or revision that is still available. If the namespace has
    ///   [grown](../operate/scale.md#more-shards) since the position, there is only `shards`, the new number of shards.
    /// - What to do: Read the current state in full, and [resume from the position of that
    ///   read](request-log.md#missing-nothing). If this happens often, [keep more
    ///   log](../internals/replication.md#how-long-a-log-is-kept).
    Compacted = "COMPACTED", OutOfRange, Stop;
    /// The primary could not renew its [lease](../internals/protocol.md#leases), the time-limited right to serve the shard. It
    /// reaches neither the managers nor the secondaries that can extend the lease. The error also occurs if the primary
    /// was replaced before it could respond.
    ///
    /// - Applied: no or unknown
    /// - What to do: If the error persists, check the network and `understudy cluster status`.
    NoLease = "NO_LEASE", Unavailable, TryElsewhere;
    /// The server, or its replica of the shard, is still starting.
    ///
    /// - Applied: no
    /// - What to do: If the error persists, check the server's log, which says what the server is waiting for.
    Starting = "STARTING", Unavailable, TryElsewhere;
    /// The server is shutting down. Other servers take over its work.
    ///
    /// - Applied: no or unknown
    /// - What to do: Retry the request at another server.
    Stopping = "STOPPING", Unavailable, TryElsewhere;
    /// Either the server or its disk is too slow to keep up with its queued requests, or some [capacity
    /// limit](limits.md#all-limits) is reached. If the error has the metadata `bound`, only this client is refused,
    /// because it has reached a [per-client limit](limits.md#what-one-client-may-take).
    ///
    /// - Applied: no, or unknown if the error ends a whole stream
    /// - Metadata: `bound` names the per-client limit (`connections`, `requests` or `bytes`), and `limit` is its value. A
    ///   node that is [short of memory](../operate/sizing.md#memory) lowers the limit `bytes` to what the client holds.
    /// - What to do: Reduce the load, spread the keys over more shards, or add nodes. At a per-client limit, share
    ///   connections or raise the limit. The Rust client waits, and retries at the same node.
    Overloaded = "OVERLOADED", Unavailable, TryElsewhere;
    /// The shard has fewer up-to-date replicas than the namespace's `min_in_sync` setting requires, so it refuses writes.
    /// If this happens after a failover, the new primary also refuses reads.
    ///
    /// - Applied: no or unknown
    /// - What to do: Start the missing nodes, or lower `min_in_sync`. `understudy cluster status` lists the missing
    ///   nodes, and prints the command that lowers the setting.
    InSyncTooFew = "IN_SYNC_TOO_FEW", Unavailable, TryElsewhere;
    /// The managers have no leader, or the node cannot reach them. Only the managers can register a new client id, so a
    /// node refuses a new client's first write with this error, and that write has not run.
    ///
    /// - Applied: no or unknown
    /// - Metadata: `lasting` is `true` if there has been no leader for longer than an election takes. The Rust client
    ///   then returns the error without retrying.
    /// - What to do: Start managers until a majority runs. Until then `understudy cluster status --stale` shows what one manager
    ///   knows.
    NoManager = "NO_MANAGER", Unavailable, TryElsewhere;
    /// The shard has no primary at the moment, usually because a failover is in progress. The error also occurs if
    /// the primary changes during a call, or if the node has forwarded the request to a former primary.
    ///
    /// - Applied: no or unknown
    /// - What to do: If the error persists, no running replica is eligible to become primary. See [a shard without a
    ///   primary](../operate/repair/shards.md#a-shard-without-a-primary).
    NoPrimary = "NO_PRIMARY", Unavailable, TryElsewhere;
    /// The server had to forward the request, but could not reach the other server, or lost the connection before the
    /// response arrived. The error also occurs if the request reached the wrong server: the cluster id or member id in
    /// the request is not the server's own.
    ///
    /// - Applied: no or unknown
    /// - What to do: Check the network between the servers. If the message says `cluster id mismatch` or `member id mismatch`,
    ///   check [the addresses and any pinned cluster id](../operate/deploy.md#when-addresses-change).
    PeerUnreachable = "PEER_UNREACHABLE", Unavailable, TryElsewhere;
    /// The node's disk is nearly full. The node still serves reads, and accepts deletes [while they
    /// fit](limits.md#free-space).
    ///
    /// - Applied: no or unknown
    /// - What to do: [Free disk space](../operate/repair/disks.md#a-full-disk).
    StorageFull = "STORAGE_FULL", ResourceExhausted, TryElsewhere;
    /// The node's disk has failed.
    ///
    /// - Applied: no or unknown
    /// - What to do: Replace the disk, and start the node with an empty data directory. The node then fetches its data
    ///   from the other nodes.
    StorageFailed = "STORAGE_FAILED", Internal, TryElsewhere;
    /// The data on the node's disk is damaged.
    ///
    /// - Applied: no or unknown
    /// - What to do: Check the disk and the kernel log. If the shard has a healthy replica, the damaged one is [rebuilt
    ///   automatically](../operate/repair/disks.md#a-damaged-store).
    StorageCorrupt = "STORAGE_CORRUPT", Internal, TryElsewhere;
    /// The shard no longer keeps the outcome of this request, or the client id has expired. In rare cases, a failover
    /// orphaned the write and [its fate is unknown](conflicts.md#what-a-retry-reports), a [damaged
    /// replica](../operate/repair/disks.md#when-the-only-replica-is-damaged) may have lost the outcome, or an [outcome lookup](cli/request.md)
    /// blocked the request id before the write returned from a failed primary as a [conflict](cli/conflicts.md).
    ///
    /// - Applied: unknown
    /// - Metadata: `floor`, if present, is the highest sequence number of this client whose outcome the shard has
    ///   [forgotten](clients/rust.md#sessions-and-request-ids).
    /// - What to do: Read your data to see whether the request ran. To avoid the error, retry sooner, or [keep outcomes
    ///   longer](limits.md#outcomes-and-logs-that-are-kept). If the Rust client chose the id and knows that the request
    ///   never ran, it sends the request again under a new client id.
    RequestExpired = "REQUEST_EXPIRED", FailedPrecondition, TellUnknown;
    /// The client id is not a UUIDv7, its timestamp is [too old or in the future](limits.md#times), or its session was
    /// closed.
    ///
    /// - Applied: no if the id is not a UUIDv7 or its timestamp is in the future, otherwise unknown
    /// - Metadata: `table_time_ms` is the cluster's current time, in milliseconds since 1970.
    /// - What to do: Correct the client's clock. If the cluster's clock was once set far ahead, even ids with the
    ///   correct time are too old. In that case use `understudy session new` or `Client::new_session_dated`, which take
    ///   the timestamp from the cluster. The Rust client replaces an id only if it chose the id itself and knows that
    ///   the request never ran.
    ClientIdRefused = "CLIENT_ID_REFUSED", FailedPrecondition, NewClientId;
    /// The request did not finish before its deadline. The deadline is the request's `deadline_ms`, or the timeout of
    /// the gRPC call if that is shorter. With `applied` = `no`, this attempt will not run later.
    ///
    /// - Applied: no or unknown
    /// - Metadata: `blocking_shard`, if present, is the index of the shard for which a [transaction across
    ///   shards](transactions.md) was waiting.
    /// - What to do: Retry with the same id, and consider a longer deadline. If a stream that sends timestamps
    ///   (`sent_us`) gets this error immediately, open a new stream. The client's clock was paused, for example while a
    ///   laptop slept.
    DeadlinePassed = "DEADLINE_PASSED", DeadlineExceeded, TryElsewhere;
    /// The server's version does not support this call, or the call was sent to the wrong port.
    ///
    /// - Applied: no
    /// - What to do: Use the port that the message names, or upgrade the server.
    Unimplemented = "UNIMPLEMENTED", Unimplemented, Stop;
    /// The server hit an unexpected error, which is probably a bug.
    ///
    /// - Applied: no or unknown
    /// - What to do: Report the error, and include the server's log.
    Internal = "INTERNAL", Internal, TryElsewhere;
    /// The replica that received the read did not catch up to the requested token or staleness limit before the deadline.
    ///
    /// - Applied: no
    /// - Metadata: `position` is the newest log position that the replica can serve. `token` is the position that the read
    ///   needs. `age_ms` is the replica's staleness, if known.
    /// - What to do: If the error persists, check the node's disk and network.
    CopyBehind = "COPY_BEHIND", Unavailable, TryElsewhere;
    /// An earlier update to the same objects or subscribers is still waiting for the subscribers'
    /// [consent](distribution.md#publish-with-consent). `understudy request CLIENT:SEQ`, with that update's request id,
    /// lists the subscribers that have not responded.
    ///
    /// - Applied: no
    /// - Metadata: `update` is the request id of the earlier update.
    /// - What to do: Use a deadline that outlasts the earlier update's consent timeout, or cancel that update with
    ///   `understudy request CLIENT:SEQ --cancel`.
    AwaitsConsent = "AWAITS_CONSENT", Unavailable, TryElsewhere;
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A failed request: the reason, whether it was applied, a readable message, and metadata for programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub reason: Reason,
    pub applied: Applied,
    /// One line that says what failed, why, and what to do.
    pub message: String,
    /// Details, with the keys that each reason documents. Never contains `applied`, which is a field of its own.
    pub metadata: BTreeMap<String, String>,
}

impl Failure {
    pub fn new(reason: Reason, applied: Applied, message: impl Into<String>) -> Failure {
        Failure {
            reason,
            applied,
            message: message.into(),
            metadata: BTreeMap::new(),
        }
    }

    /// A failure that certainly changed nothing.
    pub fn no(reason: Reason, message: impl Into<String>) -> Failure {
        Failure::new(reason, Applied::No, message)
    }

    /// A failure after which the request may or may not have been applied.
    pub fn unknown(reason: Reason, message: impl Into<String>) -> Failure {
        Failure::new(reason, Applied::Unknown, message)
    }

    /// Builds a failure from a received message. The metadata key `applied` says whether the request was applied.
    pub fn received(
        reason: Reason,
        message: String,
        metadata: impl IntoIterator<Item = (String, String)>,
    ) -> Failure {
        let mut metadata: BTreeMap<_, _> = metadata.into_iter().collect();
        let applied = match metadata.remove("applied").as_deref() {
            Some("no") => Applied::No,
            _ => Applied::Unknown,
        };
        Failure {
            reason,
            applied,
            message,
            metadata,
        }
    }

    /// A failure for a malformed field. `field` is the name in the `.proto` file.
    pub fn field(field: &str, message: impl Into<String>) -> Failure {
        Failure::no(Reason::FieldInvalid, message).with("field", field)
    }

    /// A failure for an exceeded limit. `field` is the name in the `.proto` file.
    pub fn too_large(field: &str, size: usize, limit: usize) -> Failure {
        Failure::no(
            Reason::TooLarge,
            format!("{field} has {size}, the limit is {limit}"),
        )
        .with("field", field)
        .with("limit", limit.to_string())
    }

    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<String>) -> Failure {
        self.metadata.insert(key.to_string(), value.into());
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {} (applied: {})",
            self.reason,
            self.message,
            self.applied.as_str()
        )
    }
}

impl std::error::Error for Failure {}

#[cfg(feature = "grpc")]
mod status {
    use super::{ERROR_DOMAIN, Failure, Reason};
    use std::collections::HashMap;
    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt};

    impl From<Failure> for Status {
        fn from(failure: Failure) -> Status {
            let mut metadata: HashMap<String, String> = failure.metadata.into_iter().collect();
            metadata.insert("applied".to_string(), failure.applied.as_str().to_string());
            let details =
                ErrorDetails::with_error_info(failure.reason.as_str(), ERROR_DOMAIN, metadata);
            Status::with_error_details(
                Code::from_i32(failure.reason.code() as i32),
                failure.message,
                details,
            )
        }
    }

    impl Failure {
        /// Extracts the failure from a status. Returns `None` if the status has no Understudy `ErrorInfo` with a known
        /// reason.
        pub fn from_status(status: &Status) -> Option<Failure> {
            let info = status.get_error_details().error_info().cloned()?;
            if info.domain != ERROR_DOMAIN {
                return None;
            }
            let reason = Reason::parse(&info.reason)?;
            let message = status.message().to_string();
            Some(Failure::received(reason, message, info.metadata))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_parses_back() {
        for reason in Reason::ALL {
            assert_eq!(Reason::parse(reason.as_str()), Some(*reason));
        }
        assert_eq!(Reason::parse("SOMETHING_ELSE"), None);
    }

    #[cfg(feature = "grpc")]
    #[test]
    fn a_failure_round_trips_through_a_status() {
        let failure = Failure::unknown(Reason::StorageFailed, "the disk failed").with("node", "3");
        let status = tonic::Status::from(failure.clone());
        assert_eq!(Failure::from_status(&status), Some(failure));
        assert_eq!(Failure::from_status(&tonic::Status::unavailable("x")), None);
    }
}
