//! Shows and changes the cluster's settings at run time: its timeouts and intervals, and the cap on its feature level.
//!
//! The tables store the settings and refuse inconsistent values. This file adds the smallest valid lease to such an
//! error.

use crate::manager::services::tables::TablesAccess;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{
    self, ChangeSettingsRequest, ClusterSettings, GetSettingsRequest, RaftSettings,
    SettingsResponse,
};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::tables::clock::request_reset;
use understudy_protocol::tables::{self, Command, SettingsChange, Tables, hold_feature_level};
use understudy_protocol::time::Duration as CoreDuration;

/// A year.
const DURATION_MS_MAX: u64 = 365 * 24 * 3_600 * 1_000;

/// The handlers for the cluster's settings.
pub(super) struct Settings<'a>(pub &'a TablesAccess);

impl Settings<'_> {
    pub(super) async fn show(
        &self,
        req: GetSettingsRequest,
        timeout: Duration,
    ) -> Result<SettingsResponse, Failure> {
        let view = self.0.view(req.stale, timeout).await?;
        Ok(view.with(|tables| self.response(tables)))
    }

    pub(super) async fn change(
        &self,
        req: ChangeSettingsRequest,
        timeout: Duration,
    ) -> Result<SettingsResponse, Failure> {
        let kinds = [
            req.change.is_some(),
            req.hold_logs.is_some(),
            req.record_backup.is_some(),
        ];
        if kinds.iter().filter(|is_set| **is_set).count() > 1 {
            let why = "only one of change, hold_logs and record_backup may be set";
            return Err(Failure::field("change", why));
        }
        if let Some(hold) = req.hold_logs {
            let held = Some(super::log_holds::change(self.0, hold, timeout).await?);
            let response = self.0.group.stale()?.with(|tables| self.response(tables));
            return Ok(SettingsResponse { held, ..response });
        }
        if let Some(backup) = req.record_backup {
            let view = self.0.group.read(timeout).await?;
            let command = view.with(|tables| tables.record_backup(backup.took_ms));
            self.0.commit(None, command, timeout).await?;
            return Ok(view.with(|tables| self.response(tables)));
        }
        let requested = req.change.unwrap_or_default();
        if requested.reset_clock {
            let others = v1::SettingsChange {
                reset_clock: false,
                ..requested
            };
            if others != v1::SettingsChange::default() {
                return Err(Failure::field(
                    "reset_clock",
                    "reset_clock cannot be combined with another setting",
                ));
            }
            let view = self.0.group.read(timeout).await?;
            let record = view.with(Tables::record_wrong_clock);
            self.0.commit(None, record, timeout).await?;
            self.0
                .commit(req.request_id, request_reset(), timeout)
                .await?;
            return self.show(GetSettingsRequest::default(), timeout).await;
        }
        if let Some(max) = requested.feature_level_max {
            let only_cap = v1::SettingsChange {
                feature_level_max: Some(max),
                ..v1::SettingsChange::default()
            };
            if requested != only_cap {
                let why = "feature_level_max has to be changed by itself, without another setting";
                return Err(Failure::field("feature_level_max", why));
            }
            return self.hold_feature_level(req.request_id, max, timeout).await;
        }
        let change = SettingsChange {
            heartbeat_interval: parse_duration(
                "heartbeat_interval_ms",
                requested.heartbeat_interval_ms,
            )?,
            lease: parse_duration("lease_ms", requested.lease_ms)?,
            slower_candidates_wait: parse_duration(
                "slower_candidates_wait_ms",
                requested.slower_candidates_wait_ms,
            )?,
            replace_after: parse_duration("replace_after_ms", requested.replace_after_ms)?,
            ..SettingsChange::default()
        };
        if change == SettingsChange::default() {
            return Err(Failure::field("change", "change names no setting"));
        }
        let command = Command::SetSettings(change.clone());
        let result = self.0.commit(req.request_id, command, timeout).await;
        let view = self.0.group.read(timeout).await;
        match (result, view) {
            (Ok(_), view) => Ok(view?.with(|tables| self.response(tables))),
            (Err(refused), Ok(view)) => {
                Err(view.with(|tables| with_minimum_lease(refused, tables.settings(), &change)))
            }
            (Err(refused), Err(_)) => Err(refused),
        }
    }

    /// Caps the feature level at `max`. A value of 0 removes the cap.
    async fn hold_feature_level(
        &self,
        id: Option<v1::RequestId>,
        max: u32,
        timeout: Duration,
    ) -> Result<SettingsResponse, Failure> {
        let max = (max > 0).then_some(FeatureLevel(max));
        let view = self.0.group.read(timeout).await?;
        view.with(|tables| check_level_cap(tables, max))?;
        match self.0.commit(id, hold_feature_level(max), timeout).await {
            // There was no cap to remove.
            Err(failure) if max.is_none() && failure.reason == Reason::NotFound => {}
            result => {
                result?;
            }
        }
        let view = self.0.group.read(timeout).await?;
        view.with(|tables| {
            check_level_cap(tables, max)?;
            Ok(self.response(tables))
        })
    }

    fn response(&self, tables: &Tables) -> SettingsResponse {
        let own = self.0.group.raft_settings();
        let ms = |duration: Duration| duration.as_millis() as u64;
        SettingsResponse {
            settings: Some(ClusterSettings {
                feature_level_max: tables.feature_level_max().map_or(0, |max| max.0),
                ..to_proto(tables.settings())
            }),
            raft: Some(RaftSettings {
                manager: self.0.group.id(),
                heartbeat_ms: ms(own.heartbeat),
                election_timeout_min_ms: ms(own.election_timeout_min),
                election_timeout_max_ms: ms(own.election_timeout_max),
            }),
            revision: tables.settings().revision.0,
            held: None,
        }
    }
}

