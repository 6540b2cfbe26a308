//! Creates, drops and lists the holds of backups on the logs (`tables/backups.rs` in the protocol).

use super::super::tables::TablesAccess;
use std::time::Duration;
use understudy_proto::NamespaceId;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::{LOG_HOLD_MS_MAX, LOG_HOLDS_MAX};
use understudy_proto::v1::{self, HoldLogsRequest, HoldLogsResponse};
use understudy_protocol::features::Feature;
use understudy_protocol::policy::LogHold;
use understudy_protocol::tables::Tables;
use understudy_protocol::tables::backups::{CLOCK_ERROR_MS_MAX, check_hold_name, drop_hold};

/// A record's time may be behind the cluster's, and is set a moment before the record can be read.
const MARGIN_MS: u64 = 2 * CLOCK_ERROR_MS_MAX;

pub(super) async fn change(
    access: &TablesAccess,
    request: HoldLogsRequest,
    timeout: Duration,
) -> Result<HoldLogsResponse, Failure> {
    let view = access.group.read(timeout).await?;
    let now_ms = view.with(|tables| check(tables, &request))?;
    let name = &request.name;
    let hold = LogHold {
        namespace: (request.namespace_id > 0).then_some(NamespaceId(request.namespace_id)),
        since_ms: Some(request.since_ms)
            .filter(|ms| *ms > 0)
            .unwrap_or(now_ms),
        bytes_max: (request.bytes_max > 0).then_some(request.bytes_max),
    };
    let command = match request.duration_ms {
        0 => drop_hold(name),
        duration_ms => hold.command(name, duration_ms),
    };
    match access.commit(None, command, timeout).await {
        Err(failure) if failure.reason == Reason::NotFound => Err(Failure::no(
            Reason::NotFound,
            format!("there is no hold {name}"),
        )),
        committed => committed.map(|_| HoldLogsResponse { now_ms }),
    }
}

/// Returns a time before that of all later records.
fn check(tables: &Tables, request: &HoldLogsRequest) -> Result<u64, Failure> {
    let name = &request.name;
    check_hold_name(name).map_err(|why| Failure::field("name", why))?;
    if request.duration_ms > LOG_HOLD_MS_MAX {
        let why = format!("a hold lasts at most {LOG_HOLD_MS_MAX} ms, which is 31 days");
        return Err(Failure::field("duration_ms", why));
    }
    // Nodes of earlier versions would ignore the hold.
    if !tables.may_use(Feature::LogHolds) {
        let (needed, level) = (Feature::LogHolds.level(), tables.feature_level());
        let why = format!("holds need feature level {needed}, and this cluster has {level}");
        return Err(Failure::no(Reason::NotAllowed, why));
    }
    let others = tables
        .log_holds()
        .filter(|(other, ..)| other != name)
        .count();
    if request.duration_ms > 0 && others >= LOG_HOLDS_MAX {
        return Err(Failure::too_large("holds", others + 1, LOG_HOLDS_MAX));
    }
    Ok(tables.reached_ms().saturating_sub(MARGIN_MS).max(1))
}

pub(in crate::manager) fn list_holds(tables: &Tables) -> Vec<v1::LogHold> {
    let name_of = |id| tables.namespace(id).map(|it| it.name.clone());
    let info = |(name, hold, remaining_ms): (&str, LogHold, u64)| v1::LogHold {
        name: name.to_string(),
        age_ms: tables.reached_ms().saturating_sub(hold.since_ms),
        remaining_ms,
        bytes_max: hold.bytes_max.unwrap_or(0),
        namespace: hold.namespace.and_then(name_of).unwrap_or_default(),
    };
    tables.log_holds().map(info).collect()
}
