//! Finds the times at which a shard's records cannot be divided into earlier and later ones. A backup stores them in its
//! manifest, so that a chain's restorable times follow from its manifests alone.
//!
//! - **A time falls** if a clock was ahead. A restore stops at the first record that is too new, and would miss the later ones.
//! - **Undated writes** were logged before their primary had the cluster's time, and have the time of the record before their
//!   epoch (`shard/local/clock.rs` in the protocol). They are from any moment up to the next record with a later time.

use bytes::Bytes;
use std::ops::Range;
use understudy_protocol::record::Record;
use understudy_protocol::request::INTERNAL;
use understudy_protocol::tables::backups::CLOCK_ERROR_MS_MAX;

/// Further ranges extend the last one.
const RANGES_MAX: usize = 16;

#[derive(Debug)]
pub struct RecordTimes {
    last_ms: u64,
    newest_ms: u64,
    /// By how much a time may fall. Any fall could split a transaction across shards.
    fall_ms_max: u64,
    /// Set while the records are undated. The value says whether a client wrote one of them.
    undated: Option<bool>,
    doubtful_ms: Vec<Range<u64>>,
}

impl RecordTimes {
    /// `last_ms` is the time of the record before the first one that is added, or 0 if that is unknown.
    pub fn after(last_ms: u64, is_aligned: bool) -> RecordTimes {
        RecordTimes {
            last_ms,
            newest_ms: last_ms,
            fall_ms_max: if is_aligned { 0 } else { CLOCK_ERROR_MS_MAX },
            undated: None,
            doubtful_ms: Vec::new(),
        }
    }

    /// Skips records that this version cannot decode.
    pub fn add(&mut self, records: &[Bytes]) {
        for (record, _) in records.iter().flat_map(Record::decode) {
            let time_ms = record.time_ms;
            if time_ms != self.last_ms {
                self.end_undated(time_ms);
            } else if record.is_epoch_start() {
                self.undated.get_or_insert(false);
            } else if let Some(has_write) = &mut self.undated {
                *has_write |= record.request_id().is_some_and(|id| id.client != INTERNAL);
            }
            if time_ms.saturating_add(self.fall_ms_max) < self.newest_ms {
                self.doubt(time_ms..self.newest_ms);
            }
            (self.last_ms, self.newest_ms) = (time_ms, time_ms.max(self.newest_ms));
        }
    }

    /// Returns the doubtful times. All records were written before `now_ms`.
    pub fn finish(mut self, now_ms: u64) -> Vec<Range<u64>> {
        self.end_undated(now_ms);
        self.doubtful_ms
    }

    fn end_undated(&mut self, time_ms: u64) {
        let is_long = time_ms.saturating_sub(self.last_ms) > CLOCK_ERROR_MS_MAX;
        if self.undated.take() == Some(true) && is_long {
            self.doubt(self.last_ms..time_ms);
        }
    }

    fn doubt(&mut self, range: Range<u64>) {
        let is_full = self.doubtful_ms.len() == RANGES_MAX;
        match self.doubtful_ms.last_mut() {
            Some(last) if is_full || range.start <= last.end => {
                *last = last.start.min(range.start)..last.end.max(range.end);
            }
            _ => self.doubtful_ms.push(range),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::ShardId;
    use understudy_protocol::testing::History;

    /// Each list has the times of one epoch, in seconds. The backup is made at 100 s.
    fn doubtful(epochs: &[&[u64]]) -> Vec<(u64, u64)> {
        let mut history = History::new(ShardId(1));
        for times in epochs {
            history.time_ms = times[0] * 1_000;
            history.start_epoch();
            for time in &times[1..] {
                history.time_ms = time * 1_000;
                history.put("k", "v");
            }
        }
        let mut times = RecordTimes::after(0, false);
        times.add(&Vec::from_iter(
            history.records.iter().map(|it| it.bytes.clone()),
        ));
        let ranges = times.finish(100_000).into_iter();
        ranges
            .map(|it| (it.start / 1_000, it.end / 1_000))
            .collect()
    }

    #[test]
    fn a_fall_makes_the_times_that_it_crosses_doubtful() {
        assert_eq!(doubtful(&[&[10, 20, 20], &[30, 40]]), []);
        assert_eq!(doubtful(&[&[10, 90], &[30, 40, 95]]), [(30, 90)]);
        assert_eq!(doubtful(&[&[10, 20, 15, 40, 30]]), [(15, 20), (30, 40)]);
    }

    #[test]
    fn undated_writes_are_from_any_time_until_the_next_record() {
        assert_eq!(doubtful(&[&[10, 20], &[20, 20, 20, 70]]), [(20, 70)]);
        assert_eq!(doubtful(&[&[10, 20], &[20, 20], &[20]]), [(20, 100)]);
        assert_eq!(doubtful(&[&[10, 20], &[20, 70]]), []);
    }
}
