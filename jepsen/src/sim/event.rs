//! What happens in the world, and what is sent in it.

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
use understudy_protocol::control::leaving::Stage;
use understudy_protocol::control::message::{
    ExitReport, HandOverAnswer, HandOverRequest, HeartbeatAnswer, HeartbeatRequest, SealAnswer,
    SealRequest,
};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::record::sent::SentRecord;
use understudy_protocol::request::Request;
use understudy_protocol::shard::effect::WriteAnswer;
use understudy_protocol::shard::message::Message;
use understudy_protocol::shard::subscriber_call::{SubscriberReply, SubscriberRequest};
use understudy_protocol::shard::{Freshness, ReadLevel};
use understudy_protocol::tables::recovery::TablesVersion;
use understudy_protocol::tables::{Answer as TablesAnswer, Command, LaunchId, Refusal, ShardRow};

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
    /// The process starts (again) when nothing holds it down.
    StartNode {
        node: usize,
    },
    /// The managers' group takes a step: contact, elections, application.
    Raft,
    /// A proposal of that manager in that term may have found its quorum.
    Commit {
        manager: usize,
        term: u64,
    },
    ManagerTick {
        manager: usize,
        run: u64,
    },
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
    /// The agent of that machine tells the managers of a process that it saw end, and so many times more.
    AgentReports {
        node: usize,
        report: ExitReport,
        more: u32,
    },
    /// The person of that fault looks at its shard.
    ConsiderForcing {
        fault: usize,
    },
    Distribution(DistributionEvent),
    /// The next program starts.
    Program {
        number: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeEvent {
    Tick,
    /// The sync that takes so many batches is done.
    Synced {
        batches: usize,
    },
    /// The driver hears of it.
    Persisted {
        shard: ShardId,
        number: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wake {
    Next,
    Retry { call: u64 },
    TimedOut { call: u64 },
}

/// One message.
#[derive(Clone, Debug)]
pub enum Packet {
    Shard {
        shard: ShardId,
        message: Message,
    },
    Heartbeat(HeartbeatRequest),
    HeartbeatAnswer(HeartbeatAnswer),
    Seal(SealRequest),
    SealAnswer(SealAnswer),
    HandOver(HandOverRequest),
    HandOverAnswer(HandOverAnswer),
    Exit(ExitReport),
    /// A command to the tables, under the caller's id.
    Propose {
        id: RequestId,
        command: Command,
    },
    /// What the tables answered to a command.
    ProposeAnswer {
        id: RequestId,
        answer: Result<TablesAnswer, Refusal>,
    },
    NotLeading {
        id: RequestId,
    },
    /// What changed after the revision.
    Fetch {
        after: Revision,
    },
    /// What changed after one revision, up to another.
    Rows {
        after: Revision,
        version: TablesVersion,
        rows: Vec<(ShardId, ShardRow)>,
        /// All clients whose sessions have ended, as of that revision.
        ended: BTreeSet<ClientId>,
        feature_level: FeatureLevel,
    },
    Execute {
        call: u64,
        shard: ShardId,
        request: Request,
        copies: u32,
        patience_us: u64,
        consent: Option<Consent>,
    },
    Read {
        call: u64,
        shard: ShardId,
        keys: Vec<Bytes>,
        level: ReadLevel,
        /// Instead of the level: what the copy must have, and how long the read may wait for it.
        freshness: Option<(Freshness, u64)>,
    },
    /// What became of a request. `fence`: when the node is the primary and nobody has it, it never runs.
    QueryOutcome {
        call: u64,
        shard: ShardId,
        id: RequestId,
        fence: bool,
    },
    Answered {
        call: u64,
        answer: Result<CallResult, Failure>,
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
    /// A node tells the others how far its stop is.
    Stops(Stage),
    /// To a machine's agent: the process of that launch is to be started anew.
    Restart(LaunchId),
    /// What a subscriber says to the primary, or who cancels an update.
    Subscriber {
        shard: ShardId,
        asks: SubscriberRequest,
    },
    SubscriberAnswered(Result<SubscriberReply, Failure>),
    /// A subscriber asks any copy what is new.
    Follow(FollowRequest),
    Followed(Box<FollowAnswer>),
}

/// Where a subscriber stands.
#[derive(Clone, Debug)]
pub struct FollowRequest {
    /// Of the subscriber's questions.
    pub number: u64,
    pub shard: ShardId,
    pub scope: Scope,
    /// The state that it has, and of which scope.
    pub has: Option<(LogPosition, Scope)>,
    /// The update that it accepted, and the record that opened it.
    pub accepted: Option<(RequestId, LogPosition)>,
}

/// What a copy tells it.
#[derive(Clone, Debug)]
pub struct FollowAnswer {
    pub number: u64,
    pub part: Part<Values>,
    /// Where the accepted update was decided, and whether it takes effect. Then the part holds nothing.
    pub outcome: Option<(LogPosition, bool)>,
    pub open: Vec<Offer<Values>>,
    /// A forced promotion cut off what the subscriber has.
    pub cut_off: bool,
}

/// What a client's call came to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallResult {
    Written(WriteAnswer),
    Read {
        token: LogPosition,
        found: Vec<bool>,
    },
    Queried(RequestStatus),
}

/// What one node says of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestStatus {
    /// It has it, or may have forgotten it.
    Found,
    /// Whoever may be primary of the shard knows that it never runs.
    Never,
    /// It knows nothing, or cannot tell.
    Nothing,
}

/// A packet in a few words, for the trace. They are put together only where somebody reads them.
pub struct Brief<'a>(&'a Packet);

impl fmt::Display for Brief<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.words())
    }
}

