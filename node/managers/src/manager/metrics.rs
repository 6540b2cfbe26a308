//! A manager's metrics of failovers, leadership, open cuts, backups and limits. No series names a shard.

use super::event_log::HAND_OVER;
use super::failovers::REASONS;
use super::services::cluster::log_holds::list_holds;
use crate::raft::Group;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;
use understudy_proto::v1::FailoverInfo;
use understudy_protocol::tables::{Namespace, Tables};
use understudy_runtime::admin::Admin;
use understudy_runtime::process::Stop;

/// The interval at which the leader is checked. A leadership that is shorter may not be counted.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The bucket bounds in seconds. A failover that waits for a node or for the operator takes minutes.
const DURATION_BOUNDS: [f64; 12] = [
    0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0,
];

/// The completed changes of primaries. Clones share the values.
#[derive(Clone, Debug)]
pub(super) struct FailoverMetrics {
    completed: Family<[(&'static str, String); 1], Counter>,
    durations: Histogram,
}

impl Default for FailoverMetrics {
    fn default() -> FailoverMetrics {
        let metrics = FailoverMetrics {
            completed: Family::default(),
            durations: Histogram::new(DURATION_BOUNDS),
        };
        // Prometheus sees the first failover as an increase only if the series was 0 before.
        for reason in REASONS {
            metrics.count(reason, 0);
        }
        metrics
    }
}

impl FailoverMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let help = "Changes of a shard's primary. Every manager counts all of them";
        registry.register("failovers", help, self.completed.clone());
        let help = "Time from the start of a failover until the shard has a new primary. Planned hand-overs are not included";
        registry.register("failover_duration_seconds", help, self.durations.clone());
    }

    pub fn record(&self, failover: &FailoverInfo) {
        self.count(&failover.reason, 1);
        if let Some(took_ms) = failover.took_ms.filter(|_| failover.reason != HAND_OVER) {
            self.durations.observe(took_ms as f64 / 1e3);
        }
    }

    fn count(&self, reason: &str, failovers: u64) {
        let labels = [("reason", reason.to_string())];
        self.completed.get_or_create(&labels).inc_by(failovers);
    }
}

/// Exports the state of the group, and counts leader changes, until the manager stops.
pub(super) async fn watch(group: Group, admin: Admin, stop: Stop) {
    let (group, changes) = (Arc::new(group), Counter::<u64>::default());
    admin.register(|registry| {
        let help = "Leader elections that this manager has seen, not counting the first one after it started";
        registry.register("leader_changes", help, changes.clone());
        registry.register_collector(Box::new(GroupMetrics(Arc::downgrade(&group))));
    });
    let weak = Arc::downgrade(&group);
    admin.add_limits(move || Some(weak.upgrade()?.stale().ok()?.with(Tables::limits).to_vec()));
    let mut last_term = None;
    while !stop.is_stopping() {
        let view = group.leader();
        if view.leader.is_some()
            && last_term
                .replace(view.term)
                .is_some_and(|last| last != view.term)
        {
            changes.inc();
        }
        tokio::select! {
            () = stop.wait() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

#[derive(Debug)]
struct GroupMetrics(Weak<Group>);

impl Collector for GroupMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(group) = self.0.upgrade() else {
            return Ok(());
        };
        let leads = group.leader().here;
        let help = "1 if this manager is the leader";
        encoder
            .encode_descriptor("manager_is_leader", help, None, MetricType::Gauge)?
            .encode_gauge(&i64::from(leads))?;

        let help = "Shard failovers after which a node's disk may still hold writes that the new primary lacks. Only the leader reports values";
        let mut family = encoder.encode_descriptor("open_cuts", help, None, MetricType::Gauge)?;
        let view = group.stale().ok().filter(|_| leads);
        for (name, cuts) in view.map(|view| view.with(open_cuts)).unwrap_or_default() {
            family
                .encode_family(&[("namespace", name)])?
                .encode_gauge(&cuts)?;
        }
        match group.stale() {
            Ok(view) => view.with(|tables| encode_backups(&mut encoder, tables)),
            Err(_) => Ok(()),
        }
    }
}

fn encode_backups(encoder: &mut DescriptorEncoder<'_>, tables: &Tables) -> fmt::Result {
    let seconds = |ms: u64| ms as f64 / 1e3;
    let help = "Time since the last complete backup began, or 0 if no backup was made";
    encoder
        .encode_descriptor("last_backup_age_seconds", help, None, MetricType::Gauge)?
        .encode_gauge(&seconds(tables.last_backup_age_ms().unwrap_or(0)))?;
    let holds = list_holds(tables);
    let help = "Holds of backups on the logs";
    encoder
        .encode_descriptor("log_holds", help, None, MetricType::Gauge)?
        .encode_gauge(&holds.len())?;
    let help = "Age of the oldest hold of a backup on the logs";
    encoder
        .encode_descriptor("log_hold_age_seconds", help, None, MetricType::Gauge)?
        .encode_gauge(&seconds(
            holds.iter().map(|it| it.age_ms).max().unwrap_or(0),
        ))
}

/// Returns the name of each namespace with its number of open cuts.
fn open_cuts(tables: &Tables) -> Vec<(String, usize)> {
    let count = |namespace: &Namespace| {
        let rows = namespace
            .shard_ids()
            .filter_map(|shard| tables.shard(shard));
        (
            namespace.name.clone(),
            rows.map(|row| row.open_cuts.len()).sum(),
        )
    };
    tables.namespaces().map(count).collect()
}
