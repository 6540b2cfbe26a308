//! Formats effects, messages and values as transcript lines, in the vocabulary of the scenario commands.

use bytes::Bytes;
use understudy_proto::failure::Failure;
use understudy_proto::{LogPosition, NodeId, RequestId};
use understudy_protocol::consent::{SUBSCRIBER_PREFIX, is_open_key};
use understudy_protocol::dedup::DedupEntry;
use understudy_protocol::dedup::Fate;
use understudy_protocol::fence::FENCE_KEY;
use understudy_protocol::object::{Object, Value};
use understudy_protocol::outcome::{FailedOp, OpResult, Outcome};
use understudy_protocol::record::conflict::{Conflict, is_reserved, parse_conflict_key};
use understudy_protocol::record::expiry::{shard_state_id, time_mark_version};
use understudy_protocol::record::replication_format::SentRecord;
use understudy_protocol::record::{Body, EncodedRecord, Record};
use understudy_protocol::request::{INTERNAL, Op, Precondition};
use understudy_protocol::shard::effect::{
    AssignmentRequest, Difference, SealedReplica, WriteResponse,
};
use understudy_protocol::shard::message::{
    Beacon, BranchMode, Message, NO_STREAM, ReconciliationKind,
};
use understudy_protocol::shard::subscriber_call::{SubscriberReply, SubscriberRequest};
use understudy_protocol::shard::{ScrubbedPage, ScrubbedReplica};
use understudy_protocol::store::{Batch, Meta, SnapshotProgress, Staged, StoreChange};
use understudy_protocol::ttl::{is_expiry_name, parse_index_key};

pub fn list<T>(
    items: impl IntoIterator<Item = T>,
    separator: &str,
    format_item: impl Fn(T) -> String,
) -> String {
    items
        .into_iter()
        .map(format_item)
        .collect::<Vec<_>>()
        .join(separator)
}

pub fn nodes(nodes: impl IntoIterator<Item = NodeId>) -> String {
    list(nodes, " ", |node| format!("n{node}"))
}

pub fn positions<'a>(positions: impl IntoIterator<Item = &'a LogPosition>) -> String {
    let text = list(positions, " ", |position| position.to_string());
    if text.is_empty() {
        "none".to_string()
    } else {
        text
    }
}

// ---- effects

/// Longer batches are printed with one line per change.
const LINE_MAX: usize = 120;

pub fn batch(batch: &Batch) -> Vec<String> {
    let head = format!("writes batch {}:", batch.number);
    let changes: Vec<String> = batch.expanded().iter().map(change).collect();
    let line = format!("{head} {}", changes.join(", "));
    match line.len() {
        ..LINE_MAX => vec![line],
        _ => std::iter::once(head)
            .chain(changes.into_iter().map(|c| format!("  {c}")))
            .collect(),
    }
}

fn change(change: &StoreChange) -> String {
    match change {
        StoreChange::ApplyPut { .. } => unreachable!("the batch is expanded"),
        StoreChange::AppendRecord {
            generation,
            record: r,
        } => staged(*generation, format!("record {}", record(r))),
        StoreChange::PutObject {
            generation,
            key,
            object: o,
        } => staged(*generation, object(key, o.as_ref())),
        StoreChange::PutDedup {
            generation,
            id,
            entry: Some(entry),
        } => staged(*generation, format!("dedup {}", dedup(*id, entry))),
        StoreChange::PutDedup {
            generation,
            id,
            entry: None,
        } => match id.sequence.0 {
            0 => staged(*generation, format!("no {}", state_of(*id))),
            _ => staged(*generation, format!("no dedup {}", request_id(*id))),
        },
        StoreChange::PutMeta(new_meta) => meta(new_meta),
        StoreChange::MoveToOrphans { record, .. } => {
            format!("{} to the orphan log", record.position)
        }
        StoreChange::RemoveRecord { version, .. } => format!("version {version} out of the log"),
        StoreChange::DropOrphan { position } => format!("{position} out of the orphan log"),
        StoreChange::TrimLog { upto, .. } => format!("the log up to version {upto} goes"),
        StoreChange::DropGeneration { generation } => format!("generation {generation} goes"),
        StoreChange::DropReplica => "the copy goes".to_string(),
        StoreChange::InChild { child, changes } => format!("{} changes in {child}", changes.len()),
        StoreChange::DropPromise => "its promise goes".to_string(),
        StoreChange::PutStaged { generation, item } => staged(*generation, staged_item(item)),
    }
}

