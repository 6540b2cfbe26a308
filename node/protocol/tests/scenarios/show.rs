//! Formats a replica's state for transcripts: its disk contents, its position, and the differences between replicas.

use super::machine::{Machine, SHARD};
use super::trace::{dedup, list, object, outcome, positions, progress, record, request_id};
use understudy_proto::{LogPosition, RequestId, Version};
use understudy_protocol::store::{Saved, Stored};
use understudy_protocol::time::Instant;

const ALL: usize = usize::MAX;

/// `what` is one of log, objects, dedup, orphans, position.
pub fn show(machine: &Machine, what: &str) -> Result<Vec<String>, String> {
    let saved = saved(machine)?;
    let generation = saved.meta.live.generation;
    let (store, node) = (&machine.store, machine.node);
    let lines: Result<Vec<String>, _> = match what {
        "log" => store
            .records(SHARD, generation, Version::ZERO, ALL)
            .map(|records| records.iter().map(record).collect()),
        "objects" => store
            .objects_after(SHARD, generation, None, ALL)
            .map(|page| {
                let line = |(key, o)| {
                    let stored: &understudy_protocol::object::Object = &o;
                    let last = stored.last;
                    format!(
                        "{}, last {} {}",
                        object(&key, Some(stored)),
                        last.pair,
                        request_id(last.request)
                    )
                };
                page.items.into_iter().map(line).collect()
            }),
        "dedup" => store.dedup_after(SHARD, generation, None, ALL).map(|page| {
            let line = |(id, entry): &(RequestId, understudy_protocol::dedup::DedupEntry)| match id
                .sequence
                .0
            {
                0 => dedup(*id, entry),
                _ => format!("{}: {}", dedup(*id, entry), outcome(&entry.outcome)),
            };
            page.items.iter().map(line).collect()
        }),
        "orphans" => store.orphans(SHARD, None, ALL).map(|page| {
            let line = |orphan: &understudy_protocol::store::Orphan| {
                format!(
                    "{}, epochs {}",
                    record(&orphan.record),
                    positions(&orphan.epoch_starts)
                )
            };
            page.items.iter().map(line).collect()
        }),
        "position" => return Ok(vec![position(machine, &saved)]),
        _ => {
            return Err(format!(
                "'{what}' cannot be shown; log, objects, dedup, orphans, position can"
            ));
        }
    };
    let lines = lines.map_err(|error| error.to_string())?;
    let head = match lines.is_empty() {
        true => format!("n{node} {what}: empty"),
        false => format!("n{node} {what}:"),
    };
    Ok(std::iter::once(head)
        .chain(lines.into_iter().map(|line| format!("  {line}")))
        .collect())
}

/// Formats the replica's staleness, by its own clock.
pub fn age(machine: &Machine, now: Instant) -> Result<String, String> {
    let node = machine.node;
    Ok(match machine.age(now) {
        Some(age) => format!("n{node} is {} ms old at most", age.as_millis()),
        None => format!("n{node} does not know how old it is"),
    })
}

/// Formats the result of an outcome lookup for a request.
pub fn request(machine: &Machine, id: RequestId, now: Instant) -> Result<String, String> {
    let (node, name) = (machine.node, request_id(id));
    Ok(match machine.find(now, id)? {
        (Some(entry), _) => format!("n{node} has {name} at {}", entry.position),
        (None, true) => format!("n{node} may have forgotten {name}"),
        (None, false) => format!("n{node} has nothing of {name}, and forgot nothing of it"),
    })
}

/// Reads the saved state from a clone of the store, because opening a shard resets its batch numbering.
fn saved(machine: &Machine) -> Result<Saved, String> {
    machine
        .store
        .clone()
        .open_shard(SHARD)
        .map_err(|error| error.to_string())
}

fn position(machine: &Machine, saved: &Saved) -> String {
    let node = machine.node;
    let meta = &saved.meta;
    let durable = end(saved);
    let mut text = match &machine.replica {
        None => format!("n{node} is down, on disk {durable}"),
        Some(replica) => {
            let report = replica.report();
            let role = match (report.serving, replica.primary_epoch()) {
                (Some(epoch), _) => format!("serves epoch {epoch}"),
                (None, Some(epoch)) => format!("takes over epoch {epoch}"),
                (None, None) => format!("followed in epoch {}", report.followed),
            };
            format!("n{node} at {}, on disk {durable}, {role}", report.position)
        }
    };
    text += &format!(
        ", promise {}, epochs {}",
        meta.promise,
        positions(&meta.live.epoch_starts)
    );
    if meta.live.base != LogPosition::ZERO {
        text += &format!(", log after {}", meta.live.base);
    }
    if let Some(staging) = &meta.staging {
        let what = staging
            .delta_since
            .map_or("a full copy".to_string(), |since| {
                format!("a delta since {since}")
            });
        text += &format!(
            ", {what} beside it: {} to come",
            progress(&staging.progress)
        );
    }
    if saved.orphans > 0 {
        text += &format!(", orphans {}", saved.orphans);
    }
    let reported = machine.replica.as_ref().map(|it| it.report().orphans);
    match reported.filter(|reported| *reported < saved.orphans) {
        Some(reported) => format!("{text}, of which it reports {reported}"),
        None => text,
    }
}

fn end(saved: &Saved) -> LogPosition {
    saved
        .last
        .as_ref()
        .map_or(saved.meta.live.base, |last| last.position)
}

/// Returns one line that says that the replicas are equal, or which parts differ from the first replica.
pub fn compare(machines: &[&Machine]) -> Result<String, String> {
    let [first, others @ ..] = machines else {
        return Err("two copies or more can be compared".to_string());
    };
    let expected = contents(first)?;
    let mut diffs = Vec::new();
    for other in others {
        let actual = contents(other)?;
        let parts = [
            ("end of log", actual.end != expected.end),
            ("checksum", actual.checksum != expected.checksum),
            ("objects", actual.objects != expected.objects),
            ("dedup", actual.dedup != expected.dedup),
        ];
        let parts = list(parts.iter().filter(|part| part.1), ", ", |part| {
            part.0.to_string()
        });
        if !parts.is_empty() {
            diffs.push(format!(
                "n{} differs from n{}: {parts}",
                other.node, first.node
            ));
        }
    }
    match diffs.is_empty() {
        true => Ok(format!(
            "alike at {}: checksum, objects ({}), dedup ({})",
            expected.end, expected.counts.0, expected.counts.1
        )),
        false => Ok(diffs.join("; ")),
    }
}

#[derive(PartialEq)]
struct Contents {
    end: LogPosition,
    checksum: u64,
    objects: String,
    dedup: String,
    counts: (usize, usize),
}

fn contents(machine: &Machine) -> Result<Contents, String> {
    let saved = saved(machine)?;
    let generation = saved.meta.live.generation;
    let to_text = |error: understudy_protocol::store::StoreError| error.to_string();
    let objects = machine
        .store
        .objects_after(SHARD, generation, None, ALL)
        .map_err(to_text)?
        .items;
    let dedup = machine
        .store
        .dedup_after(SHARD, generation, None, ALL)
        .map_err(to_text)?
        .items;
    Ok(Contents {
        end: end(&saved),
        checksum: saved
            .last
            .as_ref()
            .map_or(saved.meta.live.base_checksum, |last| last.checksum),
        counts: (objects.len(), dedup.len()),
        objects: format!("{objects:?}"),
        dedup: format!("{dedup:?}"),
    })
}
