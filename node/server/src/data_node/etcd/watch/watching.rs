//! One watch: which events it wants, and in which parts.

use bytes::Bytes;
use prost::Message;
use understudy_etcd::Keys;
use understudy_etcd::messages::etcdserverpb::WatchCreateRequest;
use understudy_etcd::messages::etcdserverpb::watch_create_request::FilterType;
use understudy_etcd::messages::mvccpb::Event;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_proto::LogPosition;

/// Of the events in one answer, where the client takes them in parts.
const FRAGMENT_BYTES: usize = 1024 * 1024;

#[derive(Debug)]
pub struct Watching {
    /// As its client knows it.
    pub id: i64,
    /// Of the shard: the first one, and the one after the last.
    pub keys: (Bytes, Bytes),
    /// The first revision that it is still to be told.
    pub from: i64,
    pub wants_progress: bool,
    wants_puts: bool,
    wants_deletions: bool,
    wants_previous: bool,
    takes_parts: bool,
}

impl Watching {
    pub fn new(id: i64, asked: &WatchCreateRequest) -> Watching {
        let (from, to) = Keys::new(&asked.key, &asked.range_end).bounds();
        let leaves_out = |left_out| asked.filters().any(|filter| filter == left_out);
        Watching {
            id,
            // Copies, or each would keep the buffer of its connection.
            keys: (Bytes::copy_from_slice(&from), Bytes::copy_from_slice(&to)),
            from: asked.start_revision,
            wants_progress: asked.progress_notify,
            wants_puts: !leaves_out(FilterType::Noput),
            wants_deletions: !leaves_out(FilterType::Nodelete),
            wants_previous: asked.prev_kv,
            takes_parts: asked.fragment,
        }
    }

    /// Whether it may be told of progress up to there. Its client goes on behind that after a break, so it must not begin later.
    pub fn has_begun(&self, at: LogPosition) -> bool {
        self.from <= at.version.0 as i64 + 1
    }

    /// The events of whole revisions as it gets them: in no answer, in one, or in several where that is allowed.
    pub fn parts<'a>(&self, events: impl Iterator<Item = &'a Event>) -> Vec<Vec<Event>> {
        let (mut parts, mut left) = (Vec::new(), 0);
        for event in events.filter_map(|event| self.wanted(event)) {
            let bytes = event.encoded_len();
            if parts.is_empty() || (self.takes_parts && bytes > left) {
                parts.push(Vec::new());
                left = FRAGMENT_BYTES;
            }
            left = left.saturating_sub(bytes);
            parts.last_mut().expect("one was just put in").push(event);
        }
        parts
    }

    fn wanted(&self, event: &Event) -> Option<Event> {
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
