//! Looks up the outcome of a request by its id. A *trace* here is a record of the request that the lookup found. It has
//! nothing to do with distributed tracing.

use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::{Declined, Outcome, is_not_a_counter, pair, wire_request_id};
use crate::routing::any_server;
use crate::transport::stubs::request_log;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;
use understudy_proto::{LogPosition, RequestId, v1};

/// The base timeout of an attempt. The server waits up to 2 s for an unresponsive node, and then queries the primaries
/// and their replicas. That takes longer with thousands of shards, so each shard adds to the timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_PER_SHARD: Duration = Duration::from_millis(5);

/// The result of an outcome lookup: the records that were found, and the places that could not be searched.
#[derive(Clone, Debug, PartialEq)]
pub struct Traces {
    /// Every record of the request that was found.
    pub found: Vec<Trace>,
    /// Nodes that could not be reached. They may have records of the request.
    pub unreachable_nodes: Vec<u64>,
    /// Shards that no primary served. Their logs may have records of the request.
    pub unserved_shards: Vec<u32>,
}

impl Traces {
    /// Whether every server that might have the request was searched. If so, a request that was not found has not run
    /// and never will. After [`LookUp::look_only`] it may still run.
    pub fn is_complete(&self) -> bool {
        self.unreachable_nodes.is_empty() && self.unserved_shards.is_empty()
    }
}

/// An outcome lookup's `Traces`, extended by the reasons why the outcome is still undecided.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Explained {
    pub traces: Traces,
    /// Human-readable reasons why the outcome is not known yet, and what to wait for.
    pub reasons: Vec<String>,
    /// The pending update, if the request is waiting for the consent of subscribers.
    pub open: Option<v1::OpenUpdate>,
    /// The shards in which the write is a conflict that waits for a decision.
    pub conflict_shards: Vec<u32>,
    /// In a namespace with transactions across shards, the request's fate in each shard that may have a trace of it.
    pub parts: Vec<v1::get_outcome_response::Part>,
    /// The shard and position of each trace in which a bound found bytes.
    pub not_counters: Vec<(u32, LogPosition)>,
}

impl Explained {
    /// Whether the failed condition in this trace is a bound that found bytes instead of a counter.
    pub fn is_not_a_counter(&self, trace: &Trace) -> bool {
        self.not_counters.contains(&(trace.shard, trace.pair))
    }

    /// Whether a failover orphaned the write in this trace, so that it is now a conflict that waits for a decision.
    pub fn is_in_conflict(&self, trace: &Trace) -> bool {
        trace.place == v1::get_outcome_response::found::Where::Log
            && self.conflict_shards.contains(&trace.shard)
    }
}

/// One record of a request that an outcome lookup found.
#[derive(Clone, Debug, PartialEq)]
pub struct Trace {
    pub shard: u32,
    /// The record's log position.
    pub pair: LogPosition,
    /// `None` when the request expired. An outcome [in conflict](Explained::is_in_conflict) is not in effect.
    pub outcome: Option<Outcome>,
    /// Whether the request is in the log, is an orphan, or has expired.
    pub place: v1::get_outcome_response::found::Where,
    pub node: u64,
    /// Set if the subscribers declined the update, in which case nothing ran.
    pub declined: Option<Declined>,
}

/// A lookup of one request's outcome. If no server has the request, the servers fence its id so that it never runs. The
/// request can then be sent again under a new id.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct LookUp {
    namespace: Namespace,
    request: v1::GetOutcomeRequest,
}

impl Namespace {
    /// Looks up the outcome of a request.
    pub fn outcome(&self, request_id: RequestId) -> LookUp {
        LookUp::new(self.clone(), request_id)
    }
}

impl LookUp {
    fn new(namespace: Namespace, id: RequestId) -> LookUp {
        let request = v1::GetOutcomeRequest {
            namespace: namespace.name().to_string(),
            request_id: Some(wire_request_id(id)),
            ..Default::default()
        };
        LookUp { namespace, request }
    }

    /// Searches only this shard, instead of all shards of the namespace. A namespace with the setting `transactions` is
    /// always searched completely.
    pub fn shard(mut self, index: u32) -> LookUp {
        self.request.shard = Some(index);
        self
    }

    /// Does not fence the request id. A request that is not found may then still run.
    pub fn look_only(mut self) -> LookUp {
        self.request.look_only = true;
        self
    }

    pub async fn send(self) -> Result<Traces, Error> {
        Ok(self.explain().await?.traces)
    }

    /// Like [`LookUp::send`], but also returns the reasons why an outcome is not known yet.
    pub async fn explain(self) -> Result<Explained, Error> {
        let LookUp { namespace, request } = self;
        let shared = namespace.shared();
        let deadline = shared.deadline(None);
        let (call, route) = namespace.call(deadline).await?;
        let only_shard = request.shard.filter(|_| !route.transactions);
        let shards = only_shard.map_or(route.shards.len(), |_| 1);
        let timeout = ATTEMPT_TIMEOUT + TIMEOUT_PER_SHARD * shards as u32;
        let timeout = timeout.max(shared.settings.attempt_timeout);
        let response = any_server::call(shared, call.min_timeout(timeout), move |channel| {
            let mut request = tonic::Request::new(request.clone());
            // The timeout also bounds the server's requests to other nodes.
            request.set_timeout(timeout.min(deadline.saturating_duration_since(Instant::now())));
            async move { request_log(channel).get_outcome(request).await }
        })
        .await?;
        Ok(response.into())
    }
}

impl From<v1::GetOutcomeResponse> for Explained {
    fn from(response: v1::GetOutcomeResponse) -> Explained {
        let trace = |found: v1::get_outcome_response::Found| Trace {
            shard: found.shard,
            pair: pair(found.pair),
            place: found.r#where(),
            declined: found.outcome.as_ref().and_then(Declined::of),
            outcome: found.outcome.and_then(|outcome| outcome.try_into().ok()),
            node: found.node,
        };
        let conflict_shards = response
            .found
            .iter()
            .filter(|it| it.conflict)
            .map(|it| it.shard)
            .collect();
        let not_counters = response
            .found
            .iter()
            .filter(|it| it.outcome.as_ref().is_some_and(is_not_a_counter))
            .map(|it| (it.shard, pair(it.pair)))
            .collect();
        let traces = Traces {
            found: response.found.into_iter().map(trace).collect(),
            unreachable_nodes: response.unreachable_nodes,
            unserved_shards: response.unserved_shards,
        };
        Explained {
            traces,
            reasons: response.reasons,
            conflict_shards,
            parts: response.parts,
            not_counters,
            open: response.open.into_iter().next(),
        }
    }
}

impl IntoFuture for LookUp {
    type Output = Result<Traces, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
