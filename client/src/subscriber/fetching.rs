//! Downloads the missing large files that a state or an open update refers to. An *open update*, or *offer*, is a write
//! that waits for the subscribers' consent. Files are requested one at a time on the current stream. Meanwhile, new
//! open updates queue in order.

use super::files::{Content, PieceOutcome};
use crate::object::request_id;
use bytes::Bytes;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use understudy_proto::RequestId;
use understudy_proto::limits::OPEN_UPDATES_MAX;
use understudy_proto::v1::subscribe_request::{Kind as Say, Want};
use understudy_proto::v1::subscribe_response::{FilePart, Offer};

/// After this time without a part, a file is requested again. A server continues a transfer that it has already
/// started.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// The retry delay after a server reported a missing part, or after the download had the wrong hash.
const RETRY_AFTER_ERROR: Duration = Duration::from_secs(60);

/// If downloads have blocked new states for this long, the subscriber finishes the current state and skips newer ones
/// until then.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(600);

/// The current download, and the open updates that wait for it.
#[derive(Default)]
pub struct Fetching {
    outbox: Option<mpsc::Sender<Say>>,
    download: Option<Download>,
    /// The time since which states have waited for files, including on earlier streams.
    pub waiting_since: Option<Instant>,
    /// Open updates that have not been processed yet.
    offers: VecDeque<Offer>,
    /// The files of the first open update.
    offer_files: Vec<Arc<Content>>,
}

struct Download {
    key: Bytes,
    content: Arc<Content>,
    /// The time of the request, or of the last part received.
    last_progress: Instant,
    error: Option<String>,
}

impl Fetching {
    /// Starts over on a new stream, on which all files are requested again.
    pub fn restart(&mut self, outbox: mpsc::Sender<Say>) {
        *self = Fetching {
            outbox: Some(outbox),
            waiting_since: self.waiting_since,
            ..Fetching::default()
        };
    }

    /// Requests a file that a state waits for.
    pub fn request_for_state(&mut self, key: &Bytes, content: &Arc<Content>) {
        self.waiting_since.get_or_insert_with(Instant::now);
        self.request(key, content);
    }

    /// Whether states have waited for too long, and the current download is still making progress.
    pub fn is_overdue(&self) -> bool {
        let waited = self.waiting_since.map(|since| since.elapsed());
        waited.is_some_and(|waited| waited >= OVERDUE_AFTER) && !self.is_stuck()
    }

    /// Whether the current download has failed or stalled.
    pub fn is_stuck(&self) -> bool {
        let download = self.download.as_ref();
        download.is_some_and(|download| {
            download.error.is_some() || download.last_progress.elapsed() >= RETRY_AFTER
        })
    }

    pub fn is_downloading(&self, content: &Content) -> bool {
        let download = self.download.as_ref();
        download.is_some_and(|download| download.content.of == content.of)
    }

    /// Requests the missing part of a file, unless it is already being downloaded.
    pub fn request(&mut self, key: &Bytes, content: &Arc<Content>) {
        let in_progress = self.download.as_ref().filter(|download| {
            let delay = match download.error {
                Some(_) => RETRY_AFTER_ERROR,
                None => RETRY_AFTER,
            };
            download.content.of == content.of && download.last_progress.elapsed() < delay
        });
        if in_progress.is_some() {
            return;
        }
        let want = Want {
            key: key.clone(),
            sha256: content.of.hash.to_bytes(),
            from: content.here(),
        };
        // A full outbox means that the server is not reading. The request is retried with the next report.
        let outbox = self.outbox.as_ref();
        let is_sent = outbox.is_some_and(|outbox| outbox.try_send(Say::Want(want)).is_ok());
        self.download = is_sent.then(|| Download {
            key: key.clone(),
            content: content.clone(),
            last_progress: Instant::now(),
            error: None,
        });
    }

