//! Client sessions: the first node that meets an unknown client id registers it with the managers, once, then knows it.
//!
//! Known clients need no manager, and heartbeats report their activity. When no manager leads, a new client is refused at once;
//! for as long as an election takes it is asked to come again.

use super::manager_client::ManagerClient;
use crate::directory::Directory;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use understudy_ports::access::Who;
use understudy_ports::clock;
use understudy_ports::wire::manager_calls::{NodeRequest, NodeResponse};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::REGISTRATIONS_MAX;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::control::NodeControl;
use understudy_protocol::shard::effect::ClientSession;
use understudy_protocol::shard::forwarding::after_registration;
use understudy_protocol::tables::{Session, SessionState};
use understudy_protocol::time::{Duration as Length, Instant};

/// How long a registration may take.
const LIMIT: Duration = Duration::from_secs(3);
/// How long a request waits for it: half of what clients give to an attempt, so that they hear that nothing ran.
const HOLD: Duration = Duration::from_millis(500);
/// For what comes beside the election itself: noticing that the leader is gone, the new leader's first entry, and the start of a
/// manager that was only restarted.
const AROUND_AN_ELECTION: Length = Length::from_millis(2_000);

pub struct Sessions {
    managers: Arc<ManagerClient>,
    directory: Arc<RwLock<Directory>>,
    control: Arc<Mutex<NodeControl>>,
    began: Instant,
    /// Under which this process asks.
    asker: ClientId,
    asked: AtomicU64,
    /// Registrations under way: one for each client, whoever waits for it.
    asking: Arc<parking_lot::Mutex<HashMap<ClientId, Asking>>>,
}

type Asking = Shared<BoxFuture<'static, Result<Session, Failure>>>;

impl Sessions {
    pub fn new(
        managers: Arc<ManagerClient>,
        directory: Arc<RwLock<Directory>>,
        control: Arc<Mutex<NodeControl>>,
    ) -> Sessions {
        let asker = ClientId::from_parts(clock::unix_ms(), rand::random());
        Sessions {
            managers,
            directory,
            control,
            began: clock::now(),
            asker,
            asked: AtomicU64::new(0),
            asking: Arc::default(),
        }
    }

    /// What is known here of a client: `Some(Ok)`: whoever asks may write as it; `None`: the managers have to be asked.
    pub fn known(&self, client: ClientId, who: &Who) -> Option<Result<(), Failure>> {
        let directory = self.directory.read();
        let session = directory.session(client)?;
        Some(match session.open {
            true => who.check_session(session.owner.as_deref()),
            false => Err(ended()),
        })
    }

    /// Notes that the client wrote; goes out with a heartbeat.
    pub fn active(&self, client: ClientId) {
        self.control
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .active(client);
    }

    /// Asks the managers when this node does not know the client.
    pub async fn admit(&self, client: ClientId, who: &Who) -> Result<(), Failure> {
        if let Some(known) = self.known(client, who) {
            return known;
        }
        if !client.is_uuid_v7() {
            return Err(Failure::no(
                Reason::ClientIdRefused,
                "a client id is a UUIDv7 (RFC 9562)",
            )
            .with("table_time_ms", clock::unix_ms().to_string()));
        }
        let asking = self.asking.lock().get(&client).cloned();
        let asking = asking.unwrap_or_else(|| self.register(client, who.owner()));
        let failure = match tokio::time::timeout(HOLD, asking).await {
            Ok(Ok(session)) => return who.check_session(session.owner.as_deref()),
            Ok(Err(failure)) if !is_about_who_leads(failure.reason) => failure,
            Ok(Err(failure)) => self.no_leader().unwrap_or(failure),
            Err(_) => self.no_leader().unwrap_or_else(|| {
                let why = "the managers have not registered this new client yet; ask again";
                Failure::no(Reason::NoManager, why)
            }),
        };
        let has_ended = self.directory.read().client_session(client) == ClientSession::Ended;
        Err(after_registration(failure, has_ended))
    }

    /// Nothing ran, and waiting is of no use, which `lasting` tells the client: an election would be over by now. `None`: one may be
    /// under way, or a manager leads.
    fn no_leader(&self) -> Option<Failure> {
        let control = self.control.lock().unwrap_or_else(PoisonError::into_inner);
        let (led_at, interval) = (control.led_at(), control.interval());
        drop(control);
        let silent = clock::now().since(led_at.unwrap_or(self.began));
        let election = self.directory.read().settings().election_timeout_max;
        // Votes may be split twice.
        if silent < interval.scale(2, 1) + election.scale(3, 1) + AROUND_AN_ELECTION {
            return None;
        }
        let why = format!(
            "a majority of the managers is missing, or this node is cut off from them: none has led for {} s. This client is new, \
             and only they can register it; clients that wrote before go on",
            silent.0 / 1_000_000
        );
        Some(Failure::no(Reason::NoManager, why).with("lasting", "true"))
    }

    /// Registers the client with the managers; it goes on when whoever asked first gives up.
    fn register(&self, client: ClientId, owner: Option<&str>) -> Asking {
        let sequence = Sequence(self.asked.fetch_add(1, Relaxed) + 1);
        let id = RequestId {
            client: self.asker,
            sequence,
        };
        let owner = owner.map(Into::into);
        let (managers, directory) = (self.managers.clone(), self.directory.clone());
        let asked = async move {
            let request = NodeRequest::RegisterSession { id, client, owner };
            match managers.ask(&request, LIMIT).await {
                Ok(NodeResponse::Session(session)) if session.state == SessionState::Open => {
                    directory.write().know_session(client, session.clone());
                    Ok(session)
                }
                Ok(NodeResponse::Session(_)) => Err(ended()),
                Ok(NodeResponse::Exit(_)) => {
                    Err(Failure::no(Reason::Internal, "an answer of another kind"))
                }
                Err(failure) => Err(failure),
            }
        };
        let asked = asked.boxed().shared();
        let mut asking = self.asking.lock();
        if let Some(first) = asking.get(&client) {
            // Somebody began since it was looked up.
            return first.clone();
        }
        if asking.len() >= REGISTRATIONS_MAX {
            let what = "too many new clients wait for the managers; ask again";
            return std::future::ready(Err(Failure::no(Reason::Overloaded, what)))
                .boxed()
                .shared();
        }
        asking.insert(client, asked.clone());
        let (all, waits) = (self.asking.clone(), asked.clone());
        tokio::spawn(async move {
            // Whoever waits gets the result.
            let _ = waits.await;
            all.lock().remove(&client);
        });
        asked
    }
}

/// What another manager, or the same a little later, may do better.
fn is_about_who_leads(reason: Reason) -> bool {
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

fn ended() -> Failure {
    Failure::unknown(
        Reason::RequestExpired,
        "the session of this client id ended; use another id",
    )
}
