//! The events of the simulation, and the packets that its network carries.

use super::distribution::{DistributionEvent, Values};
use super::network::Endpoint;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::fmt;
use understudy_client::subscriber::machine::{Offer, Part};
use understudy_proto::failure::Failure;
use understudy_proto::scope::Scope;
use understudy_proto::{ClientId, LogPosition, RequestId, Revision, ShardId};
use understudy_protocol::consent::Consent;
use understudy_protocol::control::message::{
    ExitReport, HandOverRequest, HandOverResponse, HeartbeatRequest, HeartbeatResponse,
    SealRequest, SealResponse,
};
use understudy_protocol::control::shutdown::Stage;
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::request::Request;
use understudy_protocol::shard::effect::WriteResponse;
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::subscriber_call::{SubscriberReply, SubscriberRequest};
use understudy_protocol::shard::{Freshness, ReadLevel};
use understudy_protocol::tables::recovery::TablesVersion;
use understudy_protocol::tables::{Command, CommandResponse, LaunchId, Refusal, ShardRow};
use understudy_protocol::time::Duration;
use understudy_protocol::transaction::Layout;

/// One event of the queue.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // Most events are deliveries: a box for each would cost more than it saves.
pub enum Event {
    Deliver {
        from: Endpoint,
        to: Endpoint,
        packet: Box<Packet>,
    },
    Node {
        node: usize,
        run: u64,
        what: NodeEvent,
    },
    /// The node's process starts, unless a fault holds it down.
    StartNode {
        node: usize,
    },
    /// One step of the managers' Raft group: heartbeats, elections and log application.
    Raft,
    /// The manager's next proposal in this term may have reached a quorum.
    Commit {
        manager: usize,
        term: u64,
    },
    ManagerTick {
        manager: usize,
        run: u64,
    },
    /// A tick of the former managers, those from before a recovery.
    FormerTick,
    Client {
        client: usize,
        wake: Wake,
    },
    FaultBegins {
        fault: usize,
    },
    FaultEnds {
        fault: usize,
    },
    /// The node's agent sends an exit report to the managers, and repeats it `more` times.
    AgentReports {
        node: usize,
        report: ExitReport,
        more: u32,
    },
    /// The operator checks whether to force a promotion for this fault's shard.
    ConsiderForcing {
        fault: usize,
    },
    Distribution(DistributionEvent),
    /// The next simulated application (see `programs`) starts.
    Program {
        number: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeEvent {
    Tick,
    /// A sync that covers this number of batches has finished.
    Synced {
        batches: usize,
    },
    /// The data thread learns that the batch is durable.
    Persisted {
        shard: ShardId,
        number: u64,
    },
}

/// The reason why a client wakes up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wake {
    Next,
    Retry { call: u64 },
    TimedOut { call: u64 },
}

/// A message on the simulated network.
#[derive(Clone, Debug)]
pub enum Packet {
    Shard {
        shard: ShardId,
        message: Message,
    },
    Heartbeat(HeartbeatRequest),
    HeartbeatResponse(HeartbeatResponse),
    Seal(SealRequest),
    SealResponse(SealResponse),
    HandOver(HandOverRequest),
    HandOverResponse(HandOverResponse),
    Exit(ExitReport),
    /// A command for the managers' tables, with the caller's request id.
    Propose {
        id: RequestId,
        command: Command,
    },
    /// The result of a command.
    ProposeResponse {
        id: RequestId,
        response: Result<CommandResponse, Refusal>,
    },
    NotLeading {
        id: RequestId,
    },
    /// A request for the changes to the tables since a revision.
    Fetch {
        after: Revision,
    },
    Tables(TablesUpdate),
    /// A client's call to a replica. The response repeats the number `call`.
    Call {
        call: u64,
        shard: ShardId,
        body: Call,
    },
    Answered {
        call: u64,
        response: Result<CallResult, Failure>,
    },
    Locate {
        call: u64,
        shard: ShardId,
    },
    Located {
        call: u64,
        shard: ShardId,
        copies: Vec<usize>,
    },
    /// A node reports the stage of its shutdown to the other nodes.
    Shutdown(Stage),
    /// Asks a machine's agent to restart the process with this launch id.
    Restart(LaunchId),
    /// A subscriber's request to the primary, or a publisher's cancellation of an update.
    Subscriber {
        shard: ShardId,
        asks: SubscriberRequest,
    },
    SubscriberResponse(Result<SubscriberReply, Failure>),
    /// A subscriber polls a replica or relay for changes.
    Follow(FollowRequest),
    Followed(Box<FeedResponse>),
}

/// The changes to the tables between the revision `after` and `version`.
#[derive(Clone, Debug)]
pub struct TablesUpdate {
    pub after: Revision,
    pub version: TablesVersion,
    pub rows: Vec<(ShardId, ShardRow)>,
    /// All clients whose sessions have ended, as of `version`.
    pub ended_clients: BTreeSet<ClientId>,
    pub feature_level: FeatureLevel,
    /// The shards of the namespace that grows, in worlds that have one.
    pub layout: Option<Layout>,
}

#[derive(Clone, Debug)]
pub enum Call {
    Write(WriteCall),
    Read {
        keys: Vec<Bytes>,
        level: ReadLevel,
    },
    FreshRead(FreshRead),
    /// A query for a request's outcome. With `fence`, a primary that does not have the request ensures that it never
    /// runs.
    QueryOutcome {
        id: RequestId,
        fence: bool,
    },
}

#[derive(Clone, Debug)]
pub struct WriteCall {
    pub request: Request,
    /// The number of secondaries that must have the write before the response.
    pub copies: u32,
    pub timeout: Duration,
    pub consent: Option<Consent>,
}

/// A read that may wait until the replica is fresh enough.
#[derive(Clone, Debug)]
pub struct FreshRead {
    pub keys: Vec<Bytes>,
    /// For a read without keys: the prefix of the scan that follows.
    pub prefix: Option<Bytes>,
    pub freshness: Freshness,
    pub timeout: Duration,
}

impl Call {
    pub fn write(request: Request, copies: u32, timeout: Duration) -> Call {
        Call::Write(WriteCall {
            request,
            copies,
            timeout,
            consent: None,
        })
    }
}

impl FreshRead {
    pub fn of_keys(keys: Vec<Bytes>, freshness: Freshness, timeout: Duration) -> FreshRead {
        FreshRead {
            keys,
            prefix: None,
            freshness,
            timeout,
        }
    }
}

/// A subscriber's poll, with its current state.
#[derive(Clone, Debug)]
pub struct FollowRequest {
    /// The poll's sequence number.
    pub number: u64,
    pub shard: ShardId,
    pub scope: Scope,
    /// The position and scope of the subscriber's state.
    pub state: Option<(LogPosition, Scope)>,
    /// The update that the subscriber accepted, and the record that opened it.
    pub accepted: Option<(RequestId, LogPosition)>,
}

/// The response to a poll.
#[derive(Clone, Debug)]
pub struct FeedResponse {
    pub number: u64,
    pub part: Part<Values>,
    /// The position at which the accepted update was decided, and whether it takes effect. If set, `part` is empty.
    pub outcome: Option<(LogPosition, bool)>,
    /// The updates that wait for the subscribers' consent.
    pub open: Vec<Offer<Values>>,
    /// True if a forced promotion discarded records that the subscriber has.
    pub cut_off: bool,
}

/// The result of a client's call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallResult {
    Written(WriteResponse),
    Read {
        token: LogPosition,
        found: Vec<bool>,
    },
    Queried(RequestStatus),
}

