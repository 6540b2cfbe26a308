//! One watch: its options, and how far it has got.

use super::outbox::Format;
use super::page::{KeyRange, Page, owned_bounds};
use std::ops::RangeInclusive;
use understudy_etcd::Keys;
use understudy_etcd::messages::etcdserverpb::WatchCreateRequest;
use understudy_etcd::messages::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_etcd::revision;
use understudy_proto::LogPosition;

#[derive(Debug)]
pub struct WatchState {
    /// The id that the client knows.
    pub id: i64,
    pub keys: KeyRange,
    /// Events before this revision were sent, or are not wanted. It only advances while the watch is behind.
    pub next: i64,
    pub format: Format,
    /// Whether the watch had events in the current progress interval.
    pub had_events: bool,
    pub wants_progress: bool,
    pub wants_deletions: bool,
    wants_puts: bool,
}

impl WatchState {
    pub fn new(id: i64, req: &WatchCreateRequest, message_bytes_max: usize) -> WatchState {
        let excludes = |kind| req.filters().any(|filter| filter == kind);
        WatchState {
            id,
            keys: owned_bounds(&Keys::new(&req.key, &req.range_end)),
            next: req.start_revision,
            format: Format {
                with_previous: req.prev_kv,
                fragment_bytes: match req.fragment {
                    true => message_bytes_max,
                    false => usize::MAX,
                },
            },
            had_events: false,
            wants_progress: req.progress_notify,
            wants_deletions: !excludes(FilterType::Nodelete),
            wants_puts: !excludes(FilterType::Noput),
        }
    }

    /// Returns whether progress up to `at` may be reported. The client resumes after `at` when it reconnects, so the
    /// watch must not start later than that.
    pub fn has_begun(&self, at: LogPosition) -> bool {
        self.next <= revision::of(at) + 1
    }

    /// Returns the indexes of the page's events that the watch wants.
    pub fn select(&self, page: &Page, revisions: RangeInclusive<i64>) -> Vec<usize> {
        let mut selected = page.select(&self.keys, revisions);
        selected.retain(|index| match page.events[*index].1.r#type() {
            EventType::Put => self.wants_puts,
            EventType::Delete => self.wants_deletions,
        });
        selected
    }
}