/// Formats an item of a delta.
fn staged_item(item: &Staged) -> String {
    match item {
        Staged::Object { key, object: o } => object(key, o.as_ref()),
        Staged::Dedup {
            id,
            entry: Some(entry),
        } => format!("dedup {}", dedup(*id, entry)),
        Staged::Dedup { id, entry: None } => format!("no dedup {}", request_id(*id)),
    }
}

/// Appends the replica's generation, unless it is the first.
fn staged(generation: u32, text: String) -> String {
    match generation {
        0 => text,
        _ => format!("{text} (generation {generation})"),
    }
}

fn meta(meta: &Meta) -> String {
    let mut text = format!(
        "promise {}, epochs {}",
        meta.promise,
        positions(&meta.live.epoch_starts)
    );
    if let Some(applied) = meta.live.applied {
        text += &format!(", committed {applied}");
    }
    if meta.live.base != LogPosition::ZERO {
        text += &format!(", log after {}", meta.live.base);
    }
    if meta.live.generation > 0 {
        text += &format!(", generation {}", meta.live.generation);
    }
    if let Some(staging) = &meta.staging {
        text += &format!(
            ", generation {} beside it: {}{}",
            staging.contents.generation,
            progress(&staging.progress),
            delta(staging.delta_since)
        );
    }
    text
}

fn delta(since: Option<LogPosition>) -> String {
    since.map_or(String::new(), |since| format!(" of a delta since {since}"))
}

pub fn progress(progress: &SnapshotProgress) -> String {
    match progress {
        SnapshotProgress::Objects { after: None } => "objects".to_string(),
        SnapshotProgress::Objects { after: Some(key) } => format!("objects after {}", text(key)),
        SnapshotProgress::Dedup { after: None } => "dedup".to_string(),
        SnapshotProgress::Dedup { after: Some(id) } => format!("dedup after {}", request_id(*id)),
        SnapshotProgress::Records => "records".to_string(),
    }
}

