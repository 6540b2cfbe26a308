//! The stream of a subscription: at the first server that gives one, in the order in which they were named, and anew after each break.
//!
//! It passes on what comes, and reports where the subscriber stands. A server that falls silent is left for the next one.

use super::keeper::{Stop, StreamEvent};
use super::open_stream::{OpenStream, TO_SAY_MAX, requests};
use super::status::{Answered, Status};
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

/// How long a server may take until the stream begins.
const OPEN_LIMIT: Duration = Duration::from_secs(5);
/// Between two reports, a fifth more or less: thousands begin at the same time.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// To a node whose copy does not know yet how old it is.
const REPORT_SOON: Duration = Duration::from_secs(1);
/// Each report is answered: after so long without a byte another server is asked.
const SILENCE: Duration = Duration::from_secs(12);
/// A server whose copy is older for so long is cut off from the others.
const STALE: Duration = Duration::from_secs(30);
/// Addresses that servers told and that are remembered.
const LEARNED_MAX: usize = 16;
/// Between two rounds over all servers.
const PAUSE: Backoff = Backoff {
    first: Duration::from_millis(50),
    max: Duration::from_secs(5),
};

pub struct Subscribed {
    pub shared: Arc<Shared>,
    pub namespace: String,
    /// Knows the nodes when only managers were named.
    pub routes: Namespace,
    pub id: SubscriberId,
    /// For people.
    pub name: String,
    pub scope: Scope,
    pub consent: Consent,
    pub keeper: mpsc::Sender<StreamEvent>,
    pub status: Arc<watch::Sender<Status>>,
    /// Further servers, as one of them told.
    pub learned: Vec<String>,
}

/// Whether updates wait for this subscriber.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    /// As long as it was heard of within this time, in milliseconds.
    Asked {
        keep_ms: u32,
    },
    NotAsked,
    /// It speaks for others.
    Relays,
}

/// How a stream ended.
enum Ended {
    /// Nobody can take what it tells.
    Unneeded,
    /// The subscriber ends.
    Left,
    /// It never began, or fell silent: the next server may do better.
    Useless(Error),
    /// The server belongs to another cluster.
    OtherCluster(AttemptError),
    /// It worked until then.
    Broken(Error),
    /// What follows is to be told on another stream.
    Anew,
}

impl Subscribed {
    /// Until the other end of `end` is dropped.
    pub async fn run(mut self, mut end: oneshot::Receiver<()>) {
        let (mut at, mut failures) = (0, 0);
        // Consecutive servers that belonged to another cluster.
        let mut foreign = 0;
        loop {
            let mut servers = self.shared.seeds();
            let known = servers.clone();
            let others = self
                .learned
                .iter()
                .filter(|address| !known.contains(address));
            servers.extend(others.cloned());
            let address = servers[at % servers.len()].clone();
            let opened = tokio::select! {
                opened = self.open(&address) => opened,
                _ = &mut end => return,
            };
            let ended = match opened {
                Err(ended) => ended,
                Ok(mut open) => match self.listen(&mut open, &address, &mut end).await {
                    Ended::Left => {
                        let status = self.status.clone();
                        let is_asked = matches!(self.consent, Consent::Asked { .. });
                        // The cache is free for another process, whatever the server says.
                        drop(self);
                        if is_asked {
                            open.leave(&status).await;
                        }
                        return;
                    }
                    ended => ended,
                },
            };
            foreign = match ended {
                Ended::OtherCluster(_) => foreign + 1,
                _ => 0,
            };
            let error = match ended {
                Ended::Unneeded | Ended::Left => return,
                Ended::Anew => {
                    self.status.send_modify(|status| status.in_step = false);
                    continue;
                }
                Ended::Useless(error) => {
                    if is_no_node(&error) {
                        tokio::select! {
                            () = self.learn_nodes() => {}
                            _ = &mut end => return,
                        }
                    }
                    (at, failures) = (at + 1, failures + 1);
                    error
                }
                Ended::OtherCluster(error) => {
                    (at, failures) = (at + 1, failures + 1);
                    match foreign >= servers.len() {
                        true => all_of_another_cluster(&error),
                        false => Error::Unavailable(error),
                    }
                }
                Ended::Broken(error) => {
                    (at, failures) = (0, 1);
                    error
                }
            };
            let refused = matches!(
                error,
                Error::Invalid(_) | Error::NotFound(_) | Error::Refused(_) | Error::Forked(_)
            );
            self.status.send_modify(|status| {
                status.in_step = false;
                status.refused = refused;
                status.trouble = Some(error);
            });
            let rounds = failures / servers.len() as u32;
            let pause = PAUSE.after(rounds.min(16), rand::random());
            let pause = match refused {
                true => pause.max(PAUSE.max / 2),
                false => pause,
            };
            tokio::select! {
                () = sleep(pause) => {}
                _ = &mut end => return,
            }
        }
    }

