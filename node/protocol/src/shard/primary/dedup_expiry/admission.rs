//! Looks up the dedup entry of a request, and decides whether a request without an entry may run.
//!
//! A missing entry does not prove that the request is new: the entry may have expired, or have been lost on a damaged
//! disk. Such a request must not run again (I8). The exception is an expired idempotency key, which may be reused.

use super::{DedupExpiry, shard_state};
use crate::dedup::DedupEntry;
use crate::record::expiry::{ClientState, client_state_id};
use crate::shard::effect::ClientSession;
use crate::shard::primary::key_expiry::has_lost_keys;
use crate::shard::step::Step;
use crate::store::StoreError;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ClientId, LogPosition, RequestId, Revision, Sequence};

impl DedupExpiry {
    /// Returns a request's dedup entry, with the number of the batch that writes it.
    pub fn entry(
        &mut self,
        step: &Step<'_>,
        id: RequestId,
    ) -> Result<Option<(u64, DedupEntry)>, StoreError> {
        match id.client.is_keyed() || self.sequences.observe(step, id)? {
            true => step.dedup(id),
            false => Ok(None),
        }
    }

    /// Returns the entry of a request id that another shard has admitted. Fails if there is none, but may have been one.
    pub fn entry_of_part(
        &mut self,
        step: &Step<'_>,
        id: RequestId,
    ) -> Result<Result<Option<DedupEntry>, Failure>, StoreError> {
        let checked = self.check_not_forgotten(step, id)?;
        if (id.client.is_keyed() || self.sequences.may_have_entry(step, id)?)
            && let Some((_, entry)) = step.dedup(id)?
        {
            return Ok(Ok(Some(entry)));
        }
        Ok(checked.map(|()| None))
    }

    /// Checks that a request without a dedup entry may run. It may not if it could have run before and its entry
    /// expired. Also records the client's mark.
    pub fn check(
        &mut self,
        step: &Step<'_>,
        id: RequestId,
        mark: Sequence,
    ) -> Result<Result<(), Failure>, StoreError> {
        if let Err(failure) = self.check_not_forgotten(step, id)? {
            return Ok(Err(failure));
        }
        if !id.client.is_keyed() {
            self.track(id.client, 0, mark);
        }
        Ok(Ok(()))
    }

    /// Fails if the request may have had a dedup entry that is gone. An expired idempotency key may be used again.
    #[inline(always)]
    fn check_not_forgotten(
        &mut self,
        step: &Step<'_>,
        id: RequestId,
    ) -> Result<Result<(), Failure>, StoreError> {
        if self.may_be_lost(step, id.client)? {
            let why = "this shard has lost outcomes on a damaged disk, so it cannot tell whether the request has run; it will not run now. \
                       New idempotency keys are refused until the lost ones have expired: to end that sooner, lower the namespace's \
                       --dedup-age-ms to the longest time for which clients retry";
            return Ok(Err(
                Failure::no(Reason::RequestExpired, why).for_this_attempt(true)
            ));
        }
        if id.client.is_keyed() {
            return Ok(Ok(()));
        }
        let floor = self.sequences.floor(step, id.client)?;
        if id.sequence <= floor {
            let failure = Failure::unknown(
                Reason::RequestExpired,
                "the outcome for this sequence number has expired; the request will not run again",
            );
            return Ok(Err(failure.with("floor", floor.to_string())));
        }
        let expired_at = self.shard_state(step)?.sessions;
        if expired_at > Revision::ZERO && step.clients.revision() < expired_at {
            let failure = Failure::no(
                Reason::Starting,
                "this node's session table is older than the one by which the shard expired sessions; retry",
            );
            return Ok(Err(failure));
        }
        let ended = || step.clients.session(id.client) == ClientSession::Ended;
        if expired_at > Revision::ZERO && ended() {
            let failure = Failure::unknown(
                Reason::RequestExpired,
                "the session of this client id ended; use another id",
            );
            return Ok(Err(failure));
        }
        Ok(Ok(()))
    }

    fn may_be_lost(&mut self, step: &Step<'_>, client: ClientId) -> Result<bool, StoreError> {
        let lost = match self.lost {
            Some(lost) => lost,
            None => *self.lost.insert(step.local.lost_outcomes(step.context)?),
        };
        let Some(lost) = lost else {
            return Ok(false);
        };
        if client.is_keyed() {
            self.have_lost_keys_expired =
                self.have_lost_keys_expired || !has_lost_keys(step.local, step.context)?;
            return Ok(!self.have_lost_keys_expired);
        }
        Ok(lost.may_include_session(client)
            && !step.clients.is_registered_after(client, self.began_at))
    }
}

/// Whether an orphan without a dedup entry may have run on this branch after the divergence point, with its entry
/// expiring since.
pub fn may_have_run(
    step: &Step<'_>,
    client: ClientId,
    diverged_at: LogPosition,
) -> Result<bool, StoreError> {
    let state = step.dedup(client_state_id(client))?;
    let own = state.map_or(LogPosition::ZERO, |(_, entry)| {
        ClientState::from_entry(&entry).removed
    });
    let shard = shard_state(step)?;
    // A client whose session is known to be open was never removed completely, so its own state is sufficient.
    let is_open = !client.is_keyed()
        && step.clients.session(client) == ClientSession::Open
        && step.clients.revision() >= shard.sessions;
    let removed = if is_open { own } else { own.max(shard.removed) };
    let lost = step.local.lost_outcomes(step.context)?;
    Ok(diverged_at < removed || lost.is_some_and(|it| diverged_at < it.before))
}
