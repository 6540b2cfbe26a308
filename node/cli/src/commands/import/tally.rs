//! Counts the results of an import's entries, prints their errors, and ends with the summary and the advice.

use super::identity::Identity;
use super::lanes::{EntryResult, Status};
use super::sender::{LineError, Stop};
use crate::commands::bytes::to_text;
use crate::commands::exit::{Exit, one_line};
use crate::commands::output::{Output, Rows, note};
use serde_json::json;

/// The maximum number of errors that are printed. Further ones are only counted.
const ERRORS_SHOWN_MAX: u64 = 1_000;
/// The same for lines that replace earlier ones.
const REPLACED_SHOWN_MAX: u64 = 10;

#[derive(Default)]
pub struct Tally {
    pub lines: u64,
    pub loaded: u64,
    pub failed: u64,
    duplicates: u64,
    /// The loaded lines whose expiry time was over.
    expired: u64,
    /// The loaded objects that replaced an earlier line with the same key.
    replaced: u64,
    /// The numbers that turned out to be ambiguous after their rows were sent.
    ambiguous: u64,
    errors: u64,
    /// Whether the outcome of some line is unknown.
    has_unknown: bool,
    /// The reason why the import stopped, with its exit status.
    pub stop: Option<(Stop, Exit)>,
    /// The first line that the stop has left unfinished.
    first_unfinished: Option<u64>,
    /// The last line with an `add` or an `append`, or 0.
    last_cumulative: u64,
}

impl Tally {
    pub fn record(&mut self, done: EntryResult) {
        let line = done.line;
        if done.is_cumulative {
            self.last_cumulative = self.last_cumulative.max(line);
        }
        match done.status {
            Status::Loaded { is_duplicate } => {
                self.loaded += 1;
                self.expired += u64::from(done.is_expired);
                self.duplicates += u64::from(is_duplicate);
                if let Some(key) = done.replaces {
                    self.on_replaced(line, &key);
                }
            }
            Status::Failed(LineError { error, stop, .. }) => {
                self.failed += 1;
                self.has_unknown |= error.exit == Exit::Unknown;
                if let Some(stop) = stop {
                    self.stop.get_or_insert((stop, error.exit));
                    self.on_unfinished(line);
                }
                if stop == Some(Stop::Deleted) {
                    self.on_deleted();
                }
                self.print_error(&format!("{error:#}"));
            }
            Status::Skipped => self.on_unfinished(line),
            Status::Ambiguous { count, why } => {
                self.ambiguous += count;
                self.print_error(&format!("error: line {line}: {why}"));
            }
        }
    }

    /// The deletion of the namespace outweighs all other results, because no line's effect remains.
    pub fn on_deleted(&mut self) {
        self.stop = Some((Stop::Deleted, Exit::NotFound));
    }

    fn on_replaced(&mut self, line: u64, key: &[u8]) {
        self.replaced += 1;
        if self.replaced <= REPLACED_SHOWN_MAX {
            let key = to_text(key);
            note!("warning: line {line} replaces an earlier line with the key '{key}'");
        }
    }

    fn on_unfinished(&mut self, line: u64) {
        self.first_unfinished = Some(self.first_unfinished.map_or(line, |first| first.min(line)));
    }

    fn print_error(&mut self, text: &str) {
        self.errors += 1;
        if self.errors <= ERRORS_SHOWN_MAX {
            note!("{}", one_line(text));
        }
    }

    /// Returns the line from which a new import can continue. There is none if that could repeat an `add` or `append`.
    fn go_on_at_line(&self) -> Option<u64> {
        let is_interrupted = matches!(self.stop, Some((Stop::Interrupted, _)));
        self.first_unfinished
            .filter(|line| is_interrupted && self.last_cumulative < *line)
    }

    pub fn report(self, output: Output, identity: &Identity) -> Exit {
        self.print_advice(identity);
        let document = json!({
            "request_id": identity.id.to_string(),
            "lines": self.lines,
            "loaded": self.loaded,
            "duplicates": self.duplicates,
            "failed": self.failed,
            "expired": self.expired,
            "replaced": self.replaced,
            "ambiguous": self.ambiguous,
            "go_on_at_line": self.go_on_at_line(),
        });
        output.print_done(&document, || {
            let mut rows = Rows::new(["LINES", "LOADED", "DUPLICATES", "FAILED"]);
            rows.row(
                [self.lines, self.loaded, self.duplicates, self.failed].map(|n| n.to_string()),
            );
            rows
        });
        match (self.stop, self.errors) {
            (Some((Stop::Deleted, exit)), _) => exit,
            _ if self.has_unknown => Exit::Unknown,
            (Some((_, exit)), _) => exit,
            (None, 0) => Exit::Done,
            (None, _) => Exit::Failed,
        }
    }

    fn print_advice(&self, identity: &Identity) {
        let id = identity.id;
        if self.expired > 0 {
            note!(
                "note: {} lines had already expired, so their keys have no object, unless expiry is paused",
                self.expired
            );
        }
        if self.replaced > 0 {
            note!(
                "warning: lines that replaced an earlier line with the same key: {}; to keep all, delete the imported objects, and give each line its own key. For rows of a table or of another database, name fields that are unique together: --key FIELD,FIELD",
                self.replaced
            );
        }
        if self.errors > ERRORS_SHOWN_MAX {
            note!("error: {} more errors", self.errors - ERRORS_SHOWN_MAX);
        }
        match self.stop {
            Some((Stop::Interrupted, _)) => note!(
                "error: the import stopped; correct the cause, and repeat the command with the same input and --request-id {id}"
            ),
            Some((Stop::Expired, _)) => {
                note!("error: the import stopped, because its id has expired")
            }
            Some((Stop::Deleted, _)) => note!(
                "error: the import stopped, because its namespace was deleted together with the loaded lines; a new namespace of that name may have received some of the later lines"
            ),
            // In a repeated import, a line that fails now may have run earlier.
            None if identity.is_new && self.failed > 0 && self.last_cumulative > 0 => note!(
                "note: import the corrected lines by themselves; a new import of the whole input would run each `add` and `append` again"
            ),
            None => {}
        }
    }
}
