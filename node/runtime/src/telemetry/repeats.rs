//! Rate limits for repeated log lines, from our code and from libraries alike.
//!
//! A line at INFO or above is written only if two token buckets allow it: the bucket of its exact text, and the bucket of the
//! statement that logs it. The first stops identical lines early, so that they do not use up the allowance of other lines from the
//! same statement. The second stops lines that differ only in a timestamp or a counter. Suppressed lines are counted, and a summary
//! quotes the last one. DEBUG and TRACE are never limited, because an operator who enables them wants every line.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const SAME_TEXT: Rate = Rate {
    burst: 5,
    interval: Duration::from_secs(60),
};
/// The burst covers an event that logs one line for each of many shards or nodes.
const OUR_STATEMENT: Rate = Rate {
    burst: 100,
    interval: Duration::from_secs(10),
};
/// Libraries log each failed attempt, so the first few lines say everything.
const LIBRARY_STATEMENT: Rate = Rate {
    burst: 5,
    interval: Duration::from_secs(60),
};
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// Longer lines are compared and quoted by their beginning.
const TEXT_BYTES_MAX: usize = 2_000;

#[derive(Clone, Copy)]
struct Rate {
    /// Lines that may come at once.
    burst: u32,
    /// The time in which the bucket regains one line.
    interval: Duration,
}

impl Rate {
    /// A bucket is stored as the time at which it is full again. Returns that time after one more line, or `None` if it is empty.
    fn take(self, full_at: Option<Instant>, now: Instant) -> Option<Instant> {
        let full_at = full_at.map_or(now, |at| at.max(now)) + self.interval;
        (full_at <= now + self.interval * self.burst).then_some(full_at)
    }
}

/// The layer that suppresses lines. Clones share their buckets.
#[derive(Clone, Default)]
pub(super) struct RepeatLimiter(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Bounded by the number of log statements in the program.
    statements: HashMap<Identifier, (&'static Metadata<'static>, Statement)>,
    suppressed_total: u64,
}

#[derive(Default)]
struct Statement {
    full_at: Option<Instant>,
    /// Buckets that are not full. Only a written line adds one, so the statement's rate bounds their number.
    texts: HashMap<String, Instant>,
    /// Since the last summary.
    suppressed: u64,
    last_suppressed: String,
}

impl RepeatLimiter {
    /// Starts the thread that logs the summaries. The thread ends after the last clone of the limiter is dropped.
    pub(super) fn start() -> std::io::Result<RepeatLimiter> {
        let limiter = RepeatLimiter::default();
        let state = Arc::downgrade(&limiter.0);
        let thread = std::thread::Builder::new().name("log-summaries".to_string());
        thread.spawn(move || {
            loop {
                std::thread::sleep(SUMMARY_INTERVAL);
                let Some(state) = state.upgrade() else { return };
                RepeatLimiter(state).log_summaries();
            }
        })?;
        Ok(limiter)
    }

    pub(super) fn suppressed_total(&self) -> u64 {
        self.0.lock().suppressed_total
    }

    /// Logs one line for each statement that was suppressed since the last call, at that statement's level.
    pub(super) fn log_summaries(&self) {
        for (metadata, count, last) in self.take_suppressed() {
            let source = metadata.target();
            macro_rules! summary {
                ($level:ident) => {
                    tracing::$level!(count, source, last, "suppressed repeated log lines")
                };
            }
            match *metadata.level() {
                Level::ERROR => summary!(error),
                Level::WARN => summary!(warn),
                _ => summary!(info),
            }
        }
    }

    fn take_suppressed(&self) -> Vec<(&'static Metadata<'static>, u64, String)> {
        let mut state = self.0.lock();
        let statements = state.statements.values_mut();
        statements
            .filter(|(_, statement)| statement.suppressed > 0)
            .map(|(metadata, statement)| {
                let count = std::mem::take(&mut statement.suppressed);
                let last = std::mem::take(&mut statement.last_suppressed);
                (*metadata, count, last)
            })
            .collect()
    }
}

