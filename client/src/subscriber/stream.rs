//! Runs the stream of a subscription. Connects to the first server that accepts it, in the configured order, and
//! reconnects after each break.
//!
//! The task passes messages to the keeper (the subscription's thread), and reports the subscriber's position. It
//! switches servers if one stops responding.
//!
//! `Say` is a message to the server, and `Heard` a message from it. A `Standing` message is the server's response to a
//! report.

use super::open_stream::{OUTBOX_MAX, OpenStream, requests};
use super::status::{Status, Vote};
use super::worker::{Stop, StreamEvent};
use crate::error::{AttemptError, Error};
use crate::identity::Mismatch;
use crate::namespace::Namespace;
use crate::object::pair;
use crate::retry::Backoff;
use crate::shared::Shared;
use crate::transport::server::ConnectionUse;
use crate::transport::status::attempt_error;
use crate::transport::stubs::distribution;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use understudy_proto::failure::{Advice, Failure, Reason};
use understudy_proto::scope::Scope;
use understudy_proto::v1::SubscribeResponse;
use understudy_proto::v1::subscribe_request::{Begin, Kind as Say};
use understudy_proto::v1::subscribe_response::Kind as Heard;
use understudy_proto::{LogPosition, SubscriberId};

/// The time that a server has to accept the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between reports. It is jittered by 20%, because thousands of subscribers may start at once.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// The shorter interval for a node whose replica is stale or of unknown age.
const REPORT_SOON: Duration = Duration::from_secs(1);
/// A server responds to each report. After this time without a byte, the subscriber switches servers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12);
/// A server whose data is at least this stale, and stays so for this long, counts as partitioned from the cluster.
const STALE: Duration = Duration::from_secs(30);
/// The maximum number of advertised addresses to remember.
const LEARNED_MAX: usize = 16;
/// The backoff between two rounds over all servers.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(50),
    max: Duration::from_secs(5),
};

pub struct StreamTask {
    pub shared: Arc<Shared>,
    pub namespace: String,
    /// Used to discover the nodes if the endpoints are only managers.
    pub routes: Namespace,
    pub id: SubscriberId,
    /// The subscriber's display name.
    pub name: String,
    pub scope: Scope,
    pub consent: Consent,
    pub keeper: mpsc::Sender<StreamEvent>,
    pub status: Arc<watch::Sender<Status>>,
    /// Further server addresses that a server has reported.
    pub discovered: Vec<String>,
}

/// Whether updates wait for this subscriber.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// Updates wait for the subscriber if it has reported within the last `keep_ms`.
    Required {
        keep_ms: u32,
    },
    NotRequired,
    /// The subscriber is a relay, and votes on behalf of its own subscribers.
    Relay,
}

/// How a stream ended.
enum StreamEnd {
    /// The keeper has exited.
    KeeperGone,
    /// The subscriber is leaving.
    Leaving,
    /// The stream never started, or stalled. The next server may work.
    Failed(Error),
    /// The server belongs to another cluster.
    OtherCluster(AttemptError),
    /// The stream worked, and then broke.
    Broken(Error),
    /// The keeper needs a new stream.
    Resubscribe,
}

impl StreamTask {
    /// Runs until the sender of `end` is dropped.
    pub async fn run(mut self, mut end: oneshot::Receiver<()>) {
        let (mut index, mut failures) = (0, 0);
        // Consecutive servers that belonged to another cluster.
        let mut mismatches = 0;
        loop {
            let mut servers = self.shared.seeds();
            let seeds = servers.clone();
            let others = self
                .discovered
                .iter()
                .filter(|address| !seeds.contains(address));
            servers.extend(others.cloned());
            let address = servers[index % servers.len()].clone();
            let began = Instant::now();
            let opened = tokio::select! {
                opened = self.open(&address) => opened,
                _ = &mut end => return,
            };
            let ended = match opened {
                Err(ended) => ended,
                Ok(mut open) => match self.listen(&mut open, &address, &mut end).await {
                    StreamEnd::Leaving => {
                        let status = self.status.clone();
                        let votes = matches!(self.consent, Consent::Required { .. });
                        // Release the cache for another process without waiting for the server.
                        drop(self);
                        if votes {
                            open.leave(&status).await;
                        }
                        return;
                    }
                    ended => ended,
                },
            };
            mismatches = match ended {
                StreamEnd::OtherCluster(_) => mismatches + 1,
                _ => 0,
            };
            let error = match ended {
                StreamEnd::KeeperGone | StreamEnd::Leaving => return,
                StreamEnd::Resubscribe => {
                    self.status.send_modify(|status| status.caught_up = false);
                    continue;
                }
                StreamEnd::Failed(error) => {
                    if let Error::Unavailable(last) = &error {
                        self.shared.on_attempt_failed(&address, began, last);
                    }
                    if is_not_a_node(&error) {
                        tokio::select! {
                            () = self.learn_nodes() => {}
                            _ = &mut end => return,
                        }
                    }
                    (index, failures) = (index + 1, failures + 1);
                    error
                }
                StreamEnd::OtherCluster(error) => {
                    (index, failures) = (index + 1, failures + 1);
                    match mismatches >= servers.len() {
                        true => all_of_another_cluster(&error),
                        false => Error::Unavailable(error),
                    }
                }
                StreamEnd::Broken(error) => {
                    (index, failures) = (0, 1);
                    error
                }
            };
            let refused = matches!(
                error,
                Error::Invalid(_) | Error::NotFound(_) | Error::Refused(_) | Error::Forked(_)
            );
            self.status.send_modify(|status| {
                status.caught_up = false;
                status.is_refused = refused;
                status.error = Some(error);
            });
            let rounds = failures / servers.len() as u32;
            let pause = BACKOFF.after(rounds.min(16), rand::random());
            let pause = match refused {
                true => pause.max(BACKOFF.max / 2),
                false => pause,
            };
            tokio::select! {
                () = sleep(pause) => {}
                _ = &mut end => return,
            }
        }
    }

