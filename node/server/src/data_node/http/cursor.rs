//! The id of a watch's server-sent events, with which a client resumes through `Last-Event-ID`.
//!
//! An id lists the log position of every shard, as the parameter `after` does. A shard is missing from it while the
//! shard's start position is unknown, or if the id would be too long. A resumed watch reports a gap for such a shard,
//! so that no change is missed silently.

use super::headers::single;
use super::params::positions;
use axum::http::HeaderMap;
use std::collections::BTreeMap;
use understudy_client::Event;
use understudy_proto::failure::Failure;
use understudy_proto::{LogPosition, v1};
use understudy_wire as wire;

const HEADER: &str = "Last-Event-ID";
/// The maximum length of an id. Common proxies refuse a header line of more than 8 KiB.
const ID_BYTES_MAX: usize = 6 * 1024;
/// The id that lists no shard. An empty id would make the client omit the header.
const NO_POSITIONS: &str = "none";

/// The log positions up to which a watch's events were sent.
#[derive(Debug, Default)]
pub struct Cursor {
    positions: BTreeMap<u32, LogPosition>,
    /// Whether the watch continues an earlier one.
    is_resumed: bool,
}

impl Cursor {
    /// Returns the cursor at the start of a watch. `Last-Event-ID` replaces the request's start positions, because a
    /// client that reconnects repeats its original URL.
    pub fn start(headers: &HeaderMap, req: &mut v1::WatchRequest) -> Result<Cursor, Failure> {
        let id = single(headers, HEADER)?.filter(|id| !id.is_empty());
        match id.map(String::from_utf8_lossy).as_deref() {
            None => {}
            Some(NO_POSITIONS) => req.after.clear(),
            Some(id) => req.after = positions(HEADER, id)?,
        }
        let after = req.after.iter();
        let after = after.map(|(shard, after)| (*shard, wire::to_log_position(Some(*after))));
        Ok(Cursor {
            positions: after.collect(),
            is_resumed: id.is_some(),
        })
    }

    /// Returns the gaps to send before `event`: one for each shard that a resumed watch has started at its end.
    pub fn gaps_before(&self, event: &Event) -> Vec<Event> {
        match event {
            Event::Progress(positions) if self.is_resumed => positions
                .iter()
                .filter(|(shard, _)| !self.positions.contains_key(shard))
                .map(|(shard, first)| Event::Gap {
                    shard: *shard,
                    first: Some(*first),
                })
                .collect(),
            _ => Vec::new(),
        }
    }

    pub fn advance(&mut self, event: &Event) {
        match event {
            Event::Change(change) => self.positions.extend([(change.shard, change.pair)]),
            Event::Gap { shard, first } => {
                self.positions.extend(first.map(|first| (*shard, first)));
            }
            Event::Progress(positions) => self.positions.extend(positions),
        }
    }

    pub fn id(&self) -> String {
        let mut id = String::new();
        for (shard, position) in &self.positions {
            let separator = if id.is_empty() { "" } else { "," };
            let entry = format!("{separator}{shard}={position}");
            if id.len() + entry.len() > ID_BYTES_MAX {
                break;
            }
            id.push_str(&entry);
        }
        match id.is_empty() {
            true => NO_POSITIONS.to_string(),
            false => id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::headers::header_map;
    use super::*;

    fn progress(shards: std::ops::Range<u32>) -> Event {
        Event::Progress(
            shards
                .map(|shard| (shard, LogPosition::new(1, 5)))
                .collect(),
        )
    }

    fn resume(id: &str) -> Result<Cursor, Failure> {
        let mut req = v1::WatchRequest::default();
        req.after.insert(1, v1::Pair::default());
        Cursor::start(&header_map(&[(HEADER, id)]), &mut req)
    }

    #[test]
    fn a_resumed_watch_reports_a_gap_for_each_shard_that_the_id_lacks() {
        assert_eq!(Cursor::default().gaps_before(&progress(0..2)).len(), 0);
        let empty = resume(&Cursor::default().id()).unwrap();
        assert_eq!(empty.gaps_before(&progress(0..2)).len(), 2);
        let mut cursor = resume("0=1.2").unwrap();
        let gaps = cursor.gaps_before(&progress(0..2));
        assert!(matches!(gaps[..], [Event::Gap { shard: 1, .. }]));
        cursor.advance(&gaps[0]);
        assert_eq!(cursor.id(), "0=1.2,1=1.5");
        assert!(cursor.gaps_before(&progress(0..2)).is_empty());
        assert_eq!(resume("17").unwrap_err().metadata["field"], HEADER);
    }

    #[test]
    fn an_id_has_a_limited_length() {
        let mut cursor = Cursor::default();
        cursor.advance(&progress(0..4_096));
        assert!(cursor.id().len() <= ID_BYTES_MAX);
        let resumed = resume(&cursor.id()).unwrap();
        let gaps = resumed.gaps_before(&progress(0..4_096));
        assert_eq!(resumed.positions.len() + gaps.len(), 4_096);
    }
}
