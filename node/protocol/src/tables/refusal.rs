//! The errors with which the tables reject a command, and their conversion to client failures.
//!
//! Refusals are cached in the tables. So the texts in their fields are replicated state, which managers of all versions
//! should compute alike.

use serde::{Deserialize, Serialize};
use std::fmt;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::ids::{NodeId, Revision};
use understudy_proto::limits;

/// The reason why a command was rejected without any change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    Invalid {
        field: String,
        why: String,
    },
    TooMany {
        field: String,
        limit: u64,
    },
    NotFound {
        what: String,
    },
    AlreadyExists {
        what: String,
    },
    /// The compare-and-set failed. Carries the current revision.
    Changed {
        revision: Revision,
    },
    NotAllowed {
        why: String,
    },
    /// A live process with another store has this name.
    NodeNameTaken {
        name: String,
        node: NodeId,
    },
    /// A node of another name has that store.
    StoreTaken {
        name: String,
        node: NodeId,
    },
    ClientIdRefused {
        table_time_ms: u64,
        future: bool,
        why: String,
    },
    /// The id was used with another command.
    IdReused,
    /// The response for this id is no longer cached. The command may have run.
    Expired,
    Unimplemented {
        what: String,
    },
}

/// The maximum length of a text in a refusal.
const TEXT_BYTES_MAX: usize = 1_024;

impl Refusal {
    pub(super) fn truncated(mut self) -> Refusal {
        let text = match &mut self {
            Refusal::Invalid { why: text, .. }
            | Refusal::NotFound { what: text }
            | Refusal::AlreadyExists { what: text }
            | Refusal::NotAllowed { why: text }
            | Refusal::ClientIdRefused { why: text, .. }
            | Refusal::Unimplemented { what: text }
            | Refusal::NodeNameTaken { name: text, .. }
            | Refusal::StoreTaken { name: text, .. } => text,
            Refusal::TooMany { .. }
            | Refusal::Changed { .. }
            | Refusal::IdReused
            | Refusal::Expired => return self,
        };
        if text.len() > TEXT_BYTES_MAX {
            let mut ends = (0..=TEXT_BYTES_MAX).rev();
            let end = ends.find(|end| text.is_char_boundary(*end));
            text.truncate(end.unwrap_or_default());
            text.push_str("...");
        }
        self
    }
}

pub(super) fn invalid(field: &str, why: &str) -> Refusal {
    Refusal::Invalid {
        field: field.to_string(),
        why: why.to_string(),
    }
}

pub(super) fn not_allowed(why: &str) -> Refusal {
    Refusal::NotAllowed {
        why: why.to_string(),
    }
}

pub(super) fn not_found(what: String) -> Refusal {
    Refusal::NotFound { what }
}

pub(super) fn too_many(field: &str, limit: usize) -> Refusal {
    Refusal::TooMany {
        field: field.to_string(),
        limit: limit as u64,
    }
}

pub(super) fn check_count(field: &str, count: usize, limit: usize) -> Result<(), Refusal> {
    match count <= limit {
        true => Ok(()),
        false => Err(too_many(field, limit)),
    }
}

/// The check of a compare-and-set. Passes if no revision is expected.
pub(super) fn expect_revision(
    expected: Option<Revision>,
    current: Revision,
) -> Result<(), Refusal> {
    match expected {
        Some(expected) if expected != current => Err(Refusal::Changed { revision: current }),
        _ => Ok(()),
    }
}

/// Validates the name of a namespace, site, node or binding.
pub(super) fn check_name(field: &str, name: &str) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > limits::NAME_BYTES_MAX {
        return Err(invalid(field, "has to have 1 to 255 bytes"));
    }
    if name.chars().any(char::is_control) {
        return Err(invalid(field, "has a control character"));
    }
    Ok(())
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Invalid { field, why } => write!(f, "{field} {why}"),
            Refusal::TooMany { field, limit } => write!(f, "{field}: the limit is {limit}"),
            Refusal::NotFound { what } => write!(f, "there is no {what}"),
            Refusal::AlreadyExists { what } => write!(f, "{what} exists already"),
            Refusal::Changed { revision } => {
                write!(
                    f,
                    "it changed meanwhile and has revision {revision}: look again"
                )
            }
            Refusal::NotAllowed { why } => f.write_str(why),
            Refusal::NodeNameTaken { name, node } => write!(
                f,
                "a live process with another data folder has the name {name} (node {node}): stop it, wait until it \
                 is down, or choose another name"
            ),
            Refusal::StoreTaken { name, node } => write!(
                f,
                "this data folder belongs to {name} (node {node}): keep that name or use an empty folder"
            ),
            Refusal::ClientIdRefused { why, .. } => write!(f, "the client id is refused: {why}"),
            Refusal::IdReused => f.write_str("the request id was used with another command"),
            Refusal::Expired => f.write_str("the answer under this request id is no longer kept"),
            Refusal::Unimplemented { what } => write!(f, "this version does not have {what} yet"),
        }
    }
}

/// The failure metadata key for the name of the node that owns the data directory.
pub const DIR_OF: &str = "folder_of";
/// The failure metadata key for the current revision after a failed compare-and-set.
pub const REVISION: &str = "revision";

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        let text = refusal.to_string();
        match refusal {
            Refusal::Invalid { field, .. } => Failure::field(&field, text),
            Refusal::TooMany { field, limit } => Failure::no(Reason::TooLarge, text)
                .with("field", field)
                .with("limit", limit.to_string()),
            Refusal::NotFound { .. } => Failure::no(Reason::NotFound, text),
            Refusal::AlreadyExists { .. } | Refusal::NodeNameTaken { .. } => {
                Failure::no(Reason::AlreadyExists, text)
            }
            Refusal::StoreTaken { name, .. } => {
                Failure::no(Reason::AlreadyExists, text).with(DIR_OF, name)
            }
            Refusal::Changed { revision } => {
                Failure::no(Reason::NotAllowed, text).with(REVISION, revision.to_string())
            }
            Refusal::NotAllowed { .. } => Failure::no(Reason::NotAllowed, text),
            Refusal::ClientIdRefused {
                table_time_ms,
                future,
                ..
            } => {
                let make = if future {
                    Failure::no
                } else {
                    Failure::unknown
                };
                make(Reason::ClientIdRefused, text).with("table_time_ms", table_time_ms.to_string())
            }
            Refusal::IdReused => Failure::no(Reason::RequestIdReused, text),
            Refusal::Expired => Failure::unknown(Reason::RequestExpired, text),
            Refusal::Unimplemented { .. } => Failure::no(Reason::Unimplemented, text),
        }
    }
}
