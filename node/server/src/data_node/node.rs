//! What the services and tasks of one data node share, and what they all ask of it: namespaces, primaries, other nodes, its store.
//!
//! A namespace that this node does not know may have been created a moment ago: then its tables are behind, and a call waits for
//! them. Each heartbeat that a leader answers tells how far its tables were. Once this node has what there was after the call came, a
//! name that is still not known does not exist.

use super::etcd::leases::Leases;
use super::inventory::Holder;
use super::leader_revision::LeaderRevision;
use super::manager_client::ManagerClient;
use super::others_that_stop::OthersThatStop;
use super::scouts::Scouts;
use super::sessions::Sessions;
use super::stall::StallDetector;
use super::start_check::StartCheck;
use super::store_reads::StoreReads;
use crate::directory::Directory;
use crate::peers::Peers;
use crate::shard::{Counts, ShardHost};
use parking_lot::RwLock;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};
use understudy_ports::access::Access;
use understudy_ports::channels::{Apart, Channels};
use understudy_ports::clock;
use understudy_ports::connector::LARGE_REQUEST_BYTES;
use understudy_ports::identity::{Channel, ServerId};
use understudy_ports::stop::Stop;
use understudy_ports::traces::Tracer;
use understudy_proto::failure::{Advice, Applied, Failure, Reason};
use understudy_proto::limits::{
    INTERNAL_MESSAGE_BYTES_MAX, NAME_BYTES_MAX, REQUEST_LOG_RESPONSE_BYTES_MAX,
};
use understudy_proto::no_answer::{cause, never_connected};
use understudy_proto::v1::distribution_client::DistributionClient;
use understudy_proto::v1::objects_client::ObjectsClient;
use understudy_proto::v1::request_log_client::RequestLogClient;
use understudy_proto::{ClusterId, NodeId, ProcessId, ShardId};
use understudy_protocol::control::NodeControl;
use understudy_protocol::features::{self, Feature};
use understudy_protocol::shard::forwarding::after_repeat;
use understudy_protocol::store::{StoreError, Stored};
use understudy_protocol::tables::{Namespace, NodeState};
use understudy_store::storage::{Database, Writer};

/// The longest wait for a namespace: half of what clients give to an attempt. Without a leader nothing is created meanwhile.
const NAMESPACE_LIMIT: Duration = Duration::from_millis(500);
/// How often the node's own tables are looked at meanwhile.
const NAMESPACE_LOOK: Duration = Duration::from_millis(5);
/// How long other nodes may take to tell what they hold.
pub(super) const OTHERS_LIMIT: Duration = Duration::from_secs(2);

/// What the services and tasks of one node share.
pub struct Node {
    pub me: ProcessId,
    pub cluster: ClusterId,
    pub directory: Arc<RwLock<Directory>>,
    pub leader_revision: LeaderRevision,
    /// A person declared its store lost, as the leading manager last said.
    pub store_lost: AtomicBool,
    pub control: Arc<Mutex<NodeControl>>,
    /// What the ports know of who may do what.
    pub access: Access,
    /// As in [`Environment::urgent`](crate::shard::Environment::urgent).
    pub urgent: Arc<Notify>,
    pub database: Arc<Database>,
    pub writer: Writer,
    /// How much log is kept of a shard whose namespace does not say it.
    pub log_bytes: u64,
    /// What the check of the store at start found.
    pub start: StartCheck,
    pub host: ShardHost,
    pub counts: Arc<Counts>,
    pub tracer: Tracer,
    pub managers: Arc<ManagerClient>,
    pub channels: Channels,
    pub sessions: Sessions,
    pub peers: Arc<Peers>,
    pub stall: StallDetector,
    /// Who waits for which keys in the logs here.
    pub scouts: Scouts,
    pub stop: Stop,
    pub others_that_stop: OthersThatStop,
    /// For the parts of pages that are read at the same time.
    pub scan_parts: Semaphore,
    /// For reads of the store beside the threads that serve.
    pub store_reads: StoreReads,
    /// For new managers, should the present ones be lost.
    pub holder: Holder,
    /// The restore that may write here; 0: none. Whoever writes for it holds the lock until that is durable, so that nothing of an
    /// earlier one comes after what prepares the next.
    pub restore: tokio::sync::RwLock<u64>,
    /// Of etcd's clients, while the primary of their namespace is here.
    pub leases: Leases,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.me)
    }
}

/// Namespaces.
impl Node {
    pub fn namespace(&self, name: &str) -> Result<Arc<Namespace>, Failure> {
        let directory = self.directory.read();
        directory.namespace(name).ok_or_else(|| {
            if directory.revision.0 == 0 {
                return Failure::no(
                    Reason::Starting,
                    "this node does not have the tables yet; ask again",
                );
            }
            let shown: String = name.chars().take(80).collect();
            Failure::no(
                Reason::NamespaceUnknown,
                format!("there is no namespace '{shown}'; create it first"),
            )
        })
    }

