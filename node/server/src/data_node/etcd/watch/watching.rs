//! One watch: its event filters, and how its events are split into fragments.

use bytes::Bytes;
use prost::Message;
use understudy_etcd::Keys;
use understudy_etcd::messages::etcdserverpb::WatchCreateRequest;
use understudy_etcd::messages::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd::messages::mvccpb::Event;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_proto::LogPosition;

/// The maximum size of the events in one response, if the client accepts fragments.
const FRAGMENT_BYTES: usize = 1024 * 1024;

#[derive(Debug)]
pub struct WatchState {
    /// The id that the client knows.
    pub id: i64,
    /// The half-open key range, in the shard's encoding.
    pub keys: (Bytes, Bytes),
    /// The first revision that is still to be sent.
    pub from: i64,
    pub wants_progress: bool,
    wants_puts: bool,
    wants_deletions: bool,
    wants_previous: bool,
    accepts_fragments: bool,
}

impl WatchState {
    pub fn new(id: i64, req: &WatchCreateRequest) -> WatchState {
        let (from, to) = Keys::new(&req.key, &req.range_end).bounds();
        let excludes = |kind| req.filters().any(|filter| filter == kind);
        WatchState {
            id,
            // The keys are copied, because a slice would keep the connection's whole buffer alive.
            keys: (Bytes::copy_from_slice(&from), Bytes::copy_from_slice(&to)),
            from: req.start_revision,
            wants_progress: req.progress_notify,
            wants_puts: !excludes(FilterType::Noput),
            wants_deletions: !excludes(FilterType::Nodelete),
            wants_previous: req.prev_kv,
            accepts_fragments: req.fragment,
        }
    }

    /// Returns whether progress up to `at` may be reported. The client resumes after `at` when it reconnects, so the
    /// watch must not start later than that.
    pub fn has_begun(&self, at: LogPosition) -> bool {
        self.from <= at.version.0 as i64 + 1
    }

    /// Filters the events of complete revisions and groups them into responses: none, one, or several if the client
    /// accepts fragments.
    pub fn fragments<'a>(&self, events: impl Iterator<Item = &'a Event>) -> Vec<Vec<Event>> {
        let (mut parts, mut left) = (Vec::new(), 0);
        for event in events.filter_map(|event| self.filtered(event)) {
            let bytes = event.encoded_len();
            if parts.is_empty() || (self.accepts_fragments && bytes > left) {
                parts.push(Vec::new());
                left = FRAGMENT_BYTES;
            }
            left = left.saturating_sub(bytes);
            parts
                .last_mut()
                .expect("a part was just pushed")
                .push(event);
        }
        parts
    }

    fn filtered(&self, event: &Event) -> Option<Event> {
        let is_wanted = match event.r#type() {
            EventType::Put => self.wants_puts,
            EventType::Delete => self.wants_deletions,
        };
        is_wanted.then(|| Event {
            r#type: event.r#type,
            kv: event.kv.clone(),
            prev_kv: event
                .prev_kv
                .as_ref()
                .filter(|_| self.wants_previous)
                .cloned(),
        })
    }
}