    /// Gets the nodes' addresses from a manager, which has no data itself.
    async fn learn_nodes(&mut self) {
        if let Ok(route) = self.routes.route().await {
            let nodes = route.nodes.values().map(|node| node.address.clone());
            self.discovered = nodes.take(LEARNED_MAX).collect();
        }
    }

    /// Opens a stream at this address.
    async fn open(&self, address: &str) -> Result<OpenStream, StreamEnd> {
        let (reply, position) = oneshot::channel();
        let (stop_sender, stop) = oneshot::channel();
        let (outbox, outgoing) = mpsc::channel(OUTBOX_MAX);
        let begin = StreamEvent::Connecting {
            reply,
            stop: stop_sender,
            outbox: outbox.clone(),
        };
        if self.keeper.send(begin).await.is_err() {
            return Err(StreamEnd::KeeperGone);
        }
        let failed = |error| Err(StreamEnd::Failed(error));
        let Ok(position) = position.await else {
            return failed(lost_error(address, "the cache cannot be written"));
        };
        let begin = Say::Begin(Begin {
            namespace: self.namespace.clone(),
            subscriber_id: self.id.to_bytes().to_vec().into(),
            name: self.name.clone(),
            scope: self.scope.prefixes().to_vec(),
            has: position,
            site: self.shared.settings.site.clone(),
            refuse_forwarding: false,
            keep_ms: match self.consent {
                Consent::Required { keep_ms } => keep_ms,
                Consent::NotRequired | Consent::Relay => 0,
            },
            relay: self.consent == Consent::Relay,
        });
        let server = match self.shared.servers.at(address) {
            Ok(server) => server,
            Err(error) => return failed(Error::Unavailable(error)),
        };
        let (channel, transfer) = server.channel_for(ConnectionUse::Subscription).tracked();
        let mut stub = distribution(channel);
        let open_timeout = OPEN_TIMEOUT.max(self.shared.settings.attempt_timeout);
        let responses = match timeout(open_timeout, stub.subscribe(requests(begin, outgoing))).await
        {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) if Mismatch::of(&status) == Some(Mismatch::Cluster) => {
                return Err(StreamEnd::OtherCluster(attempt_error(address, &status)));
            }
            Ok(Err(status)) => return failed(classify_error(attempt_error(address, &status))),
            Err(_) => return failed(lost_error(address, "no answer in time")),
        };
        Ok(OpenStream::new(outbox, responses, transfer, stop))
    }

    async fn listen(
        &mut self,
        open: &mut OpenStream,
        address: &str,
        end: &mut oneshot::Receiver<()>,
    ) -> StreamEnd {
        let started = open.started;
        let (mut received_at, mut report_at, mut fresh_at) = (started, started, started);
        let mut status = self.status.subscribe();
        let mut reported = None;
        let mut pending: Option<StreamEvent> = None;
        let keeper = self.keeper.clone();
        loop {
            let vote_due = open.open_updates.next_deadline(Instant::now());
            tokio::select! {
                permit = keeper.reserve(), if pending.is_some() => {
                    let Ok(permit) = permit else { return StreamEnd::KeeperGone };
                    permit.send(pending.take().expect("the branch requires a waiting event"));
                    received_at = Instant::now();
                }
                message = open.responses.message(), if pending.is_none() => {
                    let message = match message {
                        Ok(Some(message)) => message,
                        Ok(None) => return self.classify_break(lost_error(address, "the server ended the stream")),
                        Err(status) => return self.classify_break(classify_error(attempt_error(address, &status))),
                    };
                    received_at = Instant::now();
                    match staleness(&message) {
                        None => {}
                        Some(age) if age < STALE => fresh_at = received_at,
                        Some(_) if received_at.duration_since(fresh_at) > STALE => {
                            return StreamEnd::Failed(lost_error(address, "the server is cut off from the cluster"));
                        }
                        Some(_) => report_at = report_at.min(received_at + REPORT_SOON),
                    }
                    pending = self.decode_event(message, open);
                }
                () = sleep_until(received_at + IDLE_TIMEOUT), if pending.is_none() => {
                    // A large message may still be arriving.
                    received_at = received_at.max(open.transfer.received_at().unwrap_or(received_at));
                    if received_at.elapsed() >= IDLE_TIMEOUT {
                        return StreamEnd::Failed(lost_error(address, "the server stopped responding"));
                    }
                }
                () = sleep_until(report_at) => {
                    report_at = Instant::now() + REPORT_EVERY.mul_f64(0.8 + 0.4 * rand::random::<f64>());
                    reported = Some(reported_state(&status.borrow_and_update()));
                    open.report(&status.borrow());
                }
                () = sleep_until(vote_due.unwrap_or(report_at)), if vote_due.is_some() => {
                    report_at = Instant::now();
                }
                changed = status.changed() => {
                    if changed.is_err() {
                        return StreamEnd::KeeperGone;
                    }
                    let current = reported_state(&status.borrow_and_update());
                    if reported.as_ref().is_some_and(|reported| *reported != current) {
                        report_at = Instant::now();
                    }
                }
                why = &mut open.stop => {
                    return match why {
                        Ok(Stop::Resubscribe) => StreamEnd::Resubscribe,
                        Ok(Stop::Failed(why)) => StreamEnd::Failed(lost_error(address, &why)),
                        Err(_) => StreamEnd::Failed(lost_error(address, "the subscription ended")),
                    };
                }
                _ = &mut *end => return StreamEnd::Leaving,
            }
        }
    }

    /// Classifies a broken stream. A server that ended it before the subscriber caught up is not retried at once.
    fn classify_break(&self, error: Error) -> StreamEnd {
        match self.status.borrow().caught_up {
            true => StreamEnd::Broken(error),
            false => StreamEnd::Failed(error),
        }
    }

    /// Converts a message to an event for the keeper. Returns `None` for a kind that this version does not know.
    fn decode_event(
        &mut self,
        message: SubscribeResponse,
        open: &mut OpenStream,
    ) -> Option<StreamEvent> {
        Some(match message.kind? {
            Heard::Begun(begun) => {
                let addresses = begun.addresses.iter().take(LEARNED_MAX);
                self.discovered = addresses.cloned().collect();
                self.status.send_modify(|status| {
                    status.error = None;
                    status.is_refused = false;
                });
                StreamEvent::Begun(begun)
            }
            Heard::Update(update) => {
                if update.whole {
                    open.open_updates.clear();
                }
                StreamEvent::Update(update)
            }
            Heard::Offer(offer) => {
                open.open_updates.add(&offer, Instant::now());
                StreamEvent::Offer(offer)
            }
            Heard::Settled(settled) => {
                open.open_updates.remove(&settled);
                StreamEvent::Settled(settled)
            }
            Heard::FilePart(part) => StreamEvent::FilePart(part),
            Heard::Standing(progress) => {
                // The tag is the time at which the report was sent, counted from the start of the stream.
                let sent_at = Duration::from_millis(progress.tag);
                let sent_at = open.started.checked_add(sent_at)?;
                let age = progress.age_ms.map(Duration::from_millis);
                StreamEvent::Progress {
                    through: pair(progress.through),
                    fresh: age.and_then(|age| sent_at.into_std().checked_sub(age)),
                }
            }
        })
    }
}

