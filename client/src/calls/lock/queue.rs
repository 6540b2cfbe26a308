//! The queue of a lock. Each waiter is a component of the lock's object, named after its *ticket*: the log position of its
//! first failed acquisition. A release leaves these components, and the waiter with the smallest name takes the lock.
//!
//! The queue decides only the order. Every acquisition still requires that the object has no owner, so a lost queue, or a library
//! that ignores it, cannot cause two holders.

use super::claim::send_once;
use crate::calls::shard_changes::{ShardChanges, ShardEvent};
use crate::calls::turns::Turn;
use crate::calls::write::Write;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::object::Outcome;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout_at};
use understudy_proto::limits::COMPONENTS_PER_OBJECT_MAX;
use understudy_proto::{LogPosition, shard_of_key::shard_index};

const NAME_PREFIX: &str = "waiter/";
/// A waiter reads the object again after this time even if nothing has woken it, because its node may be frozen behind a proxy.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// If the queue is lost, a waiter pauses this long for each of the first waiters that were ahead of it.
const PAUSE_PER_RANK: Duration = Duration::from_millis(25);
const RANK_MAX: usize = 20;
/// The pause after the object had no room for the waiter.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// A place in the queue. Dropping it leaves the queue in the background.
pub(super) struct Waiter {
    namespace: Namespace,
    key: Bytes,
    name: Bytes,
    /// Only the first waiter of a client follows the log.
    turn: Turn,
    /// Whether the object may have the waiter's component.
    may_be_stored: bool,
    /// Whether a write that adds the component may still run.
    is_joining: bool,
    /// False if the cluster's feature level is too low for a queue.
    may_join: bool,
    is_log_denied: bool,
}

impl Waiter {
    pub fn new(namespace: &Namespace, key: &Bytes, ticket: LogPosition) -> Waiter {
        Waiter {
            name: format!(
                "{NAME_PREFIX}{:016x}{:016x}",
                ticket.epoch.0, ticket.version.0
            )
            .into(),
            turn: namespace.cache().lock_waiters.enter(key, ticket),
            namespace: namespace.clone(),
            key: key.clone(),
            may_be_stored: false,
            is_joining: false,
            may_join: true,
            is_log_denied: false,
        }
    }

    /// Waits until the lock has no owner. Returns the waiter's component if it is the first one, or `None` if the object is absent.
    pub async fn until_turn(&mut self) -> Result<Option<Bytes>, Error> {
        if !self.may_be_stored {
            self.join().await?;
        }
        self.turn.wait().await;
        let mut rank = 0;
        loop {
            let (namespace, until) = (self.namespace.clone(), Instant::now() + WAIT_MAX);
            let found = namespace.read([self.key.clone()]).await?;
            let components = found
                .objects
                .into_iter()
                .flatten()
                .flat_map(|it| it.components);
            let mut names = BTreeSet::from_iter(components.map(|it| it.name));
            let shard = shard_index(&self.key, namespace.route().await?.shard_count());
            let mut log = ShardChanges::new(&namespace, shard, &self.key, found.token).follow();
            loop {
                if names.is_empty() {
                    sleep(PAUSE_PER_RANK * rank).await;
                    return Ok(None);
                }
                let is_waiter = |name: &Bytes| name.starts_with(NAME_PREFIX.as_bytes());
                // An object with other components is no lock, and must not get a time to live.
                if names.first() == Some(&self.name) && names.last().is_some_and(is_waiter) {
                    return Ok(Some(self.name.clone()));
                }
                let ahead = names.range(..self.name.clone()).filter(|it| is_waiter(it));
                rank = ahead.take(RANK_MAX).count() as u32;
                let has_room = names.len() < COMPONENTS_PER_OBJECT_MAX;
                if self.may_join && has_room && !names.contains(&self.name) {
                    self.join().await?;
                    break;
                }
                let event = timeout_at(until, log.next(&mut self.is_log_denied)).await;
                let objects = match event.unwrap_or(Ok(ShardEvent::End))? {
                    ShardEvent::Change(change) => change.changes.into_iter(),
                    ShardEvent::Progress => continue,
                    ShardEvent::Gap | ShardEvent::End => break,
                };
                for component in objects
                    .filter(|it| it.key == self.key)
                    .flat_map(|it| it.components)
                {
                    match component.new.is_some() || component.added.is_some() {
                        true => names.insert(component.name),
                        false => names.remove(&component.name),
                    };
                }
            }
        }
    }

    /// Every acquisition removes the waiter's component, or finds no object.
    pub fn on_acquired(&mut self) {
        self.may_be_stored = self.is_joining;
    }

    /// If this fails, the component delays the next waiter once, until the released object expires.
    pub async fn leave(mut self) {
        if self.may_be_stored {
            let _ = send_once(&self.namespace, self.removal()).await;
            self.may_be_stored = false;
        }
    }

    async fn join(&mut self) -> Result<(), Error> {
        if !self.may_join {
            return Ok(());
        }
        let (key, name) = (|| self.key.clone(), || self.name.clone());
        // A cluster that refuses this bound would also refuse the one with which the first waiter takes the lock.
        let write = (self.namespace.set_component(key(), name(), "").for_lock())
            .if_present(key())
            .if_component_at_most(key(), name(), 0);
        let was_joining = std::mem::replace(&mut self.is_joining, true);
        self.may_be_stored = true;
        let result = send_once(&self.namespace, write).await;
        self.is_joining = was_joining || result.as_ref().is_err_and(|it| it.request_id().is_some());
        match result.map(|written| written.outcome) {
            Ok(Outcome::Failed { .. }) => sleep(FULL_PAUSE).await,
            Ok(_) => {}
            Err(Error::Invalid(_) | Error::Refused(_)) => self.may_join = false,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn removal(&self) -> Write {
        let write = self
            .namespace
            .remove_component(self.key.clone(), self.name.clone());
        let deadline = self.namespace.shared().settings.attempt_timeout;
        write.deadline(deadline).for_lock()
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if self.may_be_stored
            && let Ok(runtime) = Handle::try_current()
        {
            let (namespace, removal) = (self.namespace.clone(), self.removal());
            runtime.spawn(async move { send_once(&namespace, removal).await });
        }
    }
}
