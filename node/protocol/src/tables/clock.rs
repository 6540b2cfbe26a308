//! Records how far the tables' clock is ahead of the cluster time.
//!
//! The two are normally equal. But the tables' clock dates client ids, so it never falls, and a recovery or a restore may
//! advance it. The *lead* is stored in a binding, which managers of every release keep.

use super::bindings::Bindings;
use super::command::Command;
use understudy_proto::ids::Revision;

pub const CLOCK_LEAD: &str = "understudy/clock-lead";
const RESET: &str = "reset";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockLead {
    Unknown,
    Known {
        ms: u64,
        revision: Revision,
    },
    /// The operator has requested that the leader set the cluster time by the wall clocks.
    ResetRequested,
}

impl ClockLead {
    pub(super) fn of(bindings: &Bindings) -> ClockLead {
        let binding = bindings.get(CLOCK_LEAD);
        match binding.and_then(|it| Some((it.endpoints.first()?.as_str(), it.revision))) {
            Some((RESET, _)) => ClockLead::ResetRequested,
            Some((text, revision)) => text
                .parse()
                .map_or(ClockLead::Unknown, |ms| ClockLead::Known { ms, revision }),
            None => ClockLead::Unknown,
        }
    }
}

pub fn record_lead(ms: u64) -> Command {
    bind(ms.to_string())
}

pub fn request_reset() -> Command {
    bind(RESET.to_string())
}

pub fn forget_lead() -> Command {
    Command::Unbind {
        name: CLOCK_LEAD.to_string(),
        revision: None,
    }
}

fn bind(value: String) -> Command {
    Command::Bind {
        name: CLOCK_LEAD.to_string(),
        endpoints: vec![value],
        lease_ms: None,
        revision: None,
    }
}
