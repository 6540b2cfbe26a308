//! One stream to a server, and what the subscriber says on it: where it stands, and what it says to the updates that are offered there.

use super::keeper::Stop;
use super::offered::Offered;
use super::status::Status;
use crate::object::wire_pair;
use crate::transport::progress::Transfer;
use futures::{Stream, StreamExt, stream};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tonic::Streaming;
use understudy_proto::limits::OPEN_UPDATES_MAX;
use understudy_proto::v1::subscribe_request::{Kind as Say, Report};
use understudy_proto::v1::subscribe_response::Kind as Heard;
use understudy_proto::v1::{SubscribeRequest, SubscribeResponse};

/// How long a server may take to hear that the subscriber ends.
const LEAVE_LIMIT: Duration = Duration::from_secs(1);
/// What waits to be sent: a report, and what is said to open updates.
pub const TO_SAY_MAX: usize = 2 * OPEN_UPDATES_MAX;
/// The tag of the last report.
const LEAVING: u64 = u64::MAX;

/// A stream that a server gave.
pub struct OpenStream {
    pub began: Instant,
    say: mpsc::Sender<Say>,
    pub heard: Streaming<SubscribeResponse>,
    pub transfer: Transfer,
    pub offered: Offered,
    /// Why the keeper cannot go on.
    pub given_up: oneshot::Receiver<Stop>,
}

impl OpenStream {
    pub fn new(
        say: mpsc::Sender<Say>,
        heard: Streaming<SubscribeResponse>,
        transfer: Transfer,
        given_up: oneshot::Receiver<Stop>,
    ) -> OpenStream {
        OpenStream {
            began: Instant::now(),
            say,
            heard,
            transfer,
            offered: Offered::default(),
            given_up,
        }
    }

    /// Says where the subscriber stands, and what it said to open updates: a new primary has to hear that again.
    pub fn report(&self, status: &Status) {
        let tag = self.began.elapsed().as_millis() as u64;
        let awaited = status.missing.as_ref().or(status.coming.as_ref());
        let awaited = awaited.map(String::as_str);
        let answers = self
            .offered
            .answers(&status.answers, awaited, Instant::now());
        self.say(Say::Report(report(status, tag)));
        answers
            .into_iter()
            .map(Say::Answer)
            .for_each(|answer| self.say(answer));
    }

    fn say(&self, kind: Say) {
        // With no room the server does not read: it hears the next one, or is left.
        let _ = self.say.try_send(kind);
    }

    /// The subscriber ends: it is not to be asked about what is opened later.
    pub async fn leave(mut self, status: &watch::Sender<Status>) {
        let (answers, report) = {
            let status = status.borrow();
            // What it has not checked is not refused: it may be back in time.
            let answers = self.offered.answers(&status.answers, None, self.began);
            (answers, report(&status, LEAVING))
        };
        answers
            .into_iter()
            .map(Say::Answer)
            .for_each(|answer| self.say(answer));
        self.say(Say::Report(Report {
            leaves: true,
            ..report
        }));
        let is_heard = |message: SubscribeResponse| matches!(message.kind, Some(Heard::Standing(standing)) if standing.tag == LEAVING);
        let heard = async {
            while let Ok(Some(message)) = self.heard.message().await {
                if is_heard(message) {
                    return;
                }
            }
        };
        // Else it is asked until it was silent for too long.
        let _ = timeout(LEAVE_LIMIT, heard).await;
    }
}

fn report(status: &Status, tag: u64) -> Report {
    let shows = status.values.as_ref();
    Report {
        tag,
        has: Some(wire_pair(status.newest)),
        shows: shows.map(|values| wire_pair(values.version())),
        rejected: status.refusal().cloned().unwrap_or_default(),
        leaves: false,
    }
}

/// The first message, and what is said behind it.
pub fn requests(
    begin: Say,
    said: mpsc::Receiver<Say>,
) -> impl Stream<Item = SubscribeRequest> + Send {
    let request = |kind: Say| SubscribeRequest { kind: Some(kind) };
    let rest = stream::unfold(said, |mut said| async move {
        let next = said.recv().await?;
        Some((next, said))
    });
    stream::iter([begin]).chain(rest).map(request)
}