    /// Whether a namespace of that name may be one that this node has not heard of yet.
    pub fn lacks_namespace(&self, name: &str) -> bool {
        let possible = (1..=NAME_BYTES_MAX).contains(&name.len());
        possible && self.directory.read().namespace(name).is_none()
    }

    /// Returns at once when the namespace is known, else when it is, or certainly is none, or after a while.
    pub async fn look_for_namespace(&self, name: &str) {
        if self.lacks_namespace(name) {
            // After it the call says what there is.
            let _ = timeout(NAMESPACE_LIMIT, self.catch_up_for(name)).await;
        }
    }

    /// The namespace, also when it was created just now.
    pub async fn new_namespace(&self, name: &str) -> Result<Arc<Namespace>, Failure> {
        self.look_for_namespace(name).await;
        self.namespace(name)
    }

    /// Whether updates there may need the consent of subscribers.
    pub(super) fn check_consent(&self, namespace: &Namespace) -> Result<(), Failure> {
        let name = &namespace.name;
        let why = if !namespace.is_distribution() {
            format!(
                "subscribers consent only in an in_sync namespace with one shard, and '{name}' is none"
            )
        } else if !self.database.may_use(Feature::Consent) {
            "a member of the cluster may have an older version, which does not know of consent; if none has, ask again in a moment"
                .to_string()
        } else {
            return Ok(());
        };
        Err(Failure::no(Reason::NotAllowed, why))
    }

    /// Whether every primary can work requests out.
    pub(super) fn check_calls(&self) -> Result<(), Failure> {
        if self.database.may_use(features::CALLS) {
            return Ok(());
        }
        let why = "a member of the cluster may have an older version, which cannot work out requests; else the cluster has just begun: ask again";
        Err(Failure::no(Reason::Starting, why))
    }

    async fn catch_up_for(&self, name: &str) {
        let Some(revision) = self.leader_revision.after(clock::now()).await else {
            return;
        };
        while self.lacks_namespace(name) && self.directory.read().revision < revision {
            sleep(NAMESPACE_LOOK).await;
        }
    }
}

/// Primaries and other nodes.
impl Node {
    /// The primary of a shard when it is another node.
    pub(super) fn other_primary(&self, shard: ShardId) -> Option<NodeId> {
        self.directory
            .read()
            .primary(shard)
            .filter(|primary| *primary != self.me.node)
    }

    /// Who may do what this node refused: the primary, when that is another node and nothing ran here. The copy here may be behind,
    /// or on a disk that failed.
    pub(super) fn elsewhere(&self, shard: ShardId, refused: &Failure) -> Option<NodeId> {
        let advice = refused.reason.advice();
        let may_help = matches!(advice, Advice::Follow | Advice::TryElsewhere);
        let ran_nowhere = refused.applied == Applied::No;
        self.other_primary(shard)
            .filter(|_| may_help && ran_nowhere && refused.reason != Reason::DeadlinePassed)
    }

    /// Names the primary and its address, where they are known.
    pub(super) fn with_primary(&self, shard: ShardId, failure: Failure) -> Failure {
        if failure.reason != Reason::NotPrimary {
            return failure;
        }
        let directory = self.directory.read();
        let Some(entry) = directory.shard(shard) else {
            return failure;
        };
        let failure = failure
            .with("shard", shard.to_string())
            .with("epoch", entry.epoch.to_string());
        let Some(primary) = entry.primary.filter(|primary| primary.node != self.me.node) else {
            // The row names this node, or nobody: it will take over in a moment, or another will.
            return Failure {
                reason: Reason::NoPrimary,
                ..failure
            };
        };
        let failure = failure.with("primary", primary.node.to_string());
        match directory.public_address(primary.node, directory.site()) {
            Some(address) => failure.with("address", address),
            None => failure,
        }
    }

    /// Names the address of a node that was not reached, or did not answer.
    pub(super) fn with_address(&self, node: NodeId, failure: Failure) -> Failure {
        let no_answer = matches!(
            failure.reason,
            Reason::PeerUnreachable | Reason::DeadlinePassed
        );
        let directory = self.directory.read();
        let address = directory.public_address(node, directory.site());
        match address.filter(|address| no_answer && !failure.message.contains(address)) {
            Some(address) => Failure {
                message: format!("{address}: {}", failure.message),
                ..failure
            },
            None => failure,
        }
    }

