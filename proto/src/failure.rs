//! Failures that a caller can act on. Each has a stable reason, says whether the request was applied, and advises the
//! client what to do next.
//!
//! Callers must be able to distinguish three cases: the request did not run, it may have run, or another server may be
//! able to run it. An *unknown* outcome is never reported as failed. The entries of `docs/errors.md` are generated from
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
    /// A field is malformed or missing, or does not fit the others.
    ///
    /// - Applied: no
    /// - Metadata: `field`: its name in the `.proto` file
    /// - What to do: Correct it. If a library filled it in, compare versions.
    FieldInvalid = "FIELD_INVALID", InvalidArgument, Stop;
    /// A size or a count is above its [limit](limits.md).
    ///
    /// - Applied: no
    /// - Metadata: `field`, `limit`
    /// - What to do: Split the request or the value.
    TooLarge = "TOO_LARGE", InvalidArgument, Stop;
    /// The keys are in more than one shard.
    ///
    /// - Applied: no
    /// - What to do: Give keys that belong together the same [tag in braces](limits.md#data-model), or send several requests.
    CrossShard = "CROSS_SHARD", InvalidArgument, Stop;
    /// The id was used before, for a request with other content. Or the id was fenced: its outcome was looked up before
    /// any server had the request, so the request must not run. The message says which of the two applies.
    ///
    /// - Applied: no
    /// - Metadata: `first_pair`: the log position of the record that has the id
    /// - What to do: Use a new sequence number. Two processes must not use the same client id.
    RequestIdReused = "REQUEST_ID_REUSED", InvalidArgument, Stop;
    /// There is no such namespace. Before a node says so, it asks the managers for up to 500 ms. The Rust client accepts this
    /// answer only from a manager.
    ///
    /// - Applied: no
    /// - Metadata: `namespace`: the name, if a manager responds
    /// - What to do: Look at `understudy namespace list`.
    NamespaceUnknown = "NAMESPACE_UNKNOWN", NotFound, Stop;
    /// There is no such binding, node, manager or shard.
    ///
    /// - Applied: no
    /// - What to do: Check the name.
    NotFound = "NOT_FOUND", NotFound, Stop;
    /// The name is taken by something with other content.
    ///
    /// - Applied: no
    /// - What to do: Choose another name, or change what is there.
    AlreadyExists = "ALREADY_EXISTS", AlreadyExists, Stop;
    /// The caller presented neither a certificate nor a valid token. A token is not valid if it has expired, was
    /// revoked, or belongs to another cluster.
    ///
    /// - Applied: no
    /// - What to do: Give the client a [certificate or a token](security.md).
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated, Stop;
    /// The caller has no [grant](security.md#who-may-do-what) for this call, or its certificate lacks the role that the call
    /// needs. Or the client id belongs to another caller.
    ///
    /// - Applied: no
    /// - Metadata: `grant`: the command with which an admin grants what is missing. `ListSessions` also has `table_time_ms`, the
    ///   cluster's time
    /// - What to do: The message says what is missing.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied, Stop;
    /// The state of the cluster does not allow it. Or the write has run, but its answer is larger than a message may be.
    ///
    /// - Applied: no; unknown when the answer is too large
    /// - What to do: The message says why. If the answer was too large, read the objects.
    NotAllowed = "NOT_ALLOWED", FailedPrecondition, Stop;
    /// This node is not the shard's primary, and the client has asked it not to forward the request.
    ///
    /// - Applied: no
    /// - Metadata: `shard`, `epoch`; when known `primary` (node id) and `address`
    /// - What to do: Nothing.
    NotPrimary = "NOT_PRIMARY", FailedPrecondition, Follow;
    /// The caller knows an older epoch. Only older servers send this; this version sends `NOT_PRIMARY`.
    ///
    /// - Applied: no
    /// - Metadata: as `NOT_PRIMARY`
    /// - What to do: Nothing.
    StaleEpoch = "STALE_EPOCH", FailedPrecondition, Follow;
    /// This manager is not the leader.
    ///
    /// - Applied: no or unknown
    /// - What to do: Nothing.
    NotLeader = "NOT_LEADER", FailedPrecondition, Follow;
    /// A failover [cut off](consistency.md#what-a-failover-cut-off) the record at the log position that the caller named (its
    /// token or cursor).
    ///
    /// - Applied: no
    /// - Metadata: `cut`: records after this log position are no longer valid, and perhaps some before it. For a read also
    ///   `token`, and `position`: how far the copy's log goes
    /// - What to do: [Read](consistency.md#reads) without the token, or [follow the log](request-log.md#missing-nothing) from an
    ///   earlier record.
    Forked = "FORKED", Aborted, Stop;
    /// The log no longer has the version, or the managers no longer have the revision, from which the caller wants to continue.
    ///
    /// - Applied: no
    /// - Metadata: `first`: the first one that is kept
    /// - What to do: Read everything, then continue from `first`. [Keep more log](replication.md#how-long-a-log-is-kept).
    Compacted = "COMPACTED", OutOfRange, Stop;
    /// The primary has no [lease](protocol.md#leases), because it reaches neither the managers nor its witnesses. Or another
    /// primary took its place before it could answer.
    ///
    /// - Applied: no or unknown
    /// - What to do: If it lasts, look at the network, and at `understudy cluster status`.
    NoLease = "NO_LEASE", Unavailable, TryElsewhere;
    /// The process or the copy is not ready yet.
    ///
    /// - Applied: no
    /// - What to do: If it lasts, read in the server's log what it waits for.
    Starting = "STARTING", Unavailable, TryElsewhere;
    /// The process is stopping. Other servers take over its work.
    ///
    /// - Applied: no or unknown
    /// - What to do: Nothing.
    Stopping = "STOPPING", Unavailable, TryElsewhere;
    /// A queue is full, because the server or its disk is too slow for the load. If there is metadata, only this client is
    /// refused: it has as many connections, waiting requests or bytes as [one client may
    /// have](limits.md#what-one-client-may-take) at this port.
    ///
    /// - Applied: no; unknown when it ends a stream
    /// - Metadata: `bound`: `connections`, `requests` or `bytes`; `limit`
    /// - What to do: Send less, spread the keys over more shards, or add nodes. If the client has reached its own limit, share
    ///   connections or raise the limit. The Rust client waits, and asks the same node again.
    Overloaded = "OVERLOADED", Unavailable, TryElsewhere;
    /// The shard has fewer in-sync copies than the namespace's `min_in_sync`. Writes are refused. After a failover, so are reads at the primary.
    ///
    /// - Applied: no or unknown
    /// - What to do: Start the missing nodes, or lower `min_in_sync`. `understudy cluster status` names the nodes and the command.
    InSyncTooFew = "IN_SYNC_TOO_FEW", Unavailable, TryElsewhere;
    /// The managers have no leader. Only they can register a new client, so a node refuses a client's first write with this
    /// error, and the write has not run.
    ///
    /// - Applied: no or unknown
    /// - Metadata: `lasting` = `true`: there has been no leader for longer than an election takes. The Rust client then stops at
    ///   once
    /// - What to do: Start managers until a majority runs. Until then `understudy cluster status --stale` shows what one manager
    ///   knows.
    NoManager = "NO_MANAGER", Unavailable, TryElsewhere;
    /// A failover of the shard is under way.
    ///
    /// - Applied: no
    /// - What to do: If it lasts, [no copy that may be promoted is up](repair.md#a-shard-without-a-primary).
    NoPrimary = "NO_PRIMARY", Unavailable, TryElsewhere;
    /// This server passes the request on to another one, but cannot reach that one, or lost the connection before the answer
    /// came. Or the request names another cluster id or member id than that of the server it reached.
    ///
    /// - Applied: no or unknown
    /// - What to do: Check the network between the servers. If the message says `cluster id mismatch` or `member id mismatch`,
    ///   check [the addresses and any pinned cluster id](operating.md#when-addresses-change).
    PeerUnreachable = "PEER_UNREACHABLE", Unavailable, TryElsewhere;
    /// The disk is nearly full. The node still accepts deletes.
    ///
    /// - Applied: no or unknown
    /// - What to do: [Free disk space](repair.md#a-full-disk).
    StorageFull = "STORAGE_FULL", ResourceExhausted, TryElsewhere;
    /// The disk has failed.
    ///
    /// - Applied: no or unknown
    /// - What to do: Replace the disk, and start the node with an empty directory. It gets its copies from other nodes.
    StorageFailed = "STORAGE_FAILED", Internal, TryElsewhere;
    /// The data on the node's disk is damaged.
    ///
    /// - Applied: no or unknown
    /// - What to do: Find the cause, so that it does not damage [another copy](repair.md#a-damaged-store).
    StorageCorrupt = "STORAGE_CORRUPT", Internal, TryElsewhere;
    /// The servers no longer keep the outcome of this request: its number is at or below the client's
    /// [floor](client.md#sessions-and-request-ids), or the client id has expired. Or the outcome was [looked
    /// up](cli.md#request) when no server had the request, and after a failover a record with its id became a
    /// [conflict](cli.md#conflicts).
    ///
    /// - Applied: unknown
    /// - Metadata: `floor`, when the number is at or below it
    /// - What to do: Look at your data to see whether the request ran. In future, repeat requests sooner, or [keep outcomes
    ///   longer](limits.md#outcomes-and-logs-that-are-kept). If the request has certainly run nowhere, the Rust client sends it
    ///   again under a new client id, unless the caller chose the id.
    RequestExpired = "REQUEST_EXPIRED", FailedPrecondition, TellUnknown;
    /// The client id is not a UUIDv7, or is too old, closed, or dated in the future.
    ///
    /// - Applied: no when it is dated in the future or no UUIDv7, else unknown
    /// - Metadata: `table_time_ms`: the cluster's time
    /// - What to do: Set the client's clock. `understudy session new` and `Client::new_session_dated` make ids that are dated by
    ///   the cluster's time. If the cluster's time was once far ahead, it accepts only ids with its own time. The Rust client makes
    ///   a new id only if the request has certainly not run and the caller did not choose the id.
    ClientIdRefused = "CLIENT_ID_REFUSED", FailedPrecondition, NewClientId;
    /// The deadline has passed: `deadline_ms` of the request, or the deadline of the gRPC call if that is shorter. With `applied`
    /// = `no` the request will not run.
    ///
    /// - Applied: no or unknown
    /// - What to do: Retry with the same id, maybe with a longer deadline. If a stream with `sent_us` returns this
    ///   error at once, the sender's clock was paused, for example in a laptop that slept. Open another stream.
    DeadlinePassed = "DEADLINE_PASSED", DeadlineExceeded, TryElsewhere;
    /// This version does not have the call, or has it on another port.
    ///
    /// - Applied: no
    /// - What to do: Use the port that the message names, or another version.
    Unimplemented = "UNIMPLEMENTED", Unimplemented, Stop;
    /// A bug in the server.
    ///
    /// - Applied: no or unknown
    /// - What to do: Please report it, with the server's log.
    Internal = "INTERNAL", Internal, TryElsewhere;
    /// At the deadline the copy was still older than the read allows.
    ///
    /// - Applied: no
    /// - Metadata: `position`: how far the copy's log goes; `token`, or `age_ms` if the copy knows its age
    /// - What to do: If it lasts, look at the node's disk and network.
    CopyBehind = "COPY_BEHIND", Unavailable, TryElsewhere;
    /// Another update waits for the [consent](distribution.md#publish-with-consent) of subscribers, and concerns the same
    /// subscribers or objects. `understudy request CLIENT:SEQ` shows who has not answered. With `--cancel` the command ends that
    /// update. Otherwise it ends when its time for consent is over.
    ///
    /// - Applied: no
    /// - Metadata: `update`: the request id of the other update
    /// - What to do: Give your request a deadline after the end of that time, or cancel the other update.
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