/// One node's response to an outcome query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestStatus {
    /// The node has the request, or may have forgotten it.
    Found,
    /// Every replica that could become primary knows that the request never runs.
    Never,
    /// The node has no information, or no definite one.
    Nothing,
}

/// A packet's short description for the trace. The text is built only if the trace is recorded.
pub struct Brief<'a>(&'a Packet);

impl fmt::Display for Brief<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.describe())
    }
}

impl Packet {
    pub fn brief(&self) -> Brief<'_> {
        Brief(self)
    }

    /// Returns the packet's kind and the ids that identify it.
    fn describe(&self) -> String {
        match self {
            Packet::Shard { shard, message } => format!("s{shard} {}", brief_message(message)),
            Packet::Heartbeat(h) => {
                let (claims, asks) = (h.claims.count, &h.asks);
                format!("heartbeat {} claims {claims} asks {asks:?}", h.sequence)
            }
            Packet::HeartbeatResponse(a) => {
                format!("heartbeat answer {} {}", a.sequence, brief_outcome(a))
            }
            Packet::Seal(seal) => format!("seal term {} {:?}", seal.term, seal.seals),
            Packet::SealResponse(answer) => format!("sealed {:?}", answer.seals),
            Packet::HandOver(request) => format!("hand over {:?}", request.hand_overs),
            Packet::HandOverResponse(answer) => format!("handed over {:?}", answer.hand_overs),
            Packet::Exit(exit) => format!("exit of {} {:?}", exit.launch.0, exit.process),
            Packet::Shutdown(stage) => format!("stops {stage:?}"),
            Packet::Restart(launch) => format!("restart {}", launch.0),
            Packet::Propose { id, .. } => format!("propose {}", id.sequence),
            Packet::ProposeResponse { id, response } => {
                format!("told {} {:?}", id.sequence, response.is_ok())
            }
            Packet::NotLeading { id } => format!("not leading {}", id.sequence),
            Packet::Fetch { after } => format!("fetch after {after}"),
            Packet::Tables(it) => format!(
                "{} rows after {} at {}",
                it.rows.len(),
                it.after,
                it.version
            ),
            Packet::Call { call, shard, body } => {
                format!("call {call} {}", brief_call(*shard, body))
            }
            Packet::Answered { call, response } => {
                format!("call {call} {}", brief_result(response))
            }
            Packet::Subscriber { shard, asks } => format!("s{shard} {asks:?}"),
            Packet::SubscriberResponse(answer) => match answer {
                Ok(reply) => format!("{reply:?}"),
                Err(failure) => format!("refused {}", failure.reason),
            },
            Packet::Follow(request) => {
                let at = request.state.as_ref().map(|(at, _)| *at);
                format!("follow {} after {at:?}", request.number)
            }
            Packet::Followed(response) => {
                let (part, open) = (&response.part, response.open.iter().map(|open| open.opened));
                let whole = if part.whole { " whole" } else { "" };
                format!(
                    "follow {} through {}{whole}, {} objects, {:?}, open {:?}",
                    response.number,
                    part.through,
                    part.objects.len(),
                    response.outcome,
                    open.collect::<Vec<_>>()
                )
            }
            Packet::Locate { call, shard } => format!("call {call} locate s{shard}"),
            Packet::Located { call, copies, .. } => format!("call {call} located {copies:?}"),
        }
    }
}

