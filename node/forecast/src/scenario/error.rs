//! Errors in a scenario file.

use std::fmt;

/// One error: its location, the problem, and a spelling suggestion.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScenarioError {
    /// The line number, starting at 1.
    pub line: usize,
    /// The key's full path, such as `link.eu-us.latency_ms`. Empty for a syntax error.
    pub key: String,
    pub problem: String,
    /// A valid key or value that resembles the written one.
    pub nearest: Option<String>,
}

/// All errors of a scenario file, ordered by line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScenarioErrors {
    pub file: String,
    pub list: Vec<ScenarioError>,
}

impl fmt::Display for ScenarioErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.list.iter().enumerate() {
            let end = if index == 0 { "" } else { "\n" };
            write!(f, "{end}{}:{error}", self.file)?;
        }
        Ok(())
    }
}

impl std::error::Error for ScenarioErrors {}

impl fmt::Display for ScenarioError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.line)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        write!(f, "{}", self.problem)?;
        match &self.nearest {
            Some(nearest) => write!(f, "; did you mean `{nearest}`?"),
            None => Ok(()),
        }
    }
}

/// Returns the known string closest to `written`, if any is similar enough.
pub fn nearest<'a>(written: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    // Truncating bounds the time spent on very long input.
    let written: String = written.chars().take(64).collect();
    let distance = |each: &str| strsim::damerau_levenshtein(each, &written);
    let known = known.into_iter().map(|each| (distance(each), each));
    let (distance, each) = known.min()?;
    let alike = distance <= each.len().max(written.len()) / 2;
    alike.then(|| each.to_string())
}
