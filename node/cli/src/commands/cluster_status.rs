//! `understudy cluster status`: prints the state of the cluster, and its problems with their remedies.

use super::client::Context;
use super::cluster::{count_or_dash, manager_json};
use super::exit::{CommandError, CommandResult, Exit};
use super::namespace_sizes::growth_notes;
use super::output::Rows;
use super::show::or_dash;
use crate::status_figures::{in_doubt_text, leader_text, running_nodes, voters};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use understudy_client::proto::ClusterId;
use understudy_client::proto::member_name;
use understudy_client::{Class, Cluster, v1};

/// Longer than an election, and longer than the time lost by first trying a minority of managers that hangs.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(context: &Context, cluster: &Cluster, stale: bool) -> CommandResult {
    let (status, unconfirmed) = status_or_stale(cluster).await?;
    let id = ClusterId::from_slice(&status.cluster_id).map(|id| id.to_string());
    let is_current = unconfirmed.is_none() && status.leader != 0;
    let growth = match is_current {
        true => growth_notes(&context.client, cluster).await,
        false => Vec::new(),
    };
    let document = json!({
        "cluster_id": id,
        "revision": status.revision,
        "leader": status.leader,
        "managers": status.managers.iter().map(manager_json).collect::<Vec<_>>(),
        "nodes_up": status.nodes_up,
        "nodes_draining": status.nodes_draining,
        "nodes_total": status.nodes_total,
        "namespaces": status.namespaces,
        "shards_total": status.shards_total,
        "shards_without_primary": status.shards_without_primary,
        "shards_short_of_copies": status.shards_short_of_copies,
        "shards_below_min_in_sync": status.shards_below_min_in_sync,
        "shards_degraded": status.shards_degraded,
        "degraded_links": status.degraded_links.iter().map(degraded_link_json).collect::<Vec<_>>(),
        "open_cuts": status.open_cuts,
        "orphans": status.orphans,
        "transactions_in_doubt": status.transactions_in_doubt.map(|it| json!({ "count": it.count, "oldest_ms": it.oldest_ms })),
        "log_holds": status.log_holds.iter().map(log_hold_json).collect::<Vec<_>>(),
        "last_backup_age_ms": status.last_backup_age_ms,
        "missing": status.missing,
        "problems": status.problems.iter().map(problem_json).collect::<Vec<_>>(),
        "certificates_ending": status.certificates_ending,
        "feature_level": status.feature_level.as_ref().map(feature_level_json),
        "grants": status.grants,
        "confirmed": unconfirmed.is_none() && !stale,
        "growth": growth,
    });
    context.output.print(&document, || {
        rows(&status, id.as_deref(), &growth, is_current)
    })?;
    unconfirmed.map_or(Ok(Exit::Done), Err)
}

/// `is_current` is false without a leader, because only the leader notices that a node has failed.
fn rows(
    status: &v1::StatusResponse,
    id: Option<&str>,
    growth: &[String],
    is_current: bool,
) -> Rows {
    let health = |text| match is_current {
        true => text,
        false => "unknown".to_string(),
    };
    let level = status.feature_level.as_ref();
    let facts = [
        ("cluster", id.unwrap_or("not founded yet").to_string()),
        ("managers", managers_text(status)),
        ("nodes", health(nodes_text(status))),
        ("namespaces", status.namespaces.to_string()),
        ("shards", health(shards_text(status))),
        ("open cuts", health(status.open_cuts.to_string())),
        ("orphans", health(orphans_text(status))),
        ("revision", status.revision.to_string()),
        ("grants", grants_text(status.grants)),
        (
            "feature level",
            or_dash(level.map(feature_level_text).unwrap_or_default()),
        ),
    ];
    let in_doubt = status.transactions_in_doubt.iter();
    let in_doubt = in_doubt.map(|it| format!("{} {}", it.count, in_doubt_text(it)));
    let backup = status
        .last_backup_age_ms
        .map(|ms| format!("began {} ago", time_span(ms)));
    let holds = status.log_holds.iter().map(log_hold_text);
    let blockers = level.into_iter().flat_map(|level| &level.waits_for);
    let blockers = blockers.map(|why| ("level waits for", why.clone()));
    let missing = status.missing.iter().map(|why| ("missing", why.clone()));
    let ending = status.certificates_ending.iter();
    let ending = ending.map(|why| ("certificate", why.clone()));
    Rows::facts(
        facts
            .into_iter()
            .chain(in_doubt.map(|text| ("transactions", health(text))))
            .chain(backup.map(|text| ("last backup", text)))
            .chain(holds.map(|text| ("log hold", text)))
            .chain(growth.iter().map(|text| ("growth", text.clone())))
            .chain(blockers)
            .chain(missing)
            .chain(ending),
    )
}

