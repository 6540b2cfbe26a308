//! The interface between the simulated world and a replication algorithm.

use super::{Placement, Server, Shard, StepContext};
use crate::scenario::{ReadsAt, Scenario};
use crate::transaction::Transaction;
use std::rc::Rc;

/// The behaviour of an algorithm's servers. One value acts for all servers, and the [`StepContext`] names the current
/// one.
///
/// ```
/// use std::{collections::BTreeMap, rc::Rc};
/// use understudy_forecast::algorithm::Algorithm;
/// use understudy_forecast::{Scenario, Server, StepContext, Transaction, simulate};
///
/// /// The primary responds once the update is on its disk, and replicates nothing.
/// #[derive(Default)]
/// struct Alone {
///     written: BTreeMap<u64, Rc<Transaction>>,
///     newest: u64,
/// }
///
/// impl Algorithm for Alone {
///     type Message = ();
///
///     fn new(_: &Scenario) -> Alone {
///         Alone::default()
///     }
///
///     fn on_request(&mut self, transaction: Rc<Transaction>, ctx: &mut StepContext<'_, ()>) {
///         ctx.execute(&transaction);
///         if !transaction.is_update() {
///             return ctx.answer(&transaction);
///         }
///         self.newest += 1;
///         ctx.write(self.newest, ctx.volume(&transaction));
///         self.written.insert(self.newest, transaction);
///     }
///
///     fn on_message(&mut self, _: Server, (): (), _: &mut StepContext<'_, ()>) {}
///
///     fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, ()>) {
///         for transaction in numbers.iter().filter_map(|number| self.written.remove(number)) {
///             ctx.answer(&transaction);
///         }
///     }
/// }
///
/// let scenarios = Scenario::read("three.toml", "[site.a]\nservers = 3").unwrap();
/// assert!(simulate::<Alone>(&scenarios[0], 1).answered > 0);
/// ```
pub trait Algorithm: Sized {
    /// The messages that servers send to each other.
    type Message;

    /// The interval between calls of `on_tick` on each server. `None` disables ticks.
    const TICK_MS: Option<u64> = None;

    fn new(scenario: &Scenario) -> Self;

    /// Returns how long the servers need to settle before the load starts.
    fn settles_ms(&self) -> f64 {
        0.0
    }

    /// Returns the server that executes a transaction whose client is connected to `at`. By default, updates run at the
    /// primary, and reads run where the scenario's `reads_at` says.
    fn runs_at(&self, at: Server, transaction: &Transaction, placement: &Placement) -> Server {
        match transaction.is_update() || placement.reads_at() == ReadsAt::Primary {
            true => placement.primary(transaction.shard),
            false => placement.nearest_replica(at, transaction.shard),
        }
    }

    /// Handles a transaction that this server is to execute.
    fn on_request(
        &mut self,
        transaction: Rc<Transaction>,
        ctx: &mut StepContext<'_, Self::Message>,
    );

    fn on_message(
        &mut self,
        from: Server,
        message: Self::Message,
        ctx: &mut StepContext<'_, Self::Message>,
    );

    /// Called when the writes with these numbers have become durable, in this order.
    fn on_durable(&mut self, numbers: &[u64], ctx: &mut StepContext<'_, Self::Message>);

    fn on_tick(&mut self, ctx: &mut StepContext<'_, Self::Message>) {
        let _ = ctx;
    }

    /// Called when the shard's replicas or its primary have changed.
    fn on_row(&mut self, shard: Shard, ctx: &mut StepContext<'_, Self::Message>) {
        let _ = (shard, ctx);
    }

    /// Called when a server crashes and loses everything that was not durable.
    fn on_down(&mut self, server: Server) {
        let _ = server;
    }

    /// Picks the shard's new primary from `candidates`.
    fn successor(&self, shard: Shard, candidates: &[Server]) -> Server {
        let _ = shard;
        candidates[0]
    }
}