    /// Stores a received part. Returns true if the file is now complete.
    pub fn on_part(&mut self, part: &FilePart) -> io::Result<bool> {
        // Ignore parts of a file that is no longer needed.
        let Some(download) = self
            .download
            .as_mut()
            .filter(|download| part.sha256[..] == download.content.of.hash.0)
        else {
            return Ok(false);
        };
        download.last_progress = Instant::now();
        if !part.missing.is_empty() {
            download.error = Some(part.missing.clone());
            return Ok(false);
        }
        match download.content.take(part.at, &part.data)? {
            PieceOutcome::Coming => {}
            PieceOutcome::Wrong => {
                download.error = Some("the content does not match its hash".to_string());
            }
            PieceOutcome::Whole => {
                self.download = None;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Clears a failed download after a new publication, which may have made the file available.
    pub fn clear_failure(&mut self) {
        self.download.take_if(|download| download.error.is_some());
    }

    /// Clears the download when no file is missing.
    pub fn clear_download(&mut self) {
        self.download = None;
    }

    /// Returns human-readable texts for the current download: its progress, and its error if any.
    pub fn describe(&self) -> Option<(String, Option<String>)> {
        let download = self.download.as_ref()?;
        let key = String::from_utf8_lossy(&download.key)
            .escape_debug()
            .to_string();
        let (received, total) = (
            download.content.here() >> 20,
            download.content.of.bytes.div_ceil(1 << 20),
        );
        let error = download.error.as_ref();
        let error = error.map(|why| format!("the file '{key}' cannot be downloaded: {why}"));
        Some((
            format!("the file '{key}' is on its way: {received} of {total} MiB are here"),
            error,
        ))
    }

    // ---- open updates

    /// Queues an open update. Fails if too many are queued.
    pub fn queue(&mut self, offer: Offer) -> Result<(), String> {
        if self.offers.len() >= OPEN_UPDATES_MAX {
            return Err(format!(
                "more than {OPEN_UPDATES_MAX} updates are offered at once"
            ));
        }
        self.offers.push_back(offer);
        Ok(())
    }

    pub fn first_offer(&self) -> Option<&Offer> {
        self.offers.front()
    }

    /// Keeps a file of the first open update alive until that update is dequeued.
    pub fn hold(&mut self, content: &Arc<Content>) {
        if !self
            .offer_files
            .iter()
            .any(|held| Arc::ptr_eq(held, content))
        {
            self.offer_files.push(content.clone());
        }
    }

    /// Dequeues the first open update, with its files.
    pub fn take_offer(&mut self) -> Option<(Offer, Vec<Arc<Content>>)> {
        let offer = self.offers.pop_front()?;
        Some((offer, std::mem::take(&mut self.offer_files)))
    }

    /// Removes an update that is no longer open. Returns false if it was not queued.
    pub fn remove_offer(&mut self, update: RequestId) -> bool {
        let is_match = |offer: &Offer| offer.update.as_ref().and_then(request_id) == Some(update);
        let old_len = self.offers.len();
        if self.offers.front().is_some_and(is_match) {
            self.offer_files.clear();
        }
        self.offers.retain(|offer| !is_match(offer));
        self.offers.len() < old_len
    }

    /// Drops the queue when a full state arrives. The server offers the open updates again after that state.
    pub fn clear_offers(&mut self) {
        self.offers.clear();
        self.offer_files.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::super::files::Files;
    use super::*;
    use understudy_proto::large_file::{FileHash, LargeFile};

    #[test]
    fn a_file_is_requested_once_per_stream() {
        let files = Files::default();
        let content = files.of(LargeFile::new(FileHash([3; 32]), 3 << 20).unwrap());
        let key = Bytes::from("all/x");
        let (mut fetching, (outbox, mut sent)) = (Fetching::default(), mpsc::channel(4));
        fetching.restart(outbox.clone());
        fetching.request(&key, &content);
        fetching.request(&key, &content);
        let Ok(Say::Want(want)) = sent.try_recv() else {
            panic!("it is wanted");
        };
        assert_eq!((&want.key, want.from), (&key, 0));
        assert!(sent.try_recv().is_err());

        let part = |number: u64, missing: &str| FilePart {
            sha256: want.sha256.clone(),
            at: number << 20,
            data: vec![0; 1 << 20].into(),
            missing: missing.to_string(),
        };
        assert!(!fetching.on_part(&part(0, "")).unwrap());
        let text = fetching.describe().unwrap();
        assert_eq!(
            text.0,
            "the file 'all/x' is on its way: 1 of 3 MiB are here"
        );
        let other = FilePart {
            sha256: vec![4; 32].into(),
            ..part(1, "")
        };
        assert!(!fetching.on_part(&other).unwrap() && content.here() == 1 << 20);
        fetching.restart(outbox);
        fetching.request(&key, &content);
        assert!(matches!(sent.try_recv(), Ok(Say::Want(want)) if want.from == 1 << 20));

        // All parts arrive, but the hash does not match.
        fetching.on_part(&part(1, "")).unwrap();
        assert!(!fetching.on_part(&part(2, "")).unwrap() && !content.is_whole());
        assert!(fetching.describe().unwrap().1.unwrap().contains("its hash"));
        fetching.request(&key, &content);
        assert!(sent.try_recv().is_err(), "not at once");
    }
}