pub fn message(message: &Message) -> String {
    let epoch = message.epoch();
    match message {
        Message::Subscribe(m) => {
            let copying = m
                .copying
                .as_ref()
                .map(|p| format!(", copying {}{}", progress(p), delta(m.delta_since)));
            let full_records = if m.whole { ", whole records" } else { "" };
            format!(
                "subscribe from {}, epochs {}{}{full_records} (epoch {epoch}, stream {})",
                m.position,
                positions(&m.epoch_starts),
                copying.unwrap_or_default(),
                stream(m.stream)
            )
        }
        Message::Branch(m) => {
            let mode = match m.mode {
                BranchMode::Records => "records follow",
                BranchMode::Undo => "undo what is after it",
                BranchMode::Rebuild => "a full copy is needed",
            };
            format!(
                "branch: shared up to {}, {mode} (epoch {epoch}, stream {})",
                m.cut,
                stream(m.stream)
            )
        }
        Message::Records(m) => {
            let sent = list(&m.records, " ", forwarded);
            format!(
                "records {sent}{} (epoch {epoch}, stream {})",
                commit(m.commit),
                stream(m.stream)
            )
        }
        Message::Ack(m) => {
            let echo = m
                .beacon
                .map(|it| format!("beacon of {} ms", it.sent.0 / 1_000));
            match (m.stream, echo) {
                (NO_STREAM, echo) => {
                    format!("answer to the {} (epoch {epoch})", echo.unwrap_or_default())
                }
                (number, echo) => format!(
                    "ack {}{} (epoch {epoch}, stream {})",
                    m.position,
                    echo.map_or(String::new(), |it| format!(", answer to the {it}")),
                    stream(number)
                ),
            }
        }
        Message::CopyChunk(m) => {
            let objects = list(&m.objects, ", ", |(key, o)| object(key, Some(o)));
            let dedup = list(&m.dedup, " ", |(id, _)| request_id(*id));
            let pieces = [objects, dedup]
                .into_iter()
                .filter(|piece| !piece.is_empty());
            format!(
                "chunk of {}: {} (then {}; read at {}, epoch {epoch}, stream {})",
                progress(&m.starts_at),
                list(pieces, ", ", |piece| piece),
                progress(&m.ends_at),
                m.at,
                stream(m.stream)
            )
        }
        Message::Delta(m) => {
            let objects = list(&m.objects, ", ", |(key, o)| object(key, o.as_ref()));
            let dedup = list(&m.dedup, " ", |(id, entry)| match entry {
                Some(_) => request_id(*id),
                None => format!("no {}", request_id(*id)),
            });
            let pieces = [objects, dedup]
                .into_iter()
                .filter(|piece| !piece.is_empty());
            format!(
                "delta after {} upto {}, {}: {} (then {}; read at {}, epoch {epoch}, stream {})",
                m.since,
                m.upto,
                progress(&m.starts_at),
                list(pieces, ", ", |piece| piece),
                progress(&m.ends_at),
                m.at,
                stream(m.stream)
            )
        }
        Message::Pulse(m) => format!(
            "pulse: at {}, log after {}{}{}{}{} (epoch {epoch})",
            m.position,
            m.base,
            commit(m.commit),
            if m.stream == 0 { ", no stream" } else { "" },
            m.held_back_after.map_or(String::new(), |sent| format!(
                ", holds back what follows {sent}"
            )),
            m.beacon.as_ref().map_or(String::new(), beacon)
        ),
        Message::Reject(_) => format!("reject (epoch {epoch})"),
        Message::Submit(m) => {
            let sent = list(&m.orphans, " ", |orphan| orphan.record.position.to_string());
            match sent.is_empty() {
                true => format!("submit nothing more (epoch {epoch})"),
                false => format!("submit {sent} (epoch {epoch})"),
            }
        }
        Message::Submitted(m) => {
            let reconciled = list(&m.reconciled, "", |reconciled| {
                let how = match reconciled.kind {
                    ReconciliationKind::Stands => "stands at".to_string(),
                    ReconciliationKind::Applied => "applied at".to_string(),
                    ReconciliationKind::OutcomeOnly => "its outcome at".to_string(),
                    ReconciliationKind::Conflict(reason) => {
                        format!("conflict ({}) at", reason.as_str())
                    }
                    ReconciliationKind::Discarded => "discarded at".to_string(),
                };
                format!("{} {how} {}, ", reconciled.pair, reconciled.outcome_at)
            });
            format!(
                "{reconciled}everywhere up to {} (epoch {epoch})",
                m.durable_on_all
            )
        }
        Message::Scrub(m) => {
            let end = |key: &Option<Bytes>| key.as_ref().map_or("the end".to_string(), text);
            let after = m.after.as_ref().map(|key| format!(" after {}", text(key)));
            format!(
                "compare objects{} to {}, at {} (epoch {epoch}, stream {})",
                after.unwrap_or_default(),
                end(&m.last),
                m.at,
                stream(m.stream)
            )
        }
        Message::Transaction(_) => unreachable!("a scenario has only one shard"),
        Message::Scrubbed(m) => match m.same {
            true => format!("all the same (epoch {epoch})"),
            false => {
                let entries = list(&m.entries, ", ", |e| {
                    format!("{} of {}", text(&e.key), e.pair)
                });
                let more = if m.more { ", and more" } else { "" };
                format!("not the same at {}: {entries}{more} (epoch {epoch})", m.at)
            }
        },
    }
}

/// Formats a sent record as its log position. For an operation or a record with objects, adds the content that is sent.
fn forwarded(forwarded: &SentRecord) -> String {
    let position = forwarded.position();
    match forwarded {
        SentRecord::Record(_) => position.to_string(),
        SentRecord::Operation(operation) => {
            let operation = operation.decode().expect("the operation can be read");
            let request = operation.request;
            format!(
                "{position} as {}",
                content(&request.preconditions, &request.ops)
            )
        }
        SentRecord::WithObjects(_, objects) => {
            let objects = list(objects, ", ", |(key, o)| object(key, o.as_ref()));
            format!("{position} with {{{objects}}}")
        }
    }
}

/// The conditions and operations of a request.
fn content(preconditions: &[Precondition], ops: &[Op]) -> String {
    let conditions = list(preconditions, "", |p| format!("if {}; ", precondition(p)));
    format!("[{conditions}{}]", list(ops, "; ", op))
}

