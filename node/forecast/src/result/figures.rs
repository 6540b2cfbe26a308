//! The named figures of a forecast, which a scenario can bound in `[want]` and list in `show`.

use super::{Forecast, Response};
use Needs::{Nothing, Outages, Reads, ReplicatedUpdates, Updates};
use serde::Serialize;

pub struct Figure {
    pub name: &'static str,
    /// True if a bound on this figure is a minimum, false if it is a maximum.
    pub at_least: bool,
    /// The precondition for a load to test a bound on this figure.
    pub needs: Needs,
    /// Reads the figure's value from a forecast. The value is infinite if the figure grows for ever.
    pub of: fn(&Forecast) -> Option<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needs {
    Nothing,
    Reads,
    Updates,
    ReplicatedUpdates,
    Outages,
}

/// A bound that a forecast violates, or did not test.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct MissedBound {
    pub figure: &'static str,
    pub wanted: f64,
    /// `None` if the figure has no value because the servers are overloaded, because it grows for ever, or because it was not tested.
    pub got: Option<f64>,
}

const fn at_most(name: &'static str, needs: Needs, of: fn(&Forecast) -> Option<f64>) -> Figure {
    Figure {
        name,
        at_least: false,
        needs,
        of,
    }
}

const fn at_least(name: &'static str, needs: Needs, of: fn(&Forecast) -> Option<f64>) -> Figure {
    Figure {
        name,
        at_least: true,
        needs,
        of,
    }
}

fn reads(forecast: &Forecast) -> Option<&Response> {
    forecast.reads.as_ref()
}

fn updates(forecast: &Forecast) -> Option<&Response> {
    forecast.updates.as_ref()
}

pub static FIGURES: &[Figure] = &[
    at_most("read_mean_ms", Reads, |f| Some(reads(f)?.mean_ms)),
    at_most("read_p50_ms", Reads, |f| Some(reads(f)?.p50_ms)),
    at_most("read_p99_ms", Reads, |f| Some(reads(f)?.p99_ms)),
    at_most("update_mean_ms", Updates, |f| Some(updates(f)?.mean_ms)),
    at_most("update_p50_ms", Updates, |f| Some(updates(f)?.p50_ms)),
    at_most("update_p99_ms", Updates, |f| Some(updates(f)?.p99_ms)),
    at_most("staleness_mean_ms", ReplicatedUpdates, |f| {
        Some(f.staleness.as_ref()?.mean_ms)
    }),
    at_most("staleness_p99_ms", ReplicatedUpdates, |f| {
        Some(f.staleness.as_ref()?.p99_ms)
    }),
    at_most("versions_behind", ReplicatedUpdates, |f| {
        Some(f.staleness.as_ref()?.versions)
    }),
    at_most("on_one_disk", Updates, |f| {
        let is_unbounded = f.overloaded.is_none();
        f.on_one_disk.or(is_unbounded.then_some(f64::INFINITY))
    }),
    at_most("aborted_share", Updates, |f| Some(f.aborted_share)),
    at_most("conflicts_per_s", Updates, |f| Some(f.conflicts_per_s)),
    at_most("busy_share", Nothing, |f| Some(f.busiest().busy)),
    at_most("messages_per_s", Nothing, |f| {
        Some(f.traffic.between_servers.messages_per_s)
    }),
    at_most("packets_per_s", Nothing, |f| {
        Some(f.traffic.between_servers.packets_per_s)
    }),
    at_most("packets_per_s_most", Nothing, |f| {
        Some(f.packets_per_s_most)
    }),
    at_most("bytes_per_s", Nothing, |f| {
        Some(f.traffic.between_servers.bytes_per_s)
    }),
    at_least("transactions_per_s", Nothing, |f| {
        Some(f.transactions_per_s)
    }),
    at_least("answered_in_outages", Outages, |f| f.answered_in_outages),
];

impl Figure {
    /// Returns what the runs lacked to test a bound on this figure, or `None` if they lacked nothing.
    pub fn lack(&self, forecast: &Forecast) -> Option<&'static str> {
        let (is_lacking, what) = match self.needs {
            Nothing => return None,
            Reads => (forecast.reads.is_none(), "no read-only transaction"),
            Updates => (forecast.updates.is_none(), "no update"),
            ReplicatedUpdates => (forecast.staleness.is_none(), "no replicated update"),
            Outages => (
                forecast.answered_in_outages.is_none(),
                "no complete outage under load",
            ),
        };
        // An overload explains by itself why figures are missing.
        (is_lacking && forecast.overloaded.is_none()).then_some(what)
    }

    /// Returns the violation if the forecast does not meet the bound. A bound that was not tested is not met.
    pub fn check_bound(&self, forecast: &Forecast, wanted: f64) -> Option<MissedBound> {
        let got = (self.of)(forecast).filter(|_| self.lack(forecast).is_none());
        let is_met = got.is_some_and(|got| match self.at_least {
            true => got >= wanted,
            false => got <= wanted,
        });
        (!is_met).then_some(MissedBound {
            figure: self.name,
            wanted,
            got: got.filter(|got| got.is_finite()),
        })
    }
}

impl std::fmt::Debug for Figure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Figure({})", self.name)
    }
}
