//! A message between shards states only what is committed. A premature message does harm only if a failover follows at
//! once, so checking each message finds such a bug much sooner than waiting for the harm.

use super::super::{Branches, Checked};
use super::{Transactions, violation};
use crate::transaction::{Commit, Kind, TransactionMessage, writing_intent};
use understudy_proto::{Epoch, ShardId};

impl Transactions {
    /// Checks a message that the primary of `epoch` sends to the shard `to`.
    pub fn check_message(
        &mut self,
        (shard, epoch): (ShardId, Epoch),
        to: ShardId,
        message: &TransactionMessage,
        branches: &Branches,
    ) -> Checked {
        let attempt = message.attempt;
        let fault = match &message.kind {
            Kind::Vote { receipt, .. } => {
                self.voters.insert((attempt, shard, epoch));
                let logged = branches.get(shard, *receipt);
                let intent = logged.and_then(|it| writing_intent(&it.record));
                let is_logged = intent.is_some_and(|it| it.attempt == attempt);
                (is_logged && !self.logs[&shard].contains(*receipt))
                    .then(|| format!("votes before its intent {receipt} is committed"))
            }
            Kind::Commit(Commit { receipt, .. }) => {
                let part = self.decided.get(&(attempt, to));
                part.is_none_or(|part| part.intent != *receipt).then(|| {
                    format!("tells shard {to} to apply {receipt} without a committed decision")
                })
            }
            Kind::Done => {
                let part = self.decided.get(&(attempt, shard));
                let open = part.filter(|part| !self.is_settled(shard, part));
                open.map(|part| {
                    let (id, intent) = (part.request.0, part.intent);
                    format!(
                        "reports its part as done, but has committed neither a finish record nor a conflict for the intent {intent} of {id}"
                    )
                })
            }
            Kind::Released { was_held: true } => (!self.voters.contains(&(attempt, shard, epoch)))
                .then(|| "confirms locks that it never took".to_string()),
            _ => None,
        };
        fault.map_or(Ok(()), |fault| {
            let what = format!("in {attempt:?}, the primary of epoch {epoch} {fault}");
            Err(violation(shard, what))
        })
    }
}
