//! Finds out which shards of the namespace respond, and on which route.
//!
//! A primary probes each shard whose response is overdue. A probe is a `Release` of attempt number 0, which never exists.
//! Every version responds to that message, but only under a lease and once its log is committed. So a shard is *silent* if
//! it is down, is unreachable, or cannot commit.
//!
//! If direct probes fail, further ones try the other nodes as relays. A relay that works carries all messages to the
//! shard, until a direct probe succeeds again. Such a probe is sent only while transactions use the shard, so the
//! number of probes grows with the transactions, and not with the pairs of shards. No invariant but progress depends on this
//! file.

use super::SWEEP_EVERY;
use super::outbox::Peer;
use crate::features::Feature;
use crate::shard::local::LocalReplica;
use crate::shard::primary::writer::Writer;
use crate::shard::step::Step;
use crate::time::{Duration, Instant};
use crate::transaction::{AttemptId, Kind, Route, TransactionMessage};
use std::collections::{BTreeMap, BTreeSet};

// These times are in heartbeat intervals.
const PROBE_EVERY: u64 = 2;
const TRY_RELAYS_AFTER: u64 = 4;
const SILENT_AFTER: u64 = 10;

const PROBE_NUMBER: u64 = 0;

/// The shards that have ever been overdue, by index.
#[derive(Debug, Default)]
pub struct Contacts(BTreeMap<u32, Contact>);

#[derive(Debug, Default)]
struct Contact {
    /// The time for which the shard has been awaited since its last response to a probe. Only sweeps add to this time, so
    /// a pause of this process makes no shard silent.
    silence: Duration,
    next_probe: Instant,
    probes: usize,
    route: Route,
    /// Until then, relayed messages are taken for late ones, because a direct probe has succeeded.
    direct_until: Instant,
    /// Whether the shard has sent a transaction's message since the last probe, on any route.
    is_in_use: bool,
}

/// The purpose of a message that has arrived.
pub enum Arrival {
    Probe,
    ProbeResponse,
    Transaction,
}

impl Contacts {
    /// Whether the shard has been silent for `factor` times the usual timeout.
    pub fn is_silent(&self, local: &LocalReplica, shard: u32, factor: u64) -> bool {
        let contact = self.0.get(&shard);
        contact.is_some_and(|it| it.silence >= local.interval().scale(SILENT_AFTER * factor, 1))
    }

    pub fn route(&self, shard: u32) -> Route {
        self.0.get(&shard).map_or(Route::Direct, |it| it.route)
    }

    /// Learns from the message's route.
    pub fn on_message(&mut self, step: &Step<'_>, message: &TransactionMessage) -> Arrival {
        let (is_probe, back) = (
            message.attempt.number == PROBE_NUMBER,
            message.route.reversed(),
        );
        if !is_probe && back == Route::Direct {
            if let Some(contact) = self.0.get_mut(&message.from) {
                contact.is_in_use = true;
            }
            return Arrival::Transaction;
        }
        let contact = self.0.entry(message.from).or_default();
        match message.kind {
            Kind::Release { .. } if is_probe => return Arrival::Probe,
            _ if back == Route::Direct => {
                contact.direct_until = step.now + step.interval().scale(SILENT_AFTER, 1);
                contact.route = back;
            }
            _ if step.now >= contact.direct_until => contact.route = back,
            _ => {}
        }
        if is_probe {
            contact.silence = Duration::ZERO;
            return Arrival::ProbeResponse;
        }
        contact.is_in_use = true;
        Arrival::Transaction
    }

    /// Returns the probes to send: to the overdue shards, and to those that are reached through a relay. This shard, with the
    /// index `own`, is silent while it cannot log.
    pub fn sweep(
        &mut self,
        step: &Step<'_>,
        writer: &Writer,
        own: u32,
        mut overdue: BTreeSet<u32>,
    ) -> Vec<(Peer, Route)> {
        let (may_log, has_lease) = (writer.may_log(step), writer.authority.may_respond(step));
        let attempt = AttemptId {
            coordinator: own,
            epoch: writer.log.epoch(),
            number: PROBE_NUMBER,
        };
        overdue.insert(own);
        for shard in &overdue {
            let contact = self.0.entry(*shard).or_default();
            contact.silence = match *shard == own && may_log {
                true => Duration::ZERO,
                false => contact.silence + SWEEP_EVERY.min(step.interval()),
            };
        }
        let mut probes = Vec::new();
        for (&shard, contact) in &mut self.0 {
            let is_needed =
                overdue.contains(&shard) || (contact.route != Route::Direct && contact.is_in_use);
            if shard == own || !has_lease || !is_needed || step.now < contact.next_probe {
                continue;
            }
            contact.next_probe = step.now + step.interval().scale(PROBE_EVERY, 1);
            contact.is_in_use = false;
            let to = Peer { shard, attempt };
            probes.push((to, Route::Direct));
            if contact.silence >= step.interval().scale(TRY_RELAYS_AFTER, 1)
                && step.stored.may_use(Feature::Ledgers)
            {
                contact.probes += 1;
                probes.push((to, Route::ViaAny(contact.probes + own as usize)));
            }
        }
        probes
    }
}
