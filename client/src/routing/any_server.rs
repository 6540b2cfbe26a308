//! Calls that several servers can answer: each is asked in turn, until one does or the deadline passes.
//!
//! For everything but the pipelined reads and writes: scans, watches, the request log, naming, the cluster. What came back is
//! judged as for those, by [`Attempts`], so the classes of errors are the same everywhere.

use super::managers;
use crate::error::{AttemptError, Error};
use crate::retry::Attempts;
use crate::route::Route;
use crate::shared::Shared;
use crate::transport::channel::Channel;
use crate::transport::progress::AttemptLimit;
use crate::transport::server::ConnectionUse;
use crate::transport::status::attempt_error;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::VecDeque;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tonic::{Response, Status};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{NodeId, RequestId};

/// What a second attempt may do.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Idempotent {
    /// Nothing is changed.
    Read,
    /// The command bears this id and runs once.
    WithId(RequestId),
    /// A second run leaves what the first one made.
    Repeatable,
    /// A second run could do something else: an unknown outcome is told at once.
    Once,
}

#[derive(Debug)]
pub(crate) struct Call {
    servers: Vec<String>,
    deadline: Instant,
    /// No attempt begins after this time. It is never after the deadline.
    retry_until: Instant,
    kind: Idempotent,
    patient: bool,
    of_managers: bool,
    attempt_min: Duration,
    connection: ConnectionUse,
    /// Of these servers something is wanted that no other passes on.
    only_there: bool,
    /// Says which node is expected at an address.
    route: Option<Arc<Route>>,
}

impl Call {
    pub fn new(servers: Vec<String>, deadline: Instant, kind: Idempotent) -> Call {
        Call {
            servers,
            deadline,
            retry_until: deadline,
            kind,
            patient: false,
            of_managers: false,
            attempt_min: Duration::ZERO,
            connection: ConnectionUse::default(),
            only_there: false,
            route: None,
        }
    }

    /// The addresses of the nodes come from this route.
    pub fn along(mut self, route: Arc<Route>) -> Call {
        self.route = Some(route);
        self
    }

    /// What is asked for is at these servers, and no other passes it on.
    pub fn only_there(mut self) -> Call {
        self.only_there = true;
        self
    }

    /// Only managers can answer: when none does, others are looked for.
    pub fn of_managers(mut self) -> Call {
        self.of_managers = true;
        self
    }

    /// One attempt may take all the time.
    pub fn patient(mut self) -> Call {
        self.patient = true;
        self
    }

    /// The call ends at this time, unless an attempt is making progress then.
    pub fn retry_until(mut self, until: Instant) -> Call {
        self.retry_until = self.deadline.min(until);
        self
    }

    /// One attempt may go without progress for this long, whatever the setting: the server itself has to ask others.
    pub fn attempt(mut self, at_least: Duration) -> Call {
        self.attempt_min = at_least;
        self
    }

    /// Not over the connection that requests use.
    pub fn over(mut self, connection: ConnectionUse) -> Call {
        self.connection = connection;
        self
    }

    /// Who passes the call on where those that can answer are not reached from here.
    fn way_round(&self, shared: &Shared) -> Option<String> {
        let may_be = !self.only_there && !self.of_managers;
        may_be.then(|| shared.tunnel.through(Instant::now()))?
    }

    /// Only the first round insists on a node. The route is not refreshed during a call and may be outdated, and any node of the cluster
    /// can forward these calls.
    fn expected_node(&self, address: &str, round: u32) -> Option<NodeId> {
        self.route.as_ref().filter(|_| round == 0)?.node_at(address)
    }

    /// The limits of an attempt that begins now.
    fn attempt_limit(&self, shared: &Shared) -> AttemptLimit {
        let now = Instant::now();
        let mut timeout = match self.patient {
            true => Duration::MAX,
            false => shared.settings.attempt_timeout.max(self.attempt_min),
        };
        if self.retry_until < self.deadline {
            timeout = timeout.min(self.retry_until - now);
        }
        AttemptLimit::new(now, timeout, self.deadline)
    }

    fn attempts(&self) -> Attempts {
        match self.kind {
            Idempotent::Read => Attempts::new(None, false),
            Idempotent::WithId(id) => Attempts::new(Some(id), true),
            Idempotent::Repeatable | Idempotent::Once => Attempts::new(None, true),
        }
    }
}

/// Asks server after server, round after round.
pub(crate) async fn call<T, F, R>(shared: &Arc<Shared>, call: Call, ask: F) -> Result<T, Error>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let result = all_rounds(shared, call, ask).await;
    result.map_err(|error| shared.servers.cluster().explain(error))
}

async fn all_rounds<T, F, R>(shared: &Arc<Shared>, mut call: Call, ask: F) -> Result<T, Error>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let mut attempts = call.attempts();
    let mut rounds = 0;
    loop {
        if let Some(answer) = one_round(shared, &call, rounds, &mut attempts, &ask).await? {
            return Ok(answer);
        }
        let pause = Instant::now() + shared.settings.backoff.after(rounds, rand::random());
        rounds += 1;
        sleep_until(pause.min(call.retry_until)).await;
        if Instant::now() >= call.retry_until {
            return Err(attempts.give_up());
        }
        if call.of_managers && attempts.nobody_answered() {
            managers::ask_everyone(shared, call.retry_until).await;
            call.servers = shared.managers_then_seeds();
        }
    }
}