    pub(super) fn channel_to(&self, to: NodeId) -> Result<Channel, Failure> {
        let expected = ServerId::node(self.cluster, to);
        let channel = self.channels.get(&self.address_of(to)?, expected);
        channel.map_err(|why| Failure::no(Reason::PeerUnreachable, why))
    }

    /// For what a reader is given for as long as he likes.
    pub(super) fn channel_apart(&self, apart: &Apart, to: NodeId) -> Result<Channel, Failure> {
        let channel = apart.get(&self.address_of(to)?, ServerId::node(self.cluster, to));
        channel.map_err(|why| Failure::no(Reason::PeerUnreachable, why))
    }

    fn address_of(&self, to: NodeId) -> Result<String, Failure> {
        let directory = self.directory.read();
        let address = directory.public_address(to, directory.site());
        address.ok_or_else(|| {
            Failure::no(
                Reason::PeerUnreachable,
                "the address of the primary is not known",
            )
        })
    }

    pub(super) fn objects_client(&self, to: NodeId) -> Result<ObjectsClient<Channel>, Failure> {
        Ok(ObjectsClient::new(self.channel_to(to)?)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX))
    }

    /// For a forwarded request of that size.
    pub(super) fn objects_client_for(
        &self,
        to: NodeId,
        request_bytes: usize,
    ) -> Result<ObjectsClient<Channel>, Failure> {
        if request_bytes < LARGE_REQUEST_BYTES {
            return self.objects_client(to);
        }
        let expected = ServerId::node(self.cluster, to);
        let channel = self
            .channels
            .for_transfers()
            .get(&self.address_of(to)?, expected);
        let channel = channel.map_err(|why| Failure::no(Reason::PeerUnreachable, why))?;
        Ok(ObjectsClient::new(channel)
            .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX))
    }

    pub(super) fn request_log_client(
        &self,
        to: NodeId,
    ) -> Result<RequestLogClient<Channel>, Failure> {
        Ok(request_log_client(self.channel_to(to)?))
    }

    pub(super) fn distribution_client(
        &self,
        to: NodeId,
    ) -> Result<DistributionClient<Channel>, Failure> {
        Ok(distribution_client(self.channel_to(to)?))
    }

    /// The other nodes that may hold copies or orphans.
    pub(super) fn others(&self) -> Vec<NodeId> {
        let directory = self.directory.read();
        let others = directory
            .nodes()
            .filter(|n| n.id != self.me.node && n.state != NodeState::Removed);
        others.map(|n| n.id).collect()
    }
}

/// The store, and the leases.
impl Node {
    pub(super) fn control(&self) -> MutexGuard<'_, NodeControl> {
        self.control.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads off the threads that serve: a disk may hang.
    pub(super) async fn read_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Database) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<Result<T, StoreError>, Failure> {
        let database = self.database.clone();
        let read = self.store_reads.run(move || read(&database)).await;
        read.ok_or_else(stopping)
    }
}

/// Pieces that are read and that nobody took yet.
const PIECES_WAITING: usize = 2;
/// How long a reader may take for one piece: what is read from is held as long.
const PIECE_LIMIT: Duration = Duration::from_secs(60);

impl Node {
    /// Reads off the threads that serve, and gives each piece when it is taken. What broke off ends without a word: a whole one has
    /// an end of its own.
    pub(super) fn stream_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Database, &mut dyn FnMut(T) -> bool) -> Result<(), StoreError>
        + Send
        + 'static,
    ) -> mpsc::Receiver<Result<T, Failure>> {
        let (pieces, taken) = mpsc::channel(PIECES_WAITING);
        let (database, runtime) = (self.database.clone(), Handle::current());
        tokio::task::spawn_blocking(move || {
            let give = |piece| {
                let giving = async { timeout(PIECE_LIMIT, pieces.send(piece)).await };
                matches!(runtime.block_on(giving), Ok(Ok(())))
            };
            if let Err(error) = read(&database, &mut |piece| give(Ok(piece))) {
                give(Err(store_failure(&error)));
            }
        });
        taken
    }
}

pub(super) fn distribution_client(channel: Channel) -> DistributionClient<Channel> {
    DistributionClient::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
}

pub(super) fn request_log_client(channel: Channel) -> RequestLogClient<Channel> {
    RequestLogClient::new(channel).max_decoding_message_size(REQUEST_LOG_RESPONSE_BYTES_MAX)
}

/// The answer of the node that a call was passed on to. Whatever is not its own word is *unknown*, unless no connection was made.
pub(super) async fn forwarded<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Failure> {
    answered(limit, call).await.map_err(Unanswered::failure)
}