/// Describes the change for the audit log.
pub(super) fn describe_change(req: &ChangeSettingsRequest) -> String {
    if let Some(hold) = &req.hold_logs {
        let verb = if hold.duration_ms == 0 { "drop" } else { "set" };
        return format!("{verb} the log hold {}", hold.name);
    }
    if req.record_backup.is_some() {
        return "record a complete backup".to_string();
    }
    let requested = req.change.unwrap_or_default();
    let values = [
        ("heartbeat_interval_ms", requested.heartbeat_interval_ms),
        ("lease_ms", requested.lease_ms),
        (
            "slower_candidates_wait_ms",
            requested.slower_candidates_wait_ms,
        ),
        ("replace_after_ms", requested.replace_after_ms),
        (
            "feature_level_max",
            requested.feature_level_max.map(u64::from),
        ),
    ];
    let changed = values
        .iter()
        .filter_map(|(name, value)| Some(format!(" {name}={}", (*value)?)));
    "change settings:".to_string() + &changed.collect::<String>()
}

/// Converts a setting and limits it, so that no sum of settings can overflow. The tables have tighter limits for most
/// settings.
fn parse_duration(field: &str, ms: Option<u64>) -> Result<Option<CoreDuration>, Failure> {
    match ms {
        Some(ms) if ms > DURATION_MS_MAX => {
            let why = format!("{field} has to be at most {DURATION_MS_MAX}, which is a year");
            Err(Failure::field(field, why))
        }
        ms => Ok(ms.map(CoreDuration::from_millis)),
    }
}

fn to_proto(settings: &tables::ClusterSettings) -> ClusterSettings {
    let ms = |duration: CoreDuration| duration.0 / 1_000;
    ClusterSettings {
        heartbeat_interval_ms: ms(settings.heartbeat_interval),
        lease_ms: ms(settings.lease()),
        lease_derived: settings.lease_set.is_none(),
        lease_longest_ms: ms(settings.lease_longest),
        election_timeout_max_ms: ms(settings.election_timeout_max),
        slower_candidates_wait_ms: ms(settings.slower_candidates_wait),
        replace_after_ms: ms(settings.replace_after),
        suspect_after_ms: ms(settings.suspect_after()),
        down_after_ms: ms(settings.down_after()),
        feature_level_max: 0,
    }
}

fn check_level_cap(tables: &Tables, max: Option<FeatureLevel>) -> Result<(), Failure> {
    let level = tables.feature_level();
    match max.is_some_and(|max| max < level) {
        true => Err(Failure::field(
            "feature_level_max",
            format!("the cluster has risen to feature level {level}, and there is no way back"),
        )),
        false => Ok(()),
    }
}

/// Adds the minimum lease to the error for a lease that is too short. The minimum depends on other settings, which the
/// caller may not have named.
fn with_minimum_lease(
    refused: Failure,
    current: &tables::ClusterSettings,
    change: &SettingsChange,
) -> Failure {
    let is_lease_error =
        refused.reason == Reason::FieldInvalid && refused.message.starts_with("lease ");
    if !is_lease_error {
        return refused;
    }
    let interval = change
        .heartbeat_interval
        .unwrap_or(current.heartbeat_interval);
    let timeout = current.election_timeout_max;
    let minimum = (timeout.scale(2, 1) + interval.scale(2, 1))
        .0
        .div_ceil(1_000);
    let message = format!(
        "{}: at least {minimum} ms with an election timeout of {} ms and an interval of {} ms; set lease_ms in the same change",
        refused.message,
        timeout.0 / 1_000,
        interval.0 / 1_000,
    );
    Failure { message, ..refused }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lease_error_names_the_minimum() {
        let current = tables::ClusterSettings::default();
        let change = SettingsChange {
            heartbeat_interval: Some(CoreDuration::from_millis(10_000)),
            ..SettingsChange::default()
        };
        let refused = Failure::field("lease", "lease has to be at least so long");
        let message = with_minimum_lease(refused, &current, &change).message;
        assert!(message.contains("at least 20600 ms"), "{message}");
        assert!(parse_duration("lease_ms", Some(u64::MAX)).is_err());
        let other = Failure::field("replace_after", "replace_after is wrong");
        assert_eq!(with_minimum_lease(other.clone(), &current, &change), other);
    }
}
