//! The response cache of the tables: a retried command gets its first response and does not run again.
//!
//! The numbers of responses and clients are bounded. Eviction raises a *floor*, and a retry at or below the floor is
//! rejected as expired. The floor for clients is a time, which is compared with the timestamp in a client id. Clients'
//! clocks may be wrong. Evicting an id that is ahead of the tables' clock does not raise the floor, because that would
//! lock out all new clients until that time. Such ids are remembered individually.

use super::command::CommandResponse;
use super::refusal::Refusal;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::{ClientId, RequestId, Sequence};
use understudy_proto::limits::CLIENT_ID_FUTURE_MS;

/// The maximum number of cached responses over all clients. The oldest is evicted first.
pub const RESPONSES_KEPT: usize = 4_096;
/// The maximum number of remembered clients. The one that was idle longest is evicted first.
pub const CLIENTS_KEPT: usize = 4_096;
/// The maximum number of evicted client ids that are ahead of the tables' clock. At the limit, further such ids are
/// rejected.
pub const AHEAD_KEPT: usize = 4_096;

pub(super) type CommandResult = Result<CommandResponse, Refusal>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeptResponse {
    index: u64,
    /// The command's hash, which distinguishes a reused id from a retry.
    fingerprint: u64,
    outcome: CommandResult,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ClientResponses {
    /// A sequence number at or below the floor is expired unless its response is cached.
    floor: Sequence,
    last_index: u64,
    /// Boxed, because a short-lived client has two responses, and the map allocates room for eleven.
    kept: BTreeMap<Sequence, Box<KeptResponse>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeptResponses {
    clients: BTreeMap<ClientId, ClientResponses>,
    /// The request ids by log index, for eviction. Each index has one command.
    order: BTreeMap<u64, RequestId>,
    /// The clients by the log index of their last command, for eviction.
    silent: BTreeMap<u64, ClientId>,
    /// The floor for client ids: an unknown id with a timestamp at or before it may have been evicted.
    forgotten_ms: u64,
    /// Evicted client ids whose timestamps are after `forgotten_ms`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    ahead: BTreeSet<ClientId>,
}

impl KeptResponses {
    /// Returns the cached response or a refusal. `None` means that the command is new and should run.
    pub(super) fn find(
        &self,
        id: RequestId,
        fingerprint: u64,
        clock_ms: u64,
    ) -> Option<CommandResult> {
        let Some(client) = self.clients.get(&id.client) else {
            return self.refusal_for_unknown(id.client, clock_ms).map(Err);
        };
        match client.kept.get(&id.sequence) {
            Some(kept) if kept.fingerprint == fingerprint => Some(kept.outcome.clone()),
            Some(_) => Some(Err(Refusal::IdReused)),
            None => (id.sequence <= client.floor).then_some(Err(Refusal::Expired)),
        }
    }

    /// Returns the reason to reject a command of an unknown client, if there is one.
    fn refusal_for_unknown(&self, client: ClientId, clock_ms: u64) -> Option<Refusal> {
        let id_ms = client.unix_ms();
        let is_old = id_ms <= self.forgotten_ms && self.forgotten_ms > 0;
        if is_old || self.ahead.contains(&client) {
            return Some(Refusal::Expired);
        }
        let is_full = self.ahead.len() >= AHEAD_KEPT;
        let is_ahead = id_ms > clock_ms + CLIENT_ID_FUTURE_MS && id_ms > self.forgotten_ms + 1;
        (is_full && is_ahead).then(|| Refusal::ClientIdRefused {
            table_time_ms: clock_ms,
            future: true,
            why: "it is dated in the future".to_string(),
        })
    }

    /// Returns the id, with its timestamp moved above the floor if the id would be rejected. A retry gets the same id
    /// until the floor rises again.
    pub(super) fn usable_id(&self, client: ClientId, clock_ms: u64) -> ClientId {
        let is_known = self.clients.contains_key(&client);
        match !is_known && self.refusal_for_unknown(client, clock_ms).is_some() {
            true => client.dated(self.forgotten_ms + 1),
            false => client,
        }
    }

    /// Whether the cache holds a successful response for this id.
    pub(super) fn has_succeeded(&self, id: RequestId) -> bool {
        let client = self.clients.get(&id.client);
        let kept = client.and_then(|client| client.kept.get(&id.sequence));
        kept.is_some_and(|kept| kept.outcome.is_ok())
    }

    /// Caches a response. `latest_ms` is the tables' clock. With `None`, every evicted client raises the floor, as in
    /// earlier versions.
    pub(super) fn keep(
        &mut self,
        index: u64,
        id: RequestId,
        fingerprint: u64,
        outcome: CommandResult,
        latest_ms: Option<u64>,
    ) {
        let client = self.clients.entry(id.client).or_default();
        self.silent.remove(&client.last_index);
        client.last_index = index;
        let kept = KeptResponse {
            index,
            fingerprint,
            outcome,
        };
        let previous = client.kept.insert(id.sequence, Box::new(kept));
        assert!(previous.is_none(), "{id} ran twice");
        self.silent.insert(index, id.client);
        self.order.insert(index, id);
        self.evict(latest_ms);
    }

    fn evict(&mut self, latest_ms: Option<u64>) {
        while self.order.len() > RESPONSES_KEPT
            && let Some((_, id)) = self.order.pop_first()
            && let Some(client) = self.clients.get_mut(&id.client)
        {
            client.kept.remove(&id.sequence);
            client.floor = client.floor.max(id.sequence);
        }
        while self.clients.len() > CLIENTS_KEPT
            && let Some((_, id)) = self.silent.pop_first()
            && let Some(client) = self.clients.remove(&id)
        {
            for kept in client.kept.values() {
                self.order.remove(&kept.index);
            }
            self.evict_client(id, latest_ms);
        }
    }

    fn evict_client(&mut self, client: ClientId, latest_ms: Option<u64>) {
        let dated = client.unix_ms();
        let Some(latest_ms) = latest_ms.filter(|latest| dated > *latest) else {
            self.raise_floor(dated);
            return;
        };
        self.ahead.insert(client);
        // The clock may have reached the earliest of these ids by now, or be close to it. The floor can then cover
        // them.
        while self.ahead.len() > AHEAD_KEPT
            && let Some(first) = self.ahead.first().map(|first| first.unix_ms())
            && first <= latest_ms + CLIENT_ID_FUTURE_MS
        {
            self.raise_floor(first);
        }
    }

    fn raise_floor(&mut self, to_ms: u64) {
        self.forgotten_ms = self.forgotten_ms.max(to_ms);
        while let Some(first) = self.ahead.first()
            && first.unix_ms() <= self.forgotten_ms
        {
            self.ahead.pop_first();
        }
    }

    /// Resets a floor that is far ahead of the tables' clock. Earlier versions let a client with a fast clock raise it
    /// that far.
    pub(super) fn repair_floor(&mut self, clock_ms: u64) {
        if self.forgotten_ms > clock_ms + CLIENT_ID_FUTURE_MS {
            self.forgotten_ms = clock_ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::ids::Revision;

    fn id(client: u64, sequence: u64) -> RequestId {
        RequestId {
            client: ClientId::from_parts(client, 0),
            sequence: Sequence(sequence),
        }
    }

    fn done(revision: u64) -> CommandResult {
        Ok(CommandResponse::Done {
            revision: Revision(revision),
        })
    }

    #[test]
    fn an_evicted_command_is_rejected_and_never_runs_again() {
        let mut responses = KeptResponses::default();
        for n in 1..=RESPONSES_KEPT as u64 + 1 {
            responses.keep(n, id(5, n), n, done(n), None);
        }
        assert_eq!(responses.find(id(5, 1), 1, 0), Some(Err(Refusal::Expired)));
        assert_eq!(responses.find(id(5, 2), 2, 0), Some(done(2)));
        assert_eq!(responses.find(id(5, 2), 3, 0), Some(Err(Refusal::IdReused)));
        assert_eq!(responses.find(id(5, 1 << 40), 3, 0), None);
    }

    #[test]
    fn an_evicted_client_is_rejected() {
        let mut responses = KeptResponses::default();
        for n in 1..=CLIENTS_KEPT as u64 + 1 {
            responses.keep(n, id(n, 1), n, done(n), None);
        }
        assert_eq!(responses.find(id(1, 2), 1, 0), Some(Err(Refusal::Expired)));
        assert_eq!(responses.find(id(1 << 40, 1), 1, 0), None);
        assert_eq!(responses.clients.len(), CLIENTS_KEPT);
        // A server's own command still runs, and its retry does not.
        let own = responses.usable_id(ClientId::from_parts(1, 9), 0);
        assert_eq!(own, responses.usable_id(ClientId::from_parts(1, 9), 0));
        assert!(own.is_uuid_v7() && own != responses.usable_id(ClientId::from_parts(1, 8), 0));
        let again = RequestId {
            client: own,
            sequence: Sequence(1),
        };
        assert_eq!(responses.find(again, 1, 0), None);
        responses.keep(1 << 20, again, 1, done(7), None);
        assert_eq!(responses.find(again, 1, 0), Some(done(7)));
        assert_eq!(responses.usable_id(own, 0), own);
        assert_eq!(responses.order.len(), responses.silent.len());
    }
    #[test]
    fn an_evicted_future_id_raises_no_floor_and_is_still_rejected() {
        const NOW: u64 = 1 << 40;
        let mut responses = KeptResponses::default();
        let mut index = 0;
        let mut keep = |responses: &mut KeptResponses, client| {
            index += 1;
            responses.keep(index, id(client, 1), 1, done(index), Some(NOW));
        };
        let ahead = NOW + (1 << 35);
        keep(&mut responses, ahead);
        for n in 0..CLIENTS_KEPT as u64 {
            keep(&mut responses, NOW - 10_000 + n);
        }
        assert_eq!(
            responses.find(id(ahead, 1), 1, NOW),
            Some(Err(Refusal::Expired))
        );
        assert_eq!(responses.find(id(NOW, 1), 1, NOW), None);
        assert_eq!(responses.find(id(ahead + 1, 1), 1, NOW), None);
        // At the limit, new future ids are rejected. Other clients are unaffected.
        for n in 1..=(AHEAD_KEPT + CLIENTS_KEPT) as u64 {
            keep(&mut responses, ahead + n);
        }
        let refused = responses.find(id(ahead << 1, 1), 1, NOW);
        let refused = refused.and_then(Result::err);
        assert!(matches!(
            refused,
            Some(Refusal::ClientIdRefused { future: true, .. })
        ));
        assert_eq!(responses.find(id(NOW, 1), 1, NOW), None);
        let own = responses.usable_id(ClientId::from_parts(ahead << 1, 0), NOW);
        assert!(own.unix_ms() <= NOW);
        // Once the clock has passed them, the ids are ordinary old ids.
        let later = ahead << 1;
        assert_eq!(responses.find(id(later, 1), 1, later), None);
        index += 1;
        responses.keep(index, id(later, 1), 1, done(index), Some(later));
        assert!(responses.ahead.len() <= AHEAD_KEPT);
        assert_eq!(
            responses.find(id(ahead, 1), 1, later),
            Some(Err(Refusal::Expired))
        );
    }
}