    /// From a manager, which knows the nodes and has no data.
    async fn learn_nodes(&mut self) {
        if let Ok(route) = self.routes.route().await {
            let nodes = route.nodes.values().map(|node| node.address.clone());
            self.learned = nodes.take(LEARNED_MAX).collect();
        }
    }

    /// Begins a stream there.
    async fn open(&self, address: &str) -> Result<OpenStream, Ended> {
        let (reply, has) = oneshot::channel();
        let (broken, given_up) = oneshot::channel();
        let (say, said) = mpsc::channel(TO_SAY_MAX);
        let begin = StreamEvent::Begin {
            reply,
            broken,
            say: say.clone(),
        };
        if self.keeper.send(begin).await.is_err() {
            return Err(Ended::Unneeded);
        }
        let useless = |error| Err(Ended::Useless(error));
        let Ok(has) = has.await else {
            return useless(lost(address, "the cache cannot be written"));
        };
        let begin = Say::Begin(Begin {
            namespace: self.namespace.clone(),
            subscriber_id: self.id.to_bytes().to_vec().into(),
            name: self.name.clone(),
            scope: self.scope.prefixes().to_vec(),
            has,
            site: self.shared.settings.site.clone(),
            refuse_forwarding: false,
            keep_ms: match self.consent {
                Consent::Asked { keep_ms } => keep_ms,
                Consent::NotAsked | Consent::Relays => 0,
            },
            relay: self.consent == Consent::Relays,
        });
        let server = match self.shared.servers.at(address) {
            Ok(server) => server,
            Err(error) => return useless(Error::Unavailable(error)),
        };
        let (channel, transfer) = server.channel_for(ConnectionUse::Subscription).tracked();
        let mut stub = distribution(channel);
        let open_limit = OPEN_LIMIT.max(self.shared.settings.attempt_timeout);
        let heard = match timeout(open_limit, stub.subscribe(requests(begin, said))).await {
            Ok(Ok(answer)) => answer.into_inner(),
            Ok(Err(status)) if Mismatch::of(&status) == Some(Mismatch::Cluster) => {
                return Err(Ended::OtherCluster(attempt_error(address, &status)));
            }
            Ok(Err(status)) => return useless(told(attempt_error(address, &status))),
            Err(_) => return useless(lost(address, "no answer in time")),
        };
        Ok(OpenStream::new(say, heard, transfer, given_up))
    }

    async fn listen(
        &mut self,
        open: &mut OpenStream,
        address: &str,
        end: &mut oneshot::Receiver<()>,
    ) -> Ended {
        let began = open.began;
        let (mut heard, mut report_at, mut fresh) = (began, began, began);
        let mut status = self.status.subscribe();
        let mut reported = None;
        let mut waiting: Option<StreamEvent> = None;
        let keeper = self.keeper.clone();
        loop {
            let check_late = open.offered.next(Instant::now());
            tokio::select! {
                room = keeper.reserve(), if waiting.is_some() => {
                    let Ok(room) = room else { return Ended::Unneeded };
                    room.send(waiting.take().expect("it was asked for"));
                    heard = Instant::now();
                }
                message = open.heard.message(), if waiting.is_none() => {
                    let message = match message {
                        Ok(Some(message)) => message,
                        Ok(None) => return self.broke_off(lost(address, "the server ended the stream")),
                        Err(status) => return self.broke_off(told(attempt_error(address, &status))),
                    };
                    heard = Instant::now();
                    match age(&message) {
                        None => {}
                        Some(age) if age < STALE => fresh = heard,
                        Some(_) if heard.duration_since(fresh) > STALE => {
                            return Ended::Useless(lost(address, "it is cut off from the cluster"));
                        }
                        Some(_) => report_at = report_at.min(heard + REPORT_SOON),
                    }
                    waiting = self.understood(message, open);
                }
                () = sleep_until(heard + SILENCE), if waiting.is_none() => {
                    // A long message may be on its way.
                    heard = heard.max(open.transfer.received_at().unwrap_or(heard));
                    if heard.elapsed() >= SILENCE {
                        return Ended::Useless(lost(address, "the server fell silent"));
                    }
                }
                () = sleep_until(report_at) => {
                    report_at = Instant::now() + REPORT_EVERY.mul_f64(0.8 + 0.4 * rand::random::<f64>());
                    reported = Some(standing(&status.borrow_and_update()));
                    open.report(&status.borrow());
                }
                () = sleep_until(check_late.unwrap_or(report_at)), if check_late.is_some() => {
                    report_at = Instant::now();
                }
                changed = status.changed() => {
                    if changed.is_err() {
                        return Ended::Unneeded;
                    }
                    let now = standing(&status.borrow_and_update());
                    if reported.as_ref().is_some_and(|reported| *reported != now) {
                        report_at = Instant::now();
                    }
                }
                why = &mut open.given_up => {
                    return match why {
                        Ok(Stop::Anew) => Ended::Anew,
                        Ok(Stop::Failed(why)) => Ended::Useless(lost(address, &why)),
                        Err(_) => Ended::Useless(lost(address, "the subscription ended")),
                    };
                }
                _ = &mut *end => return Ended::Left,
            }
        }
    }