fn brief_call(shard: ShardId, call: &Call) -> String {
    match call {
        Call::Write(write) => format!("execute s{shard} #{}", write.request.id.sequence),
        Call::Read { level, .. } => format!("read s{shard} {level:?}"),
        Call::FreshRead(read) => format!("read s{shard} {:?}", read.freshness),
        Call::QueryOutcome { id, fence } => format!("ask s{shard} #{} fence {fence}", id.sequence),
    }
}

fn brief_result(result: &Result<CallResult, Failure>) -> String {
    match result {
        Ok(CallResult::Written(it)) => {
            let again = if it.duplicate { " again" } else { "" };
            format!("done {}{again} copies {}", it.pair, it.copies_durable)
        }
        Ok(CallResult::Read { token, .. }) => format!("read at {token}"),
        Ok(CallResult::Queried(status)) => format!("{status:?}"),
        Err(failure) => format!("{} applied {}", failure.reason, failure.applied.as_str()),
    }
}

fn brief_outcome(response: &HeartbeatResponse) -> String {
    use understudy_protocol::control::message::HeartbeatOutcome;
    match &response.outcome {
        HeartbeatOutcome::Taken(taken) => format!("term {} {:?}", taken.term, taken.grants),
        HeartbeatOutcome::Refused(why) => format!("{why:?}"),
    }
}