/// Formats a mismatch that a replica found between a replicated record and its own state.
pub fn difference(position: LogPosition, what: &Difference) -> String {
    match what {
        Difference::Rejected => {
            format!("does not take {position}: it comes to another record here")
        }
        Difference::Repaired(key) => format!("takes the primary's {} at {position}", text(key)),
    }
}

/// Only in_sync shards have a commit point.
fn commit(position: LogPosition) -> String {
    match position {
        LogPosition::ZERO => String::new(),
        position => format!(", committed {position}"),
    }
}

/// Formats a stream id as its two parts: the process's incarnation and a counter.
fn stream(stream: u64) -> String {
    format!("{}/{}", stream >> 32, stream & 0xffff_ffff)
}

pub fn answer(response: &Result<WriteResponse, Failure>) -> String {
    match response {
        Ok(a) => {
            let duplicate = if a.duplicate { ", a duplicate" } else { "" };
            let copies = match a.copies_durable {
                0 => String::new(),
                1 => ", also at 1 secondary".to_string(),
                copies => format!(", also at {copies} secondaries"),
            };
            let conflict = match a.fate {
                Fate::InConflict => ", a conflict",
                Fate::Discarded => ", discarded",
                _ => "",
            };
            format!(
                "{} at {}{duplicate}{conflict}{copies}",
                outcome(&a.outcome),
                a.pair
            )
        }
        Err(failure) => failed(failure),
    }
}

pub fn failed(failure: &Failure) -> String {
    let facts = list(&failure.metadata, "", |(name, fact)| {
        format!(", {name} {fact}")
    });
    format!(
        "{}, applied: {}{facts}",
        failure.reason,
        failure.applied.as_str()
    )
}

fn beacon(beacon: &Beacon) -> String {
    let (sent, lease) = (beacon.sent.0 / 1_000, beacon.lease.as_millis());
    let primary = match beacon.leased {
        true => "has a lease",
        false => "may be replaced",
    };
    format!(", beacon of {sent} ms for {lease} ms, it {primary}")
}

pub fn assignment_request(request: &AssignmentRequest) -> String {
    match request {
        AssignmentRequest::NewEpoch { epoch } => format!("for an epoch after {epoch}"),
        AssignmentRequest::Complete {
            epoch,
            copy: replica,
            ..
        } => {
            format!("to let n{} be a secondary (epoch {epoch})", replica.node)
        }
        AssignmentRequest::TooFarBehind {
            epoch,
            copy: replica,
            ..
        } => {
            format!("to mark n{} as joining (epoch {epoch})", replica.node)
        }
        AssignmentRequest::AddInSync {
            epoch,
            copy: replica,
            ..
        } => {
            format!(
                "to take n{} into the in-sync set (epoch {epoch})",
                replica.node
            )
        }
        AssignmentRequest::DropInSync {
            epoch,
            copy: replica,
            ..
        } => {
            format!(
                "to drop n{} from the in-sync set (epoch {epoch})",
                replica.node
            )
        }
        AssignmentRequest::AddWitness {
            epoch,
            copy: replica,
            ..
        } => {
            format!("to take n{} as a witness (epoch {epoch})", replica.node)
        }
        AssignmentRequest::DropWitness {
            epoch,
            copy: replica,
            ..
        } => {
            format!("to drop n{} as a witness (epoch {epoch})", replica.node)
        }
        AssignmentRequest::HandOver { epoch, to } => {
            format!("to hand over to n{} (epoch {epoch})", to.node)
        }
    }
}

pub fn scrubbed(page: &ScrubbedPage) -> String {
    let keys = |keys: &[Bytes]| list(keys, " ", text);
    let replicas = list(&page.copies, ", ", |(replica, result)| match result {
        ScrubbedReplica::Same => format!("n{} the same", replica.node),
        ScrubbedReplica::Differs {
            keys: differing, ..
        } => {
            format!("n{} differs in {}", replica.node, keys(differing))
        }
        ScrubbedReplica::NotCompared => format!("n{} not compared", replica.node),
    });
    let own = match page.primary_differs.is_empty() {
        true => String::new(),
        false => format!(", outvoted in {}", keys(&page.primary_differs)),
    };
    let next = page
        .next
        .as_ref()
        .map(|key| format!(", on after {}", text(key)));
    format!(
        "{} objects, {replicas}{own}{}",
        page.objects,
        next.unwrap_or_default()
    )
}

