//! Parses the operations on a lock.

use crate::fields::{as_list, require_no_argument};
use crate::history::{InputError, Operation, Outcome, Value};
use crate::models::unknown_function;

/// An operation with its parsed meaning and its times.
#[derive(Clone, Copy)]
pub struct Step<'a> {
    pub number: u32,
    pub operation: &'a Operation,
    pub observed: Observation,
    pub began_ns: i64,
    pub ended_ns: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Observation {
    Acquired(Grant),
    PerhapsAcquired,
    Read(Option<i64>),
    Renewed(i64),
    /// The lease has ended, although the lock may remain visible a little longer.
    NotRenewed(i64),
    Released(i64),
    NotReleased(i64),
    PerhapsReleased(i64),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    pub holder: i64,
    pub token: i64,
    pub ttl_ns: i64,
}

/// Parses an operation. Returns `None` if it gives no information.
pub fn step<'a>(
    number: u32,
    name: &str,
    operation: &'a Operation,
) -> Result<Option<Step<'a>>, InputError> {
    let invalid = |what: &str| InputError::at(operation.end_line.max(operation.line), what);
    let holder = || {
        operation
            .asked
            .as_int()
            .ok_or_else(|| invalid("no holder is named"))
    };
    if matches!(name, "acquire" | "read") {
        require_no_argument(operation)?;
    }
    let observed = match (name, operation.outcome, &operation.answered) {
        ("acquire", Outcome::Unknown, _) => Observation::PerhapsAcquired,
        ("release", Outcome::Unknown, _) => Observation::PerhapsReleased(holder()?),
        ("acquire" | "read" | "renew" | "release", Outcome::Failed | Outcome::Unknown, _) => {
            return Ok(None);
        }
        ("acquire", _, response) => match as_list(response) {
            Some([Value::Int(holder), Value::Int(token), Value::Int(ms @ 1..)]) => {
                Observation::Acquired(Grant {
                    holder: *holder,
                    token: *token,
                    ttl_ns: ms.saturating_mul(1_000_000),
                })
            }
            _ => return Err(invalid("acquire must return [holder token ms] with ms > 0")),
        },
        ("read", _, Value::Nil) => Observation::Read(None),
        ("read", _, Value::Int(holder)) => Observation::Read(Some(*holder)),
        ("read", ..) => return Err(invalid("a read is answered with a holder, or nil")),
        ("renew", _, Value::Bool(true)) => Observation::Renewed(holder()?),
        ("renew", _, Value::Bool(false)) => Observation::NotRenewed(holder()?),
        ("release", _, Value::Bool(true)) => Observation::Released(holder()?),
        ("release", _, Value::Bool(false)) => Observation::NotReleased(holder()?),
        ("renew" | "release", ..) => return Err(invalid("the answer is neither true nor false")),
        _ => {
            return Err(unknown_function(
                name,
                operation,
                "acquire, renew, release, read",
            ));
        }
    };
    let ended_ns = match operation.outcome {
        Outcome::Ok => operation.end_time_ns,
        _ => Some(i64::MAX),
    };
    let times = operation.time_ns.zip(ended_ns);
    let (began_ns, ended_ns) = times.ok_or_else(|| invalid("leases are judged by times"))?;
    Ok(Some(Step {
        number,
        operation,
        observed,
        began_ns,
        ended_ns,
    }))
}

/// Returns the indexes of the steps' operations, each once.
pub fn numbers(steps: &[&Step]) -> Vec<u32> {
    let mut numbers: Vec<u32> = steps.iter().map(|step| step.number).collect();
    numbers.sort_unstable();
    numbers.dedup();
    numbers
}

impl Step<'_> {
    pub fn grant(&self) -> Option<Grant> {
        match self.observed {
            Observation::Acquired(grant) => Some(grant),
            _ => None,
        }
    }
}

impl Observation {
    /// Whether the holder had the lock at some point during the operation.
    pub fn shows_holder(self) -> bool {
        matches!(
            self,
            Self::Acquired(_) | Self::Read(Some(_)) | Self::Renewed(_) | Self::Released(_)
        )
    }

    pub fn holder(self) -> Option<i64> {
        match self {
            Observation::PerhapsAcquired => None,
            Observation::Read(holder) => holder,
            Observation::Acquired(Grant { holder, .. })
            | Observation::Renewed(holder)
            | Observation::NotRenewed(holder)
            | Observation::Released(holder)
            | Observation::NotReleased(holder)
            | Observation::PerhapsReleased(holder) => Some(holder),
        }
    }
}
