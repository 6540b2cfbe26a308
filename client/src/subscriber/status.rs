//! The status of a subscription. Its thread and its stream write the status, and its handle reads it.

use super::values::Values;
use crate::error::{AttemptError, Error};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use understudy_proto::{LogPosition, RequestId};

#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The state that the application uses.
    pub values: Option<Values>,
    /// The number of states handed to the application so far.
    pub generation: u64,
    /// The position of the newest local state.
    pub newest: LogPosition,
    /// The application's reason for rejecting the newest state.
    pub rejected: Option<String>,
    /// The local problem that has prevented the check of the newest state.
    pub check_error: Option<String>,
    /// Whether the subscriber has caught up with the state that the server had when the stream started.
    pub caught_up: bool,
    pub fresh: Option<FreshAt>,
    /// The human-readable progress of the current large-file download.
    pub download: Option<String>,
    /// The error of that download.
    pub download_error: Option<String>,
    /// The number of large-file parts received so far.
    pub parts_received: u64,
    /// The votes on updates that wait for consent.
    pub votes: Vec<Vote>,
    /// The error that currently prevents updates.
    pub error: Option<Error>,
    /// Whether that error is a refusal that another server would repeat.
    pub is_refused: bool,
    /// The version whose installation the application has confirmed. `None` if the application does not confirm versions.
    pub installed: Option<LogPosition>,
    /// The reason why the application could not install the newest accepted state.
    pub install_error: Option<String>,
}

impl Status {
    /// Returns the reason why the newest state is not in use, as reported to servers.
    pub fn refusal(&self) -> Option<&String> {
        let hindered = self.check_error.as_ref();
        self.rejected
            .as_ref()
            .or(hindered)
            .or(self.install_error.as_ref())
            .or(self.download_error.as_ref())
    }

    /// Returns the reason why no updates arrive at the moment.
    pub fn blocking_error(&self) -> Option<Error> {
        let file = self.download_error.as_ref().or(self.download.as_ref());
        let local_error = self
            .check_error
            .as_ref()
            .or(file)
            .map(|why| Error::Unavailable(AttemptError::Lost(why.clone())));
        self.error.clone().or(local_error)
    }
}

/// The vote on an open update: the application's verdict, or the error that prevented its check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vote {
    pub update: RequestId,
    /// The log position of the record that opened the update.
    pub opened: LogPosition,
    /// The reason for declining, or `None` to accept.
    pub refusal: Option<String>,
}

/// The time at which a state was known to be current.
#[derive(Clone, Copy, Debug)]
pub struct FreshAt {
    /// `None` if that time was before this process started.
    pub instant: Option<Instant>,
    pub unix_ms: u64,
}

impl FreshAt {
    pub fn new(instant: Instant) -> FreshAt {
        let ago = instant.elapsed().as_millis() as u64;
        FreshAt {
            instant: Some(instant),
            unix_ms: unix_ms().saturating_sub(ago),
        }
    }

    /// Returns the larger age of two clocks: the monotonic clock stops during a suspend, and the wall clock can be
    /// adjusted.
    pub fn age(&self) -> Option<Duration> {
        let wall_age = unix_ms().checked_sub(self.unix_ms);
        let wall_age = wall_age.map(Duration::from_millis);
        self.instant.map(|instant| instant.elapsed()).max(wall_age)
    }
}

fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}