pub fn sealed(response: &SealedReplica) -> String {
    match response {
        SealedReplica::Promised {
            epoch,
            position,
            complete,
        } => {
            let completeness = if *complete {
                "complete"
            } else {
                "not complete"
            };
            format!("promised epoch {epoch}, at {position}, {completeness}")
        }
        SealedReplica::Higher { epoch } => format!("promised epoch {epoch} before"),
        SealedReplica::NotHandedOver => "nothing was handed over".to_string(),
        SealedReplica::GraceNotOver => "its grace is not over, it promised nothing".to_string(),
    }
}

// ---- contents

/// Formats a record: its log position, the request and the outcome.
pub fn record(record: &EncodedRecord) -> String {
    let (decoded, _) = Record::decode(&record.bytes).expect("a stored record can be read");
    match decoded.body {
        Body::EpochStart => format!("{} epoch start", record.position),
        Body::Expiry(body) => {
            let clients = list(&body.clients, "; ", |gone| {
                if let Some(version) = time_mark_version(gone.client) {
                    return match gone.floor {
                        Some(ms) => format!("version {version} by {ms} ms"),
                        None => format!("no time of version {version}"),
                    };
                }
                if gone.client.is_keyed() {
                    return format!("without {}", list(gone.ids(), " ", request_id));
                }
                let numbers = list(&gone.removed, " ", |(number, _)| number.to_string());
                let state = match gone.floor {
                    Some(floor) => format!("floor {floor}"),
                    None => "ended".to_string(),
                };
                format!("c{} {state}, without {numbers}", gone.client.0)
            });
            format!("{} expiry: {clients}", record.position)
        }
        Body::Request(body) => {
            let request = content(&body.preconditions, &body.ops);
            let id = request_id(body.id);
            let rerun = match &body.earlier[..] {
                [] => String::new(),
                earlier => format!(" again (before {})", positions(earlier)),
            };
            let merged = body
                .merged
                .as_ref()
                .map(|here| format!(", MERGED: {}", outcome(here)));
            let merged = merged.unwrap_or_default();
            format!(
                "{} {id}{rerun} {request} {}{merged}",
                record.position,
                outcome(&body.outcome)
            )
        }
        Body::Conflict(body) if body.is_decision() => format!(
            "{} fate of {}: {:?}",
            record.position,
            body.conflict.orphan.position,
            body.fate.unwrap()
        ),
        Body::Conflict(body) => {
            let request = body.conflict.request();
            let keys = request.changes.iter().map(|change| name(&change.key));
            let current = keys
                .zip(&body.conflict.last_writers)
                .map(|(key, last)| match last {
                    None => format!("{key} absent"),
                    Some(last) => format!("{key} by {} {}", last.pair, request_id(last.request)),
                });
            format!(
                "{} {} {} ({}): {} was cut off; {}",
                record.position,
                request_id(body.id),
                match body.change {
                    Some(_) => "CONFLICT",
                    None => "DISCARDED",
                },
                body.conflict.reason.as_str(),
                body.conflict.orphan.position,
                list(current, ", ", |one| one)
            )
        }
    }
}

pub fn request_id(id: RequestId) -> String {
    if id.client.is_keyed() {
        return format!("k{}", id.client.0 as u32);
    }
    if id.client == INTERNAL {
        return "its own".to_string();
    }
    format!("c{}:{}", id.client.0, id.sequence)
}

fn op(op: &Op) -> String {
    match op {
        Op::Put { key, .. } if is_reserved(key) => format!("put {}", name(key)),
        Op::Put { key, value } => format!("put {} {}", text(key), text(value)),
        Op::Delete { key } if is_reserved(key) => decision(key),
        Op::Delete { key } => format!("delete {}", text(key)),
        Op::SetComponent { key, name, value } => {
            format!("set {} {} {}", text(key), text(name), text(value))
        }
        Op::RemoveComponent { key, name } => format!("remove {} {}", text(key), text(name)),
        Op::Add {
            key, name, delta, ..
        } if name.is_empty() => format!("add {} {delta}", text(key)),
        Op::Add {
            key, name, delta, ..
        } => format!("add {} {} {delta}", text(key), text(name)),
        Op::Expire { key, at_ms: 0, .. } => format!("expire {} never", text(key)),
        Op::Expire {
            key,
            at_ms,
            only_if_unset,
            ..
        } => {
            let condition = if *only_if_unset { " if-unset" } else { "" };
            format!("expire {} at {at_ms}{condition}", text(key))
        }
        Op::Append { key, data, .. } => format!("append {} {}", text(key), text(data)),
        Op::Get { key } => format!("get {}", text(key)),
    }
}

