//! Looks up a request with an unknown outcome, as `understudy request ID` does. All nodes are queried twice, in case an
//! orphan was resubmitted in between. If no node has the request, the shard's primary fences it: it records that the
//! request never runs.
//!
//! The result is definite only if every node responds.

use super::requests::{PreparedStep, SentUpdate};
use super::{Client, Task};
use crate::sim::env::Env;
use crate::sim::event::{Call, Packet, RequestStatus, Wake};
use crate::sim::network::Endpoint;
use crate::sim::workload::Step;
use understudy_proto::{RequestId, ShardId};

/// The chance that a client looks up an unknown outcome, and its timeout for the nodes' responses.
pub const QUERY_PERMILLE: u32 = 300;
const QUERY_US: u64 = 1_500_000;

/// In a namespace with transactions, the chance that a client stops waiting for an update, and the longest time until then.
const GIVE_UP_PERMILLE: u32 = 120;
const GIVE_UP_US_MAX: u64 = 10_000;

/// The number of rounds. The last round fences the request.
const ROUNDS: u32 = 3;
/// The maximum number of tries when some node does not respond.
const TRIES: u32 = 5;

#[derive(Debug)]
pub struct OutcomeQuery {
    pub shard: ShardId,
    pub id: RequestId,
    pub call: u64,
    nodes: usize,
    tries: u32,
    round: u32,
    /// The number of nodes that have not responded in this round.
    awaited: usize,
    /// True if some node has the request.
    found: bool,
    /// True if the primary has recorded that the request never runs.
    fenced: bool,
}

/// The next action after a node's response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueryProgress {
    Wait,
    NextRound,
    /// No node has the request, and it will never run.
    Never,
    /// Some node has the request, or may have it.
    MayRun,
}

impl OutcomeQuery {
    pub fn new(shard: ShardId, id: RequestId, nodes: usize) -> OutcomeQuery {
        OutcomeQuery {
            shard,
            id,
            call: 0,
            nodes,
            tries: 1,
            round: 0,
            awaited: nodes,
            found: false,
            fenced: false,
        }
    }

    /// Returns whether the current round fences the request.
    pub fn fences(&self) -> bool {
        self.round + 1 == ROUNDS
    }

    /// Restarts from the first round after a timeout. Returns false if no tries are left.
    pub fn restart(&mut self) -> bool {
        *self = OutcomeQuery {
            tries: self.tries + 1,
            ..OutcomeQuery::new(self.shard, self.id, self.nodes)
        };
        self.tries <= TRIES
    }

    pub fn on_status(&mut self, status: RequestStatus) -> QueryProgress {
        self.awaited -= 1;
        self.found |= status == RequestStatus::Found;
        self.fenced |= status == RequestStatus::Never;
        if self.awaited > 0 {
            return QueryProgress::Wait;
        }
        if self.found {
            return QueryProgress::MayRun;
        }
        if !self.fences() {
            self.round += 1;
            self.awaited = self.nodes;
            return QueryProgress::NextRound;
        }
        match self.fenced {
            true => QueryProgress::Never,
            false => QueryProgress::MayRun,
        }
    }
}

impl Client {
    /// Sometimes ends an update that was just sent, long before the deadline that the primary got. A fence or the client's
    /// next request can then meet a transaction that still runs.
    pub(super) fn give_up_sometimes(&mut self, env: &mut Env) {
        let is_update = |task: &&mut Task| matches!(task.step, Step::Update { .. });
        if let Some(task) = self.task.as_mut().filter(is_update)
            && self.queries.permille(GIVE_UP_PERMILLE)
        {
            task.deadline_us = env.now_us();
            let (call, delay_us) = (task.call, self.queries.below(GIVE_UP_US_MAX));
            self.wake(delay_us, Wake::TimedOut { call }, env);
        }
    }

    /// Starts an outcome query for the current step, if it is an update.
    pub(super) fn start_query(&mut self, env: &mut Env) {
        let Some(task) = self.task.take() else { return };
        match task {
            Task {
                prepared: PreparedStep::Write { request, keys, .. },
                step: step @ Step::Update { .. },
                probe: false,
                ..
            } => {
                self.query = Some(OutcomeQuery::new(task.shard, request.id, self.layout.nodes));
                self.queried = Some(SentUpdate::new(task.shard, &request, &keys));
                self.redo = Some(step);
                self.send_query(env);
            }
            _ => self.schedule_next(env),
        }
    }

    fn send_query(&mut self, env: &mut Env) {
        let Some(query) = &mut self.query else {
            return;
        };
        self.calls += 1;
        query.call = self.calls;
        let (call, shard, id) = (query.call, query.shard, query.id);
        let fence = query.fences();
        for node in 0..self.layout.nodes {
            let body = Call::QueryOutcome { id, fence };
            let packet = Packet::Call { call, shard, body };
            env.send(Endpoint::Client(self.number), Endpoint::Node(node), packet);
        }
        self.wake(QUERY_US, Wake::TimedOut { call }, env);
    }

    pub(super) fn is_querying(&self, call: u64) -> bool {
        self.query.as_ref().is_some_and(|it| it.call == call)
    }

    pub(super) fn on_status(&mut self, status: RequestStatus, env: &mut Env) {
        let Some(query) = &mut self.query else {
            return;
        };
        let (shard, id) = (query.shard, query.id);
        match query.on_status(status) {
            QueryProgress::Wait => return,
            QueryProgress::NextRound => return self.send_query(env),
            QueryProgress::Never => {
                env.note(format_args!(
                    "c{} hears that {id} never runs",
                    self.number + 1
                ));
                let checked = env.invariants.on_never_runs(shard, id);
                env.check(checked);
                env.statistics.never += 1;
                // The network may still deliver the request, so it is kept for a late resend.
                if let Some(queried) = self.queried.take() {
                    self.remember(queried);
                }
            }
            QueryProgress::MayRun => self.redo = None,
        }
        self.query = None;
        self.schedule_next(env);
    }

    /// Restarts or abandons the query when a node has not responded in time.
    pub(super) fn on_query_timeout(&mut self, call: u64, env: &mut Env) {
        let query = self.query.as_mut().filter(|it| it.call == call);
        match query.map(OutcomeQuery::restart) {
            None => {}
            Some(true) => self.send_query(env),
            Some(false) => {
                self.query = None;
                self.redo = None;
                self.schedule_next(env);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::{ClientId, Sequence};

    #[test]
    fn never_is_concluded_only_after_all_nodes_respond_in_every_round() {
        let progress = |statuses: &[RequestStatus]| {
            let id = RequestId {
                client: ClientId::default(),
                sequence: Sequence(1),
            };
            let mut query = OutcomeQuery::new(ShardId(1), id, 2);
            let next = |_, status: &RequestStatus| query.on_status(*status);
            statuses.iter().fold(QueryProgress::Wait, next)
        };
        use RequestStatus::{Found, Never, Nothing};
        assert_eq!(progress(&[Nothing]), QueryProgress::Wait);
        assert_eq!(progress(&[Found, Nothing]), QueryProgress::MayRun);
        assert_eq!(progress(&[Nothing; 4]), QueryProgress::NextRound);
        let twice = [Nothing; 4];
        assert_eq!(
            progress(&[&twice[..], &[Never, Nothing]].concat()),
            QueryProgress::Never
        );
        assert_eq!(
            progress(&[&twice[..], &[Never, Found]].concat()),
            QueryProgress::MayRun
        );
        assert_eq!(progress(&[Nothing; 6]), QueryProgress::MayRun);
    }
}