/// Returns the staleness of the server's data, which is `Duration::MAX` if the server does not know it. `None` for
/// other kinds of messages.
fn staleness(message: &SubscribeResponse) -> Option<Duration> {
    match &message.kind {
        Some(Heard::Standing(progress)) => {
            let age = progress.age_ms.map(Duration::from_millis);
            Some(age.unwrap_or(Duration::MAX))
        }
        _ => None,
    }
}

type ReportedState = (
    LogPosition,
    u64,
    Option<LogPosition>,
    Option<String>,
    Vec<Vote>,
);

/// Returns the parts of the status whose change triggers an immediate report.
fn reported_state(status: &Status) -> ReportedState {
    let (rejected, answers) = (status.refusal().cloned(), status.votes.clone());
    (
        status.newest,
        status.generation,
        status.installed,
        rejected,
        answers,
    )
}

fn lost_error(address: &str, why: &str) -> Error {
    Error::Unavailable(AttemptError::Lost(why.to_string()).with_address(address))
}

fn all_of_another_cluster(last: &AttemptError) -> Error {
    let why = format!(
        "all servers belong to another cluster ({last}): correct the endpoints or the pinned cluster id, or remove the subscriber's cache to \
         start over in that cluster"
    );
    Error::Refused(Failure::no(Reason::NotAllowed, why))
}

fn is_not_a_node(error: &Error) -> bool {
    let reason = error.failure().map(|failure| failure.reason);
    reason == Some(Reason::Unimplemented)
}

fn classify_error(error: AttemptError) -> Error {
    match error {
        // UNIMPLEMENTED is not final, because another address may be a node.
        AttemptError::Failure(failure)
            if failure.reason.advice() == Advice::Stop
                && failure.reason != Reason::Unimplemented =>
        {
            Error::certain(failure)
        }
        error => Error::Unavailable(error),
    }
}