/// Returns the status. If no majority of the managers confirms it, returns one manager's possibly stale view, with the
/// error to report.
async fn status_or_stale(
    cluster: &Cluster,
) -> Result<(v1::StatusResponse, Option<CommandError>), CommandError> {
    let failed = |error| CommandError::of("asking for the cluster's status", &error);
    let why = match cluster.clone().retry_for(STATUS_TIMEOUT).status().await {
        Ok(status) => return Ok((status, None)),
        Err(error) if error.class() != Class::Unavailable => return Err(failed(error)),
        Err(error) => error.to_string(),
    };
    let stale = cluster.clone().stale().status().await.map_err(failed)?;
    let error = CommandError::new(
        Exit::Unavailable,
        "no majority of the managers answers",
        format!("{why}; what is shown is one manager's copy, and may be old"),
        "start the managers that are away, or repair the network between them",
    );
    Ok((stale, Some(error)))
}

fn managers_text(status: &v1::StatusResponse) -> String {
    let (voters, leader) = (voters(status), leader_text(status));
    let distant = status
        .managers
        .iter()
        .filter(|m| !m.round_trip_advice.is_empty());
    let distant = match distant
        .map(|m| member_name::manager(m.id, &m.name))
        .collect::<Vec<_>>()
        .join(", ")
    {
        distant if distant.is_empty() => distant,
        distant => {
            format!(
                "; too far away for Raft's settings: {distant}, see `understudy cluster managers list`"
            )
        }
    };
    let silent = status
        .managers
        .iter()
        .filter(|it| it.responds == Some(false));
    let silent = if_any(silent.count() as u64, "not responding");
    match status.leader {
        0 => format!("{voters}, {leader}"),
        _ => format!("{voters}, {leader}{silent}{distant}"),
    }
}

fn nodes_text(status: &v1::StatusResponse) -> String {
    let running = running_nodes(status);
    let draining = if_any(status.nodes_draining.into(), "draining");
    format!("{running} of {} up{draining}", status.nodes_total)
}

fn shards_text(status: &v1::StatusResponse) -> String {
    let degraded = if_any(status.shards_degraded, "degraded");
    let blocked = if_any(status.shards_below_min_in_sync, "below min_in_sync");
    format!(
        "{}, {} without a primary, {} short of copies{degraded}{blocked}",
        status.shards_total, status.shards_without_primary, status.shards_short_of_copies
    )
}

/// Formats a further count of a list, or nothing if the count is zero.
fn if_any(count: u64, label: &str) -> String {
    match count {
        0 => String::new(),
        _ => format!(", {count} {label}"),
    }
}

fn log_hold_json(hold: &v1::LogHold) -> Value {
    json!({
        "name": hold.name,
        "namespace": Some(&hold.namespace).filter(|it| !it.is_empty()),
        "age_ms": hold.age_ms,
        "remaining_ms": hold.remaining_ms,
        "bytes_max": Some(hold.bytes_max).filter(|it| *it > 0),
    })
}

fn log_hold_text(hold: &v1::LogHold) -> String {
    let (age, remaining) = (time_span(hold.age_ms), time_span(hold.remaining_ms));
    let limit = match hold.bytes_max {
        0 => String::new(),
        bytes => format!(", except in shards where that exceeds {bytes} bytes"),
    };
    format!(
        "{}: keeps the last {age}{limit}; ends in {remaining}",
        hold.name
    )
}

fn time_span(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

fn problem_json(problem: &v1::Problem) -> Value {
    json!({ "condition": problem.condition, "text": problem.text, "commands": problem.commands })
}

fn degraded_link_json(link: &v1::DegradedLink) -> Value {
    json!({
        "from_node": link.from_node,
        "to_node": link.to_node,
        "address": link.address,
        "cause": link.cause,
        "copies": link.copies,
    })
}

fn grants_text(on: Option<bool>) -> String {
    let text = match on {
        Some(true) => "on",
        Some(false) => "off: whoever can connect may do everything, until `understudy grants on`",
        None => "",
    };
    or_dash(text.to_string())
}

/// Formats the orphan count, which excludes nodes that are down and disks that were replaced.
fn orphans_text(status: &v1::StatusResponse) -> String {
    let known = count_or_dash(status.orphans);
    match status.open_cuts > 0 {
        true => format!("{known}, and maybe more on the disks that the open cuts wait for"),
        false => known,
    }
}

fn feature_level_text(info: &v1::FeatureLevel) -> String {
    let (level, newest) = (info.level, info.newest);
    match level {
        _ if newest > level => format!(
            "{level}; it rises to {newest} when all members know it, and then there is no way back to an older version"
        ),
        1 => level.to_string(),
        _ => format!("{level}; there is no way back to a version that does not know it"),
    }
}

fn feature_level_json(info: &v1::FeatureLevel) -> Value {
    let by_id = |levels: &HashMap<u64, u32>| {
        // A member that does not respond has level 0, which is shown as null.
        let entry =
            |(id, level): (&u64, &u32)| (id.to_string(), json!((*level > 0).then_some(*level)));
        levels.iter().map(entry).collect::<BTreeMap<_, _>>()
    };
    json!({
        "level": info.level,
        "newest": info.newest,
        "max": (info.max > 0).then_some(info.max),
        "managers": by_id(&info.managers),
        "nodes": by_id(&info.nodes),
        "waits_for": info.waits_for,
    })
}
