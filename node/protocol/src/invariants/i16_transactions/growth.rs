//! Continues the check in the shards to which the namespace has grown. The timeline is about keys, and stays as it is.

use super::super::i6_committed::Committed;
use super::super::{Branches, Checked};
use super::log::Log;
use super::{DecidedPart, Transactions};
use crate::transaction::Layout;
use understudy_proto::LogPosition;

impl Transactions {
    /// `committed` and `branches` must have the records that the children inherit.
    pub fn on_switch(
        &mut self,
        new: Layout,
        committed: &Committed,
        branches: &Branches,
    ) -> Checked {
        let old = std::mem::replace(&mut self.layout, new);
        let parents = std::mem::take(&mut self.logs);
        let decided = std::mem::take(&mut self.decided);
        for index in 0..new.shards {
            let (parent, child) = (old.shard(index % old.shards), new.shard(index));
            let mut log = Log::default();
            for position in committed.path(child) {
                log.apply(&branches.get(child, *position).expect("committed").record)?;
            }
            log.promised = parents[&parent].promised.clone();
            for ((attempt, _), part) in decided.iter().filter(|(key, _)| key.1 == parent) {
                // A child without a piece of an open intent has nothing to finish.
                let has_intent = |log: &Log| log.intents().any(|it| it.0 == part.intent);
                let is_elsewhere = has_intent(&parents[&parent]) && !has_intent(&log);
                let part = DecidedPart {
                    expected: self.objects_in(child, &part.expected),
                    finish: part.finish.or(is_elsewhere.then_some(part.intent)),
                    ..*part
                };
                self.decided.insert((*attempt, child), part);
            }
            self.logs.insert(child, log);
            let reported = self.reported.iter().filter(|it| it.0 == parent);
            let reported: Vec<LogPosition> = reported.map(|it| it.1).collect();
            self.reported.extend(reported.iter().map(|at| (child, *at)));
            let forced_at = self.forced_at.get(&parent).copied();
            self.forced_at.extend(forced_at.map(|at| (child, at)));
        }
        let mut requests = std::mem::take(&mut self.requests);
        for received in requests.values_mut() {
            let keys = received.request.keys();
            received.shards = keys.map(|key| self.shard_of(key)).collect();
        }
        self.requests = requests;
        Ok(())
    }
}
