//! Turns the files of the command line into histories.
//!
//! Files with call and return times are parts of one history. Files of events are separate histories, unless `--merge`
//! is given. Each file is read only once, because it may be a pipe.

use crate::history::{History, InputError, ReadOptions, Source, Value};
use rustc_hash::FxHashSet;
use std::path::PathBuf;

/// A history with the name of its file or files.
pub(super) struct Input {
    pub name: String,
    pub history: History,
}

/// An error with the file that its line belongs to.
pub(super) struct Unusable {
    pub file: String,
    pub error: InputError,
}

impl Unusable {
    pub fn new(name: &str, source: &Source, error: InputError) -> Unusable {
        let (file, line) = source.locate(error.line);
        Unusable {
            file: file.unwrap_or(name).to_string(),
            error: InputError::at(line, source.resolve(&error.what)),
        }
    }
}

type Loaded = Result<Input, Unusable>;

/// Returns the number of histories, and an iterator that loads one at a time.
pub(super) fn load<'a>(
    paths: &'a [PathBuf],
    options: &'a ReadOptions,
    merge: bool,
) -> (usize, Box<dyn Iterator<Item = Loaded> + 'a>) {
    let read = |path: &PathBuf| {
        let name = path.display().to_string();
        match History::read(path, options) {
            Ok(history) => Ok(Input { name, history }),
            Err(error) => Err(Unusable { file: name, error }),
        }
    };
    let mut files = paths.iter().map(read).peekable();
    // The first file with operations decides.
    let undecided: Vec<Loaded> =
        std::iter::from_fn(|| files.next_if(|file| has_intervals(file).is_none())).collect();
    let intervals = files.peek().and_then(has_intervals) == Some(true);
    let files = undecided.into_iter().chain(files).map(move |file| {
        if merge || has_intervals(&file) != Some(!intervals) {
            return file;
        }
        let what = "some files have events and others have call and return times; pass --merge if they are one history";
        Err(Unusable { file: file?.name, error: InputError::at(0, what) })
    });
    match merge || (intervals && paths.len() > 1) {
        true => (1, Box::new(std::iter::once(merged(files)))),
        false => (paths.len(), Box::new(files)),
    }
}

fn has_intervals(file: &Loaded) -> Option<bool> {
    let history = &file.as_ref().ok()?.history;
    (!history.operations.all.is_empty()).then_some(history.has_intervals)
}

fn merged(files: impl Iterator<Item = Loaded>) -> Loaded {
    let mut history = History::default();
    let mut names = Vec::new();
    for file in files {
        let file = file?;
        let added = history.merge(file.name.clone(), file.history);
        added.map_err(|error| Unusable::new(&file.name, &history.source, error))?;
        names.push(file.name);
    }
    let name = names.join(", ");
    match history.finish_merge() {
        Ok(()) => Ok(Input { name, history }),
        Err(error) => Err(Unusable::new(&name, &history.source, error)),
    }
}

/// Recognizes separately checked files that look like the logs of one run's clients.
#[derive(Default)]
pub(super) struct ClientLogs {
    /// The processes of the files so far.
    seen: FxHashSet<Value>,
}

impl ClientLogs {
    /// Returns a warning if the history has one process, or shares none with the earlier files.
    pub fn observe(&mut self, history: &History) -> Option<&'static str> {
        let operations = history.operations.all.iter();
        let processes: FxHashSet<Value> = operations
            .map(|operation| history.source.process(operation.process))
            .collect();
        let warning = match processes.len() {
            0 => None,
            1 if !processes.contains(&Value::Nil) || !self.seen.is_empty() => Some(
                "this history names at most one process; if other clients logged to other files, check all files together with --merge",
            ),
            _ if !self.seen.is_empty() && self.seen.is_disjoint(&processes) => Some(
                "this file shares no process with the earlier ones, and was checked separately; if they are one run, pass --merge",
            ),
            _ => None,
        };
        self.seen.extend(processes);
        warning
    }
}