fn brief_message(message: &Message) -> String {
    match message {
        Message::Transaction(t) => {
            let (coordinator, epoch, number) =
                (t.attempt.coordinator, t.attempt.epoch, t.attempt.number);
            let (from, time_ms, kind) = (t.from, t.time_ms, &t.kind);
            format!("attempt {coordinator}/{epoch}/{number} from {from} time {time_ms} {kind:?}")
        }
        Message::Scrub(s) => format!("scrub e{} page {} at {}", s.epoch, s.number, s.at),
        Message::Scrubbed(s) => {
            let entries = s.entries.len();
            format!(
                "scrubbed e{} page {} at {} same {} of {entries}",
                s.epoch, s.number, s.at, s.same
            )
        }
        Message::Subscribe(s) => {
            let (epoch, stream, position) = (s.epoch, s.stream & 0xffff, s.position);
            let whole = if s.whole { " whole" } else { "" };
            format!(
                "subscribe e{epoch} stream {stream} at {position} copying {:?}{whole}",
                s.copying
            )
        }
        Message::Branch(b) => {
            format!(
                "branch e{} stream {} cut {} {:?}",
                b.epoch,
                b.stream & 0xffff,
                b.cut,
                b.mode
            )
        }
        Message::Records(r) => {
            let form = |record: &SentRecord| match record {
                SentRecord::Record(_) => "",
                SentRecord::Operation(_) => " operation",
                SentRecord::WithObjects(..) => " with objects",
            };
            let records = r.records.iter();
            let sent = records.map(|record| format!("{}{}", record.position(), form(record)));
            let sent: Vec<String> = sent.collect();
            format!(
                "records e{} stream {} [{}]",
                r.epoch,
                r.stream & 0xffff,
                sent.join(", ")
            )
        }
        Message::Ack(a) => format!(
            "ack e{} stream {} {}",
            a.epoch,
            a.stream & 0xffff,
            a.position
        ),
        Message::CopyChunk(c) => format!(
            "chunk e{} stream {} {:?} -> {:?} from {} at {}",
            c.epoch,
            c.stream & 0xffff,
            c.starts_at,
            c.ends_at,
            c.from,
            c.at
        ),
        Message::Delta(d) => format!(
            "delta e{} stream {} {:?} -> {:?} since {} upto {} at {}, {} objects, {} entries",
            d.epoch,
            d.stream & 0xffff,
            d.starts_at,
            d.ends_at,
            d.since,
            d.upto,
            d.at,
            d.objects.len(),
            d.dedup.len()
        ),
        Message::Pulse(p) => format!(
            "pulse e{} {} base {} echo {:?}",
            p.epoch,
            p.position,
            p.base,
            p.echo.map(|echo| echo.sent)
        ),
        Message::Reject(r) => format!("reject e{}", r.epoch),
        Message::Submit(s) => {
            let positions: Vec<LogPosition> = s.orphans.iter().map(|o| o.record.position).collect();
            format!("submit e{} {positions:?}", s.epoch)
        }
        Message::Submitted(s) => {
            let fates = s
                .reconciled
                .iter()
                .map(|f| format!(" {} {:?} {}", f.pair, f.kind, f.outcome_at));
            let fates: String = fates.collect();
            format!(
                "submitted e{} everywhere {}{fates}",
                s.epoch, s.durable_on_all
            )
        }
    }
}