    /// A server that ends a stream before it told a state is not asked again at once.
    fn broke_off(&self, error: Error) -> Ended {
        match self.status.borrow().in_step {
            true => Ended::Broken(error),
            false => Ended::Useless(error),
        }
    }

    /// `None`: nothing that this version knows.
    fn understood(
        &mut self,
        message: SubscribeResponse,
        open: &mut OpenStream,
    ) -> Option<StreamEvent> {
        Some(match message.kind? {
            Heard::Begun(begun) => {
                let addresses = begun.addresses.iter().take(LEARNED_MAX);
                self.learned = addresses.cloned().collect();
                self.status.send_modify(|status| {
                    status.trouble = None;
                    status.refused = false;
                });
                StreamEvent::Begun(begun)
            }
            Heard::Update(update) => {
                if update.whole {
                    open.offered.clear();
                }
                StreamEvent::Update(update)
            }
            Heard::Offer(offer) => {
                open.offered.add(&offer, Instant::now());
                StreamEvent::Offer(offer)
            }
            Heard::Settled(settled) => {
                open.offered.settle(&settled);
                StreamEvent::Settled(settled)
            }
            Heard::FilePart(part) => StreamEvent::FilePart(part),
            Heard::Standing(standing) => {
                // The tag says when the report went.
                let asked = Duration::from_millis(standing.tag);
                let asked = open.began.checked_add(asked)?;
                let age = standing.age_ms.map(Duration::from_millis);
                StreamEvent::Standing {
                    through: pair(standing.through),
                    fresh: age.and_then(|age| asked.into_std().checked_sub(age)),
                }
            }
        })
    }
}

/// How old the server's copy is, as far as it knows. `None`: it says nothing of that.
fn age(message: &SubscribeResponse) -> Option<Duration> {
    match &message.kind {
        Some(Heard::Standing(standing)) => {
            let age = standing.age_ms.map(Duration::from_millis);
            Some(age.unwrap_or(Duration::MAX))
        }
        _ => None,
    }
}

type ReportedState = (LogPosition, u64, Option<String>, Vec<Answered>);

/// What is worth a report at once.
fn standing(status: &Status) -> ReportedState {
    let (rejected, answers) = (status.refusal().cloned(), status.answers.clone());
    (status.newest, status.shown, rejected, answers)
}

fn lost(address: &str, why: &str) -> Error {
    Error::Unavailable(AttemptError::Lost(why.to_string()).at(address))
}

fn all_of_another_cluster(last: &AttemptError) -> Error {
    let why = format!(
        "all servers belong to another cluster ({last}): correct the endpoints or the pinned cluster id, or remove the subscriber's cache to \
         start over in that cluster"
    );
    Error::Refused(Failure::no(Reason::NotAllowed, why))
}

fn is_no_node(error: &Error) -> bool {
    let reason = error.failure().map(|failure| failure.reason);
    reason == Some(Reason::Unimplemented)
}

fn told(error: AttemptError) -> Error {
    match error {
        // Another address may be that of a node.
        AttemptError::Failure(failure)
            if failure.reason.advice() == Advice::Stop
                && failure.reason != Reason::Unimplemented =>
        {
            Error::certain(failure)
        }
        error => Error::Unavailable(error),
    }
}
