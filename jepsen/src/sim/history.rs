//! The history that the clients observed, one JSON line per event: an invocation, and later `ok`, `failed` or
//! `unknown`.
//!
//! An unknown outcome is never reported as failed, because the operation may have taken effect. Lines are in time
//! order. Every world that runs a workload writes this format, and every history checker reads it.

use crate::sim::workload::Step;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    Invoke,
    Ok,
    Failed,
    Unknown,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Line {
    pub index: u64,
    /// The time since the start of the run.
    pub time_us: u64,
    pub client: u64,
    pub kind: EventKind,
    /// The request id of an update.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub request: Option<String>,
    pub step: Step,
    /// The result of an `ok`, or the reason for another outcome.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub result: Option<String>,
    /// The log position (epoch, version) in the response.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pair: Option<String>,
}

/// The lines of one run.
#[derive(Clone, Debug, Default)]
pub struct History {
    lines: Vec<Line>,
}

impl History {
    /// Appends the line and assigns its index.
    pub fn push(&mut self, mut line: Line) {
        line.index = self.lines.len() as u64;
        self.lines.push(line);
    }

    pub fn lines(&self) -> &[Line] {
        &self.lines
    }

    pub fn count(&self, kind: EventKind) -> usize {
        self.lines.iter().filter(|line| line.kind == kind).count()
    }

    /// Serializes the history as JSON Lines.
    pub fn to_json_lines(&self) -> String {
        let mut text = String::new();
        for line in &self.lines {
            text += &serde_json::to_string(line).expect("a line is serializable");
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_round_trips_through_json_lines() {
        let mut history = History::default();
        history.push(Line {
            index: 9,
            time_us: 12,
            client: 1,
            kind: EventKind::Ok,
            request: Some("c:1".to_string()),
            step: Step::Again,
            result: None,
            pair: Some("1.2".to_string()),
        });
        let text = history.to_json_lines();
        let line: Line = serde_json::from_str(text.trim()).unwrap();
        assert_eq!(line, history.lines()[0]);
        assert_eq!(line.index, 0);
    }
}
