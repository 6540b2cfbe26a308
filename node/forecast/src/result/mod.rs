//! The results of a scenario: the measurements of each run, the forecast computed from them, and its output formats.

mod figures;
mod forecast;
mod gauge;
mod html;
mod measured;
mod series;
mod table;
mod times;

pub use figures::{FIGURES, Figure, MissedBound, Needs};
pub use forecast::{
    Choice, Flow, Forecast, OverTime, Overload, Response, SiteResponse, Staleness, TrafficRates,
};
pub use gauge::Gauge;
pub use html::html;
pub use measured::{
    Blocked, Component, DuringOutages, Measured, Resource, SiteTimes, Traffic, Verdict,
};
pub use series::{PerSecond, Series};
pub use table::{Table, by_site, costs, number, summary};
pub use times::{Times, interval};
