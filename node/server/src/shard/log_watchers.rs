//! Notifies local readers when a shard's log has advanced. A flush of the data thread checks only the shards that were
//! stepped since the previous flush, so its cost does not depend on the number of watched shards.

use rustc_hash::FxHashMap;
use tokio::sync::watch;
use understudy_proto::ShardId;
use understudy_protocol::shard::LogView;

/// The watched logs of one data thread.
#[derive(Default)]
pub(super) struct LogWatchers {
    logs: FxHashMap<ShardId, WatchedLog>,
    /// The watched shards that were stepped since the last `publish`.
    stepped: Vec<ShardId>,
    /// The size of `logs` at which all logs without a reader are removed. A deleted shard is never stepped again.
    prune_at: usize,
}

struct WatchedLog {
    sender: watch::Sender<LogView>,
    /// Whether the shard is in `LogWatchers::stepped`.
    is_stepped: bool,
}

impl LogWatchers {
    /// Adds a reader of the shard's log, whose current state is `view`.
    pub fn subscribe(&mut self, shard: ShardId, view: LogView) -> watch::Receiver<LogView> {
        if self.logs.len() >= self.prune_at {
            self.logs.retain(|_, log| !log.sender.is_closed());
            self.prune_at = 2 * self.logs.len() + 1;
        }
        let log = self.logs.entry(shard).or_insert_with(|| WatchedLog {
            sender: watch::Sender::new(view.clone()),
            is_stepped: false,
        });
        log.sender
            .send_if_modified(|current| std::mem::replace(current, view.clone()) != view);
        log.sender.subscribe()
    }

    pub fn readers(&self, shard: ShardId) -> usize {
        let log = self.logs.get(&shard);
        log.map_or(0, |log| log.sender.receiver_count())
    }

    /// Notes that the shard's log may have changed.
    pub fn on_step(&mut self, shard: ShardId) {
        if let Some(log) = self.logs.get_mut(&shard)
            && !std::mem::replace(&mut log.is_stepped, true)
        {
            self.stepped.push(shard);
        }
    }

    /// Notifies the readers of the stepped shards. `newer` gets a shard's published view, and returns the current one if
    /// the log has advanced.
    pub fn publish(&mut self, mut newer: impl FnMut(ShardId, &LogView) -> Option<LogView>) {
        for shard in self.stepped.drain(..) {
            let log = self.logs.get_mut(&shard);
            let Some(log) = log.filter(|log| !log.sender.is_closed()) else {
                self.logs.remove(&shard);
                continue;
            };
            log.is_stepped = false;
            log.sender
                .send_if_modified(|view| newer(shard, view).map(|newer| *view = newer).is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::LogPosition;

    fn view(version: u64) -> LogView {
        LogView {
            generation: 0,
            base: LogPosition::ZERO,
            durable: LogPosition::new(1, version),
            epoch_starts: Vec::new(),
        }
    }

    #[test]
    fn a_flush_visits_only_the_stepped_shards() {
        let mut watchers = LogWatchers::default();
        let readers = Vec::from_iter((0..100).map(|id| watchers.subscribe(ShardId(id), view(1))));
        for (stepped, expected) in [
            (vec![7, 500, 7], vec![7]),
            (vec![], vec![]),
            (vec![7], vec![7]),
        ] {
            stepped.iter().for_each(|id| watchers.on_step(ShardId(*id)));
            let mut visited = Vec::new();
            watchers.publish(|shard, _| {
                visited.push(shard.0);
                Some(view(2))
            });
            assert_eq!(visited, expected);
        }
        let woken = (0..100).filter(|id| readers[*id].has_changed().unwrap());
        assert_eq!(Vec::from_iter(woken), [7]);
    }

    #[test]
    fn logs_without_a_reader_are_forgotten() {
        let mut watchers = LogWatchers::default();
        (0..100).for_each(|id| drop(watchers.subscribe(ShardId(id), view(1))));
        assert_eq!(watchers.logs.len(), 1);
    }
}