/// For what every server can answer by itself: all are asked at once, and the first answer counts. `None`: nobody gave one.
pub(crate) async fn first_answer<T, F, R>(shared: &Arc<Shared>, call: &Call, ask: &F) -> Option<T>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let limit = call.attempt_limit(shared);
    let asking = call.servers.iter();
    let asking = asking.map(|address| attempt(shared, address, None, call.connection, limit, ask));
    let mut answers: FuturesUnordered<_> = asking.collect();
    while let Some(answer) = answers.next().await {
        if let Ok(answer) = answer {
            return Some(answer);
        }
    }
    None
}

/// Asks each server once. `None`: nobody could answer, and a later round may do better.
async fn one_round<T, F, R>(
    shared: &Arc<Shared>,
    call: &Call,
    round: u32,
    attempts: &mut Attempts,
    ask: &F,
) -> Result<Option<T>, Error>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let way_round = call.way_round(shared).into_iter();
    let mut turn: VecDeque<String> = way_round.chain(call.servers.iter().cloned()).collect();
    let mut asked: Vec<String> = Vec::new();
    let mut not_here = NotHere::default();
    while let Some(address) = turn.pop_front() {
        if Instant::now() >= call.retry_until {
            return Err(attempts.give_up());
        }
        if asked.contains(&address) {
            continue;
        }
        let limit = call.attempt_limit(shared);
        let node = call.expected_node(&address, round);
        let error = match attempt(shared, &address, node, call.connection, limit, ask).await {
            Ok(answer) => return Ok(Some(answer)),
            Err(error) => error,
        };
        if call
            .way_round(shared)
            .is_some_and(|tunnel| tunnel == address)
        {
            shared.tunnel.on_error(&address, None, &error);
        }
        let is_cut_short = round > 0 && Instant::now() >= call.retry_until;
        if is_cut_short && !attempts.learns_at_the_end(&error) {
            return Err(attempts.give_up());
        }
        asked.push(address);
        if let Some(leader) = leader(&error) {
            turn.push_front(leader);
        }
        // It may have come out just now that there is one.
        if let Some(other) = call.way_round(shared).filter(|it| !asked.contains(it)) {
            turn.push_front(other);
        }
        if let Some(error) = not_here.set_aside(error)
            && let Some(error) = attempts.note(error)
        {
            return Err(error);
        }
        if matches!(call.kind, Idempotent::Once) && attempts.may_have_run() {
            return Err(attempts.give_up());
        }
    }
    match not_here.last_word().and_then(|error| attempts.note(error)) {
        Some(error) => Err(error),
        None => Ok(None),
    }
}

/// Refusals that another kind of server, or one that is less behind, may better.
#[derive(Default)]
struct NotHere {
    refusal: Option<Failure>,
    others: bool,
}

impl NotHere {
    /// Gives back what is no such refusal.
    fn set_aside(&mut self, error: AttemptError) -> Option<AttemptError> {
        match error {
            AttemptError::Failure(failure)
                if matches!(
                    failure.reason,
                    Reason::Unimplemented | Reason::NamespaceUnknown
                ) =>
            {
                // That another kind of server has no such call says less.
                let says_more = |known: &Failure| known.reason == Reason::NamespaceUnknown;
                if !self.refusal.as_ref().is_some_and(says_more) {
                    self.refusal = Some(failure);
                }
                None
            }
            other => {
                self.others = true;
                Some(other)
            }
        }
    }

    /// Nobody knew better. That a server has no such call says nothing about those that could not be asked.
    fn last_word(self) -> Option<AttemptError> {
        let refusal = self.refusal?;
        let is_last = !self.others || refusal.reason == Reason::NamespaceUnknown;
        is_last.then_some(AttemptError::Failure(refusal))
    }
}

async fn attempt<T, F, R>(
    shared: &Arc<Shared>,
    address: &str,
    node: Option<NodeId>,
    connection: ConnectionUse,
    limit: AttemptLimit,
    ask: &F,
) -> Result<T, AttemptError>
where
    F: Fn(Channel) -> R,
    R: Future<Output = Result<Response<T>, Status>>,
{
    let server = shared.servers.at(address)?;
    let (channel, transfer) = server.channel_for(connection).expecting(node).tracked();
    match transfer.run(limit, ask(channel)).await {
        Some(Ok(response)) => {
            shared.answered(address);
            Ok(response.into_inner())
        }
        Some(Err(status)) => Err(noted(shared, address, attempt_error(address, &status))),
        None => {
            let error = AttemptError::Lost(transfer.why_timed_out(limit)).at(address);
            Err(noted(shared, address, error))
        }
    }
}

/// Where nobody answers at an address that the caller never named, it is said whose that is.
fn noted(shared: &Shared, address: &str, error: AttemptError) -> AttemptError {
    if error.failure().is_some() {
        shared.answered(address);
        return error;
    }
    match shared.was_silent(address) {
        true => error.noting("an address that a server of the cluster tells"),
        false => error,
    }
}

/// Who can answer, when a refusal says so.
fn leader(error: &AttemptError) -> Option<String> {
    let failure = error.failure()?;
    let follows = matches!(
        failure.reason,
        Reason::NotLeader | Reason::NotPrimary | Reason::StaleEpoch
    );
    let address = failure.metadata.get("address")?;
    (follows && !address.is_empty()).then(|| address.clone())
}