/// The same for a call that may run twice. Where its connection broke, it is made once more over a new one: certificates that count no
/// more end connections while calls are on their way.
pub(super) async fn forwarded_again<T, F>(
    limit: Duration,
    mut call: impl FnMut() -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let until = Instant::now() + limit;
    let broke = match answered(limit, call()).await {
        Err(Unanswered::Broke(why)) => why,
        answer => return answer.map_err(Unanswered::failure),
    };
    let left = until.saturating_duration_since(Instant::now());
    if left.is_zero() {
        return Err(Unanswered::Broke(broke).failure());
    }
    let again = answered(left, call()).await;
    again.map_err(|unanswered| after_repeat(unanswered.failure()))
}

/// Why a call that was passed on has no answer.
enum Unanswered {
    Refused(Failure),
    NeverConnected(String),
    Broke(String),
    TooLate,
}

impl Unanswered {
    fn failure(self) -> Failure {
        let not_reached = |why| format!("the primary was not reached: {why}");
        match self {
            Unanswered::Refused(failure) => failure,
            Unanswered::NeverConnected(why) => {
                Failure::no(Reason::PeerUnreachable, not_reached(why))
            }
            Unanswered::Broke(why) => Failure::unknown(Reason::PeerUnreachable, not_reached(why)),
            Unanswered::TooLate => {
                Failure::unknown(Reason::DeadlinePassed, "the primary did not answer in time")
            }
        }
    }
}

async fn answered<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Unanswered> {
    match timeout(limit, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(match Failure::from_status(&status) {
            Some(failure) => Unanswered::Refused(failure),
            None if never_connected(&status) => Unanswered::NeverConnected(cause(&status)),
            None => Unanswered::Broke(cause(&status)),
        }),
        Err(_) => Err(Unanswered::TooLate),
    }
}

/// Nothing ran.
pub(super) fn stopping() -> Failure {
    Failure::no(Reason::Stopping, "this node is stopping")
}

pub(super) fn store_failure(error: &StoreError) -> Failure {
    let reason = match error {
        StoreError::Io(_) => Reason::StorageFailed,
        StoreError::Corrupt(_) => Reason::StorageCorrupt,
    };
    Failure::no(reason, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use tonic::ConnectError;

    const LIMIT: Duration = Duration::from_secs(5);

    /// A call that ends so, the first time first.
    async fn calls(answers: Vec<Result<u8, Status>>) -> (Result<u8, Failure>, usize) {
        let left = RefCell::new(answers.into_iter());
        let call = || async { left.borrow_mut().next().unwrap().map(Response::new) };
        let answer = forwarded_again(LIMIT, call).await;
        (answer, left.into_inner().count())
    }

    #[tokio::test]
    async fn a_call_whose_connection_breaks_is_made_once_more() {
        let broken = || Err(Status::unavailable("transport error"));
        assert_eq!(calls(vec![broken(), Ok(7)]).await, (Ok(7), 0));
        let (answer, left) = calls(vec![broken(), broken(), Ok(7)]).await;
        assert_eq!(left, 1);
        let failure = answer.unwrap_err();
        assert_eq!(failure.reason, Reason::PeerUnreachable);
        assert_eq!(failure.applied, Applied::Unknown);
        assert!(failure.message.ends_with("transport error"), "{failure}");

        // Refused now, it may nevertheless have run before.
        let refused = Failure::no(Reason::NotPrimary, "x");
        let (answer, _) = calls(vec![broken(), Err(refused.clone().into())]).await;
        assert_eq!(answer.unwrap_err().applied, Applied::Unknown);
        let (answer, left) = calls(vec![Err(refused.into()), Ok(7)]).await;
        assert_eq!((answer.unwrap_err().applied, left), (Applied::No, 1));

        // The outcome of the first run may be kept no more: nobody may take that for a reason to use another id.
        for reason in [Reason::RequestExpired, Reason::ClientIdRefused] {
            let refused = || Err(Failure::no(reason, "x").into());
            let (answer, _) = calls(vec![broken(), refused()]).await;
            let failure = answer.unwrap_err();
            let told = (failure.reason, failure.applied);
            assert_eq!(told, (Reason::PeerUnreachable, Applied::Unknown));
            let (answer, _) = calls(vec![refused()]).await;
            assert_eq!(answer.unwrap_err().reason, reason);
        }
    }

    #[tokio::test]
    async fn what_found_no_connection_certainly_did_not_run() {
        let unreached = Status::from_error(Box::new(ConnectError("refused".into())));
        let (answer, left) = calls(vec![Err(unreached), Ok(7)]).await;
        let failure = answer.unwrap_err();
        assert_eq!((failure.applied, left), (Applied::No, 1));
        assert!(failure.message.ends_with("refused"), "{failure}");
    }
}
