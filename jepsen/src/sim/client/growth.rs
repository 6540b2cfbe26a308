//! Follows a namespace that grows. A client keeps calling an old shard until a manager no longer knows that shard. It then
//! routes by key to the shard's children, also its retries, and keeps its session.

use super::Client;
use super::requests::PreparedStep;
use crate::sim::env::Env;
use understudy_proto::ShardId;
use understudy_proto::shard_of_key::shard_index;
use understudy_protocol::record::conflict::is_reserved;

impl Client {
    /// Learns the children of a shard that the managers do not know, if it has any.
    pub(super) fn learn_split(&mut self, parent: ShardId, env: &Env) {
        let Some(children) = env.splits.get(&parent) else {
            return;
        };
        self.splits.insert(parent, *children);
        let tokens = self.tokens.remove(&parent).unwrap_or_default();
        let observed = self.observed.remove(&parent).unwrap_or_default();
        for child in children.ids() {
            self.tokens.entry(child).or_insert_with(|| tokens.clone());
            (self.observed.entry(child)).or_insert_with(|| observed.clone());
        }
    }

    /// Moves the current step to the newest known shard of its smallest key.
    pub(super) fn reroute(&mut self) {
        let Some(task) = &mut self.task else { return };
        while let Some(children) = self.splits.get(&task.shard) {
            let key = match &task.prepared {
                PreparedStep::Read { keys, .. } => keys.iter().map(|it| &it[..]).min(),
                PreparedStep::Write { request, keys, .. } => {
                    let named = request.keys().map(|it| &it[..]);
                    let all = named.chain(keys.iter().map(String::as_bytes));
                    all.filter(|it| !is_reserved(it)).min()
                }
            };
            let index = key.map_or(0, |key| shard_index(key, children.stride * children.count));
            let child = children.ids().nth((index / children.stride) as usize);
            task.shard = child.expect("every index has a child");
            task.targets.clear();
        }
    }
}