impl<S: Subscriber> Layer<S> for RepeatLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || metadata.target() == module_path!() {
            return true;
        }
        let rate = match metadata.target().starts_with("understudy") {
            true => OUR_STATEMENT,
            false => LIBRARY_STATEMENT,
        };
        // Formatting runs the fields' own code, so it happens outside the lock.
        let text = text_of(event);
        let mut state = self.0.lock();
        let entry = state.statements.entry(metadata.callsite());
        let (_, statement) = entry.or_insert_with(|| (metadata, Statement::default()));
        let admitted = statement.admit(text, rate, Instant::now());
        state.suppressed_total += u64::from(!admitted);
        admitted
    }
}

impl Statement {
    fn admit(&mut self, text: String, rate: Rate, now: Instant) -> bool {
        let text_bucket = SAME_TEXT.take(self.texts.get(&text).copied(), now);
        let (Some(text_full_at), Some(full_at)) = (text_bucket, rate.take(self.full_at, now))
        else {
            self.suppressed += 1;
            self.last_suppressed = text;
            return false;
        };
        self.full_at = Some(full_at);
        self.texts.retain(|_, full_at| *full_at > now);
        self.texts.insert(text, text_full_at);
        true
    }
}

fn text_of(event: &Event<'_>) -> String {
    let mut text = String::new();
    event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
        // Writing to a string fails only if the value's own formatting does.
        let _ = match field.name() {
            "message" => write!(text, "{value:?} "),
            name => write!(text, "{name}={value:?} "),
        };
    });
    let mut end = text.trim_end().len().min(TEXT_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::layer::SubscriberExt;

    #[derive(Clone, Default)]
    struct Recorded(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for Recorded {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let line = format!("{} {}", event.metadata().level(), text_of(event));
            self.0.lock().push(line);
        }
    }

    fn logged(work: impl FnOnce(&RepeatLimiter)) -> Vec<String> {
        let (limiter, lines) = (RepeatLimiter::default(), Recorded::default());
        let registry = tracing_subscriber::registry().with(limiter.clone());
        tracing::subscriber::with_default(registry.with(lines.clone()), || work(&limiter));
        std::mem::take(&mut *lines.0.lock())
    }

    #[test]
    fn a_flood_from_a_library_becomes_a_few_lines_and_one_summary() {
        let lines = logged(|limiter| {
            for attempt in 0..1_000 {
                tracing::warn!(target: "openraft::replication", attempt, "heartbeat failed");
            }
            assert_eq!(limiter.suppressed_total(), 995);
            limiter.log_summaries();
            limiter.log_summaries();
        });
        assert_eq!(lines.len(), 6, "{lines:?}");
        assert_eq!(
            lines[5],
            "WARN suppressed repeated log lines count=995 source=\"openraft::replication\" last=\"heartbeat failed attempt=999\""
        );
    }

    #[test]
    fn an_identical_line_does_not_crowd_out_other_lines() {
        let lines = logged(|_| {
            for node in std::iter::repeat_n(1, 1_000).chain([2]) {
                tracing::warn!(node, "connection failed");
            }
            tracing::error!("disk failed");
        });
        assert_eq!(
            lines[4..],
            [
                "WARN connection failed node=1",
                "WARN connection failed node=2",
                "ERROR disk failed"
            ]
        );
    }

    #[test]
    fn debug_lines_are_not_limited() {
        let lines = logged(|_| (0..1_000).for_each(|_| tracing::debug!("tick")));
        assert_eq!(lines.len(), 1_000);
    }

    #[test]
    fn a_flood_that_lasts_a_day_is_written_at_the_steady_rate_in_bounded_memory() {
        let start = Instant::now();
        let written = |text: fn(u64) -> String| {
            let mut statement = Statement::default();
            let seconds = (0..=86_400).filter(|second| {
                let now = start + Duration::from_secs(*second);
                statement.admit(text(*second), OUR_STATEMENT, now)
            });
            let count = seconds.count();
            assert!(statement.texts.len() <= 10);
            count
        };
        assert_eq!(written(|_| "the same".to_string()), 5 + 1_440);
        assert_eq!(written(|second| second.to_string()), 100 + 8_640);
    }

    #[test]
    fn a_long_line_is_truncated_between_characters() {
        let lines = logged(|_| tracing::info!("{}", "€".repeat(TEXT_BYTES_MAX)));
        assert_eq!(lines, [format!("INFO {}", "€".repeat(TEXT_BYTES_MAX / 3))]);
    }
}