impl Packet {
    pub fn brief(&self) -> Brief<'_> {
        Brief(self)
    }

    /// What it is, and the ids that it is judged by.
    fn words(&self) -> String {
        match self {
            Packet::Shard { shard, message } => format!("s{shard} {}", brief_message(message)),
            Packet::Heartbeat(h) => {
                let (claims, asks) = (h.claims.count, &h.asks);
                format!("heartbeat {} claims {claims} asks {asks:?}", h.sequence)
            }
            Packet::HeartbeatAnswer(a) => {
                format!("heartbeat answer {} {}", a.sequence, brief_outcome(a))
            }
            Packet::Seal(seal) => format!("seal term {} {:?}", seal.term, seal.seals),
            Packet::SealAnswer(answer) => format!("sealed {:?}", answer.seals),
            Packet::HandOver(request) => format!("hand over {:?}", request.hand_overs),
            Packet::HandOverAnswer(answer) => format!("handed over {:?}", answer.hand_overs),
            Packet::Exit(exit) => format!("exit of {} {:?}", exit.launch.0, exit.process),
            Packet::Stops(stage) => format!("stops {stage:?}"),
            Packet::Restart(launch) => format!("restart {}", launch.0),
            Packet::Propose { id, .. } => format!("propose {}", id.sequence),
            Packet::ProposeAnswer { id, answer } => {
                format!("told {} {:?}", id.sequence, answer.is_ok())
            }
            Packet::NotLeading { id } => format!("not leading {}", id.sequence),
            Packet::Fetch { after } => format!("fetch after {after}"),
            Packet::Rows {
                after,
                version,
                rows,
                ..
            } => format!("{} rows after {after} at {version}", rows.len()),
            Packet::Execute {
                call,
                shard,
                request,
                ..
            } => {
                format!("call {call} execute s{shard} #{}", request.id.sequence)
            }
            Packet::Read {
                call,
                shard,
                level,
                freshness,
                ..
            } => match freshness {
                None => format!("call {call} read s{shard} {level:?}"),
                Some((freshness, _)) => format!("call {call} read s{shard} {freshness:?}"),
            },
            Packet::QueryOutcome {
                call,
                shard,
                id,
                fence,
            } => {
                let sequence = id.sequence;
                format!("call {call} ask s{shard} #{sequence} fence {fence}")
            }
            Packet::Answered { call, answer } => match answer {
                Ok(CallResult::Written(a)) => {
                    let again = if a.duplicate { " again" } else { "" };
                    format!(
                        "call {call} done {}{again} copies {}",
                        a.pair, a.copies_durable
                    )
                }
                Ok(CallResult::Read { token, .. }) => format!("call {call} read at {token}"),
                Ok(CallResult::Queried(status)) => format!("call {call} {status:?}"),
                Err(failure) => {
                    format!(
                        "call {call} {} applied {}",
                        failure.reason,
                        failure.applied.as_str()
                    )
                }
            },
            Packet::Subscriber { shard, asks } => format!("s{shard} {asks:?}"),
            Packet::SubscriberAnswered(answer) => match answer {
                Ok(reply) => format!("{reply:?}"),
                Err(failure) => format!("refused {}", failure.reason),
            },
            Packet::Follow(asked) => {
                let at = asked.has.as_ref().map(|(at, _)| *at);
                format!("follow {} after {at:?}", asked.number)
            }
            Packet::Followed(told) => {
                let (part, open) = (&told.part, told.open.iter().map(|open| open.opened));
                let whole = if part.whole { " whole" } else { "" };
                format!(
                    "follow {} through {}{whole}, {} objects, {:?}, open {:?}",
                    told.number,
                    part.through,
                    part.objects.len(),
                    told.outcome,
                    open.collect::<Vec<_>>()
                )
            }
            Packet::Locate { call, shard } => format!("call {call} locate s{shard}"),
            Packet::Located { call, copies, .. } => format!("call {call} located {copies:?}"),
        }
    }
}

fn brief_outcome(answer: &HeartbeatAnswer) -> String {
    use understudy_protocol::control::message::HeartbeatOutcome;
    match &answer.outcome {
        HeartbeatOutcome::Taken(taken) => format!("term {} {:?}", taken.term, taken.grants),
        HeartbeatOutcome::Refused(why) => format!("{why:?}"),
    }
}

fn brief_message(message: &Message) -> String {
    match message {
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
            let sent = records.map(|record| format!("{}{}", record.pair(), form(record)));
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
            c.continues,
            c.then,
            c.from,
            c.at
        ),
        Message::Delta(d) => format!(
            "delta e{} stream {} {:?} -> {:?} since {} upto {} at {}, {} objects, {} entries",
            d.epoch,
            d.stream & 0xffff,
            d.continues,
            d.then,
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
            let pairs: Vec<LogPosition> = s.orphans.iter().map(|o| o.record.pair).collect();
            format!("submit e{} {pairs:?}", s.epoch)
        }
        Message::Submitted(s) => {
            let fates = s
                .reconciled
                .iter()
                .map(|f| format!(" {} {:?} {}", f.pair, f.kind, f.stands));
            let fates: String = fates.collect();
            format!("submitted e{} everywhere {}{fates}", s.epoch, s.everywhere)
        }
    }
}