fn precondition(precondition: &Precondition) -> String {
    let key = name(precondition.key());
    match precondition {
        Precondition::WrittenAt { position, .. } => format!("{key} at {position}"),
        Precondition::ComponentValue { value: v, .. } => format!("{key} is {}", value(v)),
        Precondition::Absent { absent: true, .. } => format!("{key} absent"),
        Precondition::Absent { absent: false, .. } => format!("{key} present"),
        Precondition::AtLeast { bound, .. } => format!("{key} at-least {bound}"),
        Precondition::AtMost { bound, .. } => format!("{key} at-most {bound}"),
    }
}

/// Formats the deletion of a reserved key as the decision that it represents.
fn decision(key: &Bytes) -> String {
    name(key)
        .replace("conflict", "resolve")
        .replace("open ", "decide ")
}

/// Returns the name of a key in scenario commands.
fn name(key: &Bytes) -> String {
    match parse_conflict_key(key) {
        Some((id, cut_off)) => format!("conflict {}@{cut_off}", request_id(id)),
        None if key == FENCE_KEY => "the fence".to_string(),
        None => distribution_name(key).unwrap_or_else(|| text(key)),
    }
}

/// Returns the name of a key that holds a subscriber, or an update that waits for consent.
fn distribution_name(key: &Bytes) -> Option<String> {
    let last = |key: &[u8], bytes: usize| -> u128 {
        let number = key[key.len() - bytes..].iter();
        number.fold(0, |sum, byte| sum << 8 | u128::from(*byte))
    };
    if key.starts_with(SUBSCRIBER_PREFIX) {
        return Some(format!("subscriber s{}", last(key, 16)));
    }
    is_open_key(key).then(|| {
        let (client, number) = (last(&key[..key.len() - 8], 16), last(key, 8));
        format!("open c{client}:{number}")
    })
}

/// Formats a subscriber's request, or a cancellation.
pub fn subscriber_request(request: &SubscriberRequest) -> String {
    match request {
        SubscriberRequest::Subscribe(_, subscriber) => {
            format!("it wants {}", list(subscriber.scope.prefixes(), " ", text))
        }
        SubscriberRequest::Renew(ids) => {
            format!("{} are there", list(ids, " ", |id| format!("s{}", id.0)))
        }
        SubscriberRequest::Leave(_) => "it leaves".to_string(),
        SubscriberRequest::Answer(answer) => {
            let (id, opened) = (request_id(answer.update), answer.opened);
            match &answer.refusal {
                None => format!("it accepts {id} of {opened}"),
                Some(reason) => format!("it declines {id} of {opened}: {reason}"),
            }
        }
        SubscriberRequest::Cancel(id) => format!("no {}", request_id(*id)),
    }
}

pub fn subscriber_reply(response: &Result<SubscriberReply, Failure>) -> String {
    match response {
        Ok(SubscriberReply::Subscribed(since)) => format!("subscribed since {since}"),
        Ok(SubscriberReply::Renewed { unknown }) if unknown.is_empty() => "known".to_string(),
        Ok(SubscriberReply::Renewed { unknown }) => {
            format!("unknown {}", list(unknown, " ", |id| format!("s{}", id.0)))
        }
        Ok(SubscriberReply::Done) => "done".to_string(),
        Err(failure) => failed(failure),
    }
}

/// Formats a dedup entry with the position of its request. Sequence 0 holds the state of a client, or of all ended
/// clients, with the position up to which entries were removed.
pub fn dedup(id: RequestId, entry: &DedupEntry) -> String {
    match (id.sequence.0, id == shard_state_id()) {
        (0, true) => format!(
            "{}: sessions as of {}, removed up to {}",
            state_of(id),
            entry.fingerprint,
            entry.position
        ),
        (0, false) => format!(
            "{}: floor {}, removed up to {}",
            state_of(id),
            entry.fingerprint,
            entry.position
        ),
        _ => format!("{} at {}", request_id(id), entry.position),
    }
}

