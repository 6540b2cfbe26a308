//! Exports how close a process is to the limits that time or growth can reach. One alert covers all of them.

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use std::fmt;
use std::sync::Arc;

/// The name, the usage and the maximum of a limit.
pub type LimitUsage = (&'static str, usize, usize);

type Source = Box<dyn Fn() -> Option<Vec<LimitUsage>> + Send + Sync>;

#[derive(Clone, Default)]
pub(super) struct Limits(pub Arc<Mutex<Vec<Source>>>);

impl fmt::Debug for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Limits")
    }
}

impl Collector for Limits {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let limits = Vec::from_iter(self.0.lock().iter().filter_map(|source| source()).flatten());
        let metrics = [
            (
                "limit_used",
                "Usage of a limit that time or growth can reach",
            ),
            ("limit_max", "The maximum for understudy_limit_used"),
        ];
        for (index, (name, help)) in metrics.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (limit, used, max) in &limits {
                family
                    .encode_family(&[("limit", *limit)])?
                    .encode_gauge([used, max][index])?;
            }
        }
        Ok(())
    }
}
