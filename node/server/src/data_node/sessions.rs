//! Client sessions. The first node that sees an unknown client id registers it with the managers, once, and caches the
//! session.
//!
//! Known clients need no manager, and heartbeats report their activity. While there is no leader, a new client is asked
//! to retry for as long as an election can take. After that, it is refused at once.
//!
//! A client id that is derived from an idempotency key has no session, and so no registration, activity or owner.

use super::activity::Activity;
use super::manager_client::ManagerClient;
use crate::directory::Directory;
use crate::request_ids::IdClaim;
use crate::shared_control::SharedControl;
use crate::stripes::Stripes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::REGISTRATIONS_MAX;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::shard::effect::ClientSession;
use understudy_protocol::shard::forwarding::after_registration;
use understudy_protocol::tables::{Session, SessionState};
use understudy_protocol::time::{Duration as CoreDuration, Instant};
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_wire::manager_calls::{NodeRequest, NodeResponse};

/// The time limit of a registration.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that a request waits for a registration. This is half of the clients' attempt timeout, so that they learn
/// that nothing ran.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The time allowed in addition to the election itself: for detecting the leader's failure, committing the new leader's
/// first entry, and starting a restarted manager.
const ELECTION_MARGIN: CoreDuration = CoreDuration::from_millis(2_000);

pub struct Sessions {
    managers: Arc<ManagerClient>,
    directory: Arc<RwLock<Directory>>,
    control: Arc<SharedControl>,
    activity: Stripes<Activity>,
    started_at: Instant,
    /// The client id under which this process sends requests to the managers.
    own_id: ClientId,
    /// The last sequence number used with `own_id`.
    sequence: AtomicU64,
    /// The registrations in progress. All requests of one client share one registration.
    registrations: Arc<parking_lot::Mutex<HashMap<ClientId, Registration>>>,
}

type Registration = Shared<BoxFuture<'static, Result<Session, Failure>>>;

impl Sessions {
    pub fn new(
        managers: Arc<ManagerClient>,
        directory: Arc<RwLock<Directory>>,
        control: Arc<SharedControl>,
    ) -> Sessions {
        let own_id = ClientId::from_parts(clock::unix_ms(), rand::random());
        Sessions {
            managers,
            directory,
            control,
            activity: Stripes::default(),
            started_at: clock::now(),
            own_id,
            sequence: AtomicU64::new(0),
            registrations: Arc::default(),
        }
    }

    /// Checks the cached session. Returns `Some(Ok)` if the caller may write as this client, and `None` if the client
    /// has to be registered with the managers.
    pub fn check_cached(&self, claim: &IdClaim, caller: &Principal) -> Option<Result<(), Failure>> {
        if claim.client.is_keyed() {
            return Some(claim.check(caller, None));
        }
        let directory = self.directory.read();
        let session = directory.session(claim.client)?;
        Some(match session.open {
            true => claim.check(caller, session.owner.as_deref()),
            false => Err(session_ended()),
        })
    }

    /// Records that the client has written. The next heartbeat reports the activity.
    pub fn mark_active(&self, client: ClientId, now: impl FnOnce() -> Instant) {
        if !client.is_keyed() && self.activity.own().on_write(client, now()) {
            self.control.lock().mark_active(client);
        }
    }

    /// Checks that the caller may write as this client, and registers the client first if this node does not know it.
    pub async fn admit(&self, claim: &IdClaim, caller: &Principal) -> Result<(), Failure> {
        if let Some(verdict) = self.check_cached(claim, caller) {
            return verdict;
        }
        let client = claim.client;
        if !client.is_uuid_v7() {
            return Err(Failure::no(
                Reason::ClientIdRefused,
                "a client id is a UUIDv7 (RFC 9562)",
            )
            .with("table_time_ms", clock::unix_ms().to_string()));
        }
        let registration = self.registrations.lock().get(&client).cloned();
        let registration = registration.unwrap_or_else(|| self.register(client, caller.owner()));
        let failure = match tokio::time::timeout(WAIT_MAX, registration).await {
            Ok(Ok(session)) => return claim.check(caller, session.owner.as_deref()),
            Ok(Err(failure)) if !is_leader_unavailable(failure.reason) => failure,
            Ok(Err(failure)) => self.no_leader().unwrap_or(failure),
            Err(_) => self.no_leader().unwrap_or_else(|| {
                let why = "the managers have not registered this new client yet; retry";
                Failure::no(Reason::NoManager, why)
            }),
        };
        let has_ended = self.directory.read().client_session(client) == ClientSession::Ended;
        Err(after_registration(failure, has_ended))
    }

    /// Returns a failure if there has been no leader for longer than an election takes. Its `lasting` flag shows the
    /// client that waiting is useless. Returns `None` if there is a leader, or an election may be in progress.
    fn no_leader(&self) -> Option<Failure> {
        let control = self.control.lock();
        let (last_response, interval) = (control.accepted_at(), control.interval());
        drop(control);
        let silent = clock::now().since(last_response.unwrap_or(self.started_at));
        let election = self.directory.read().settings().election_timeout_max;
        // Three election timeouts allow for two split votes.
        if silent < interval.scale(2, 1) + election.scale(3, 1) + ELECTION_MARGIN {
            return None;
        }
        let why = format!(
            "a majority of the managers is missing, or this node is cut off from them: none has led for {} s. This client is new, \
             and only they can register it; clients that wrote before are not affected",
            silent.0 / 1_000_000
        );
        Some(Failure::no(Reason::NoManager, why).with("lasting", "true"))
    }

    /// Starts the client's registration with the managers. It continues even if the first caller stops waiting.
    fn register(&self, client: ClientId, owner: Option<&str>) -> Registration {
        let sequence = Sequence(self.sequence.fetch_add(1, Relaxed) + 1);
        let id = RequestId {
            client: self.own_id,
            sequence,
        };
        let owner = owner.map(Into::into);
        let (managers, directory) = (self.managers.clone(), self.directory.clone());
        let registration = async move {
            let request = NodeRequest::RegisterSession { id, client, owner };
            match managers.call(&request, REGISTRATION_TIMEOUT).await {
                Ok(NodeResponse::Session(session)) if session.state == SessionState::Open => {
                    directory.write().cache_session(client, session.clone());
                    Ok(session)
                }
                Ok(NodeResponse::Session(_)) => Err(session_ended()),
                Ok(_) => Err(Failure::no(Reason::Internal, "unexpected response type")),
                Err(failure) => Err(failure),
            }
        };
        let registration = registration.boxed().shared();
        let mut registrations = self.registrations.lock();
        if let Some(first) = registrations.get(&client) {
            // Another task has started a registration since the lookup.
            return first.clone();
        }
        if registrations.len() >= REGISTRATIONS_MAX {
            let why = "too many new clients wait for the managers; retry";
            return std::future::ready(Err(Failure::no(Reason::Overloaded, why)))
                .boxed()
                .shared();
        }
        registrations.insert(client, registration.clone());
        let (all, awaited) = (self.registrations.clone(), registration.clone());
        tokio::spawn(async move {
            // The waiting requests receive the result through their own handles.
            let _ = awaited.await;
            all.lock().remove(&client);
        });
        registration
    }
}

/// Whether the failure is about reaching a leader, so that another manager or a later attempt may succeed.
fn is_leader_unavailable(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::NoManager
            | Reason::NotLeader
            | Reason::PeerUnreachable
            | Reason::DeadlinePassed
            | Reason::Starting
            | Reason::Stopping
    )
}

fn session_ended() -> Failure {
    Failure::unknown(
        Reason::RequestExpired,
        "the session of this client id ended; use another id",
    )
}
