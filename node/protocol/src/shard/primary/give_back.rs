//! What failovers cut off comes back: from the copies, and from this one's own orphan log.
//!
//! A submission may arrive long after the copy sent it again, on a connection that the copy had given up. By then the cut may be closed, and
//! the dedup entry forgotten by which the orphan would be recognised. So only the copy's newest stream counts, and on it no orphan is
//! reconciled twice.

use super::Primary;
use crate::record::Record;
use crate::shard::effect::{Context, Effect};
use crate::shard::local::LocalCopy;
use crate::shard::message::{Message, Submit, Submitted};
use crate::store::StoreError;
use understudy_proto::NodeId;
use understudy_proto::limits::PENDING_RECORDS_MAX;

impl Primary {
    /// A copy gives back what a failover cut off there.
    pub(super) fn on_submit(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        from: NodeId,
        submit: &Submit,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if !local.row().has_follower(submit.copy) || !self.may_log(local, context) {
            // The copy asks again.
            return Ok(());
        }
        let Some(given) = self.streams.given_back(submit.copy, submit.stream) else {
            // It is late, or the copy subscribes again upon the next pulse.
            return Ok(());
        };
        let (log, distribution) = (&mut self.log, &self.distribution);
        let waits = |record: &Record| distribution.holds_back(record);
        let mut reconciled = given.repeated(&submit.orphans);
        let new = &submit.orphans[reconciled.len()..];
        let new = self
            .reconciler
            .reconcile(local, context, log, new, &waits, out)?;
        if !new.is_empty() {
            self.expiry.on_reconciled();
        }
        given.note(&new);
        reconciled.extend(new);
        let answer = Submitted {
            epoch: submit.epoch,
            stream: submit.stream,
            reconciled,
            everywhere: self.tracker.everywhere(local),
        };
        out.push(Effect::Send {
            to: from,
            message: Message::Submitted(answer),
        });
        Ok(())
    }

    pub(super) fn reconcile_own(
        &mut self,
        local: &mut LocalCopy,
        context: &Context<'_>,
        out: &mut Vec<Effect>,
    ) -> Result<(), StoreError> {
        if local.orphans() == 0 || !self.may_log(local, context) {
            return Ok(());
        }
        let everywhere = self.tracker.everywhere(local);
        let (log, distribution) = (&mut self.log, &self.distribution);
        let waits = |record: &Record| distribution.holds_back(record);
        let went_on = self
            .reconciler
            .reconcile_own(local, context, log, everywhere, &waits, out)?;
        if went_on {
            self.expiry.on_reconciled();
        }
        Ok(())
    }

    /// Under the lease, and not while a hand-over waits for the target to have everything. in_sync: while something commits
    /// and not much waits for it.
    pub(super) fn may_log(&self, local: &LocalCopy, context: &Context<'_>) -> bool {
        !self.hand_over.is_under_way()
            && self.may_answer(local, context)
            && !local.too_few_in_sync()
            && local.uncommitted() < PENDING_RECORDS_MAX
    }
}