fn state_of(id: RequestId) -> String {
    match id == shard_state_id() {
        true => "state of the shard".to_string(),
        false if id.client.is_keyed() => format!("state of {}", request_id(id)),
        false => match time_mark_version(id.client) {
            Some(version) => format!("time of version {version}"),
            None => format!("state of c{}", id.client.0),
        },
    }
}

pub fn outcome(outcome: &Outcome) -> String {
    match outcome {
        // The protocol's internal requests have no results.
        Outcome::Applied(results) if results.is_empty() => "applied".to_string(),
        Outcome::Applied(results) => format!("applied ({})", list(results, ", ", result)),
        Outcome::ConditionFailed(index) | Outcome::NotACounter(index) => {
            format!("condition {} failed", index + 1)
        }
        Outcome::Failed(index, why) => {
            let why = match why {
                FailedOp::WrongKind => "wrong kind of value",
                FailedOp::Overflow => "overflow",
                FailedOp::TooLarge => "too large",
            };
            format!("operation {} failed: {why}", index + 1)
        }
        Outcome::Declined(declined) => {
            let named = list(&declined.subscribers, "", |refusal| {
                let reason = match refusal.reason.as_str() {
                    "" => "no answer",
                    reason => reason,
                };
                format!(", {}: {reason}", refusal.name)
            });
            format!("DECLINED, {}{named}", declined.cause.as_str())
        }
    }
}

fn result(result: &OpResult) -> String {
    match result {
        OpResult::Existed(true) => "was there".to_string(),
        OpResult::Existed(false) => "was absent".to_string(),
        OpResult::Counter(counter) => format!("counter {counter}"),
        OpResult::Length(length) => format!("length {length}"),
        OpResult::Object(None) => "absent".to_string(),
        OpResult::Object(Some(object)) => list(&object.components, " ", |c| value(&c.value)),
    }
}

/// Formats an object as `x=a`, with component names if it has more than a plain value.
pub fn object(key: &Bytes, object: Option<&Object>) -> String {
    if let Some(name) = distribution_name(key) {
        return match object {
            Some(_) => name,
            None => format!("no {name}"),
        };
    }
    if let Some((at_ms, key)) = parse_index_key(key) {
        let sign = if object.is_some() { "" } else { "no " };
        return format!("{sign}index {at_ms} {}", text(&key));
    }
    if is_reserved(key) {
        return match object.map(Conflict::of_object) {
            Some(Ok(conflict)) => {
                let id = request_id(conflict.request().id);
                format!("conflict {id} {}", conflict.orphan.position)
            }
            Some(Err(malformed)) => malformed.to_string(),
            None => "the conflict absent".to_string(),
        };
    }
    let key = text(key);
    match object {
        None => format!("{key} absent"),
        Some(object) => list(&object.components, " ", |component| {
            if is_expiry_name(&component.name) {
                return format!("until {}", value(&component.value));
            }
            let dot = if component.name.is_empty() { "" } else { "." };
            format!(
                "{key}{dot}{}={}",
                text(&component.name),
                value(&component.value)
            )
        }),
    }
}

fn value(value: &Value) -> String {
    match value {
        Value::Data(data) => text(data),
        Value::Counter(counter) => counter.to_string(),
    }
}

/// Formats bytes as text. A long run of one letter is abbreviated as in the commands, such as `a*300000`.
pub fn text(bytes: &Bytes) -> String {
    match bytes.first() {
        Some(first) if bytes.len() > 20 && bytes.iter().all(|byte| byte == first) => {
            format!("{}*{}", first.escape_ascii(), bytes.len())
        }
        _ => bytes.escape_ascii().to_string(),
    }
}

pub fn numbers(numbers: impl IntoIterator<Item = u64>) -> String {
    match numbers.into_iter().collect::<Vec<_>>()[..] {
        [] => "nothing".to_string(),
        [one] => format!("batch {one}"),
        [first, .., last] => format!("batches {first} to {last}"),
    }
}
