//! The bindings table, for service discovery: hierarchical names, each with endpoints and an optional lease.
//!
//! Leases use the tables' clock, and a binding is removed when the clock reaches its expiry. When a new leader steps
//! the clock, all leases restart, because clients could not renew them without a leader.

use super::changes::Changes;
use super::clock::CLOCK_LEAD;
use super::recovery::RECOVERY;
use super::refusal::{Refusal, check_name, expect_revision, invalid, not_found, too_many};
use super::watch::Changed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::Revision;
use understudy_proto::limits;

/// The prefix of the bindings in which managers publish their names. The manager's id follows.
pub const NAME_BINDINGS: &str = "understudy/manager-names/";

/// The endpoints that a name resolves to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    pub revision: Revision,
    pub endpoints: Vec<String>,
    /// `None` if the binding stays until it is unbound.
    pub lease_ms: Option<u64>,
    /// The expiry on the tables' clock. Set if and only if `lease_ms` is set.
    pub expires_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Bindings {
    pub(super) revision: Revision,
    rows: BTreeMap<String, Binding>,
}

fn bytes(name: &str, endpoints: &[String]) -> usize {
    name.len() + endpoints.iter().map(String::len).sum::<usize>()
}

impl Bindings {
    pub(super) fn get(&self, name: &str) -> Option<&Binding> {
        self.rows.get(name)
    }

    /// Checks the revision of a binding, which is zero if there is none.
    pub(super) fn expect(&self, name: &str, revision: Option<Revision>) -> Result<(), Refusal> {
        let current = self.get(name).map_or(Revision::ZERO, |it| it.revision);
        expect_revision(revision, current)
    }

    /// Creates or replaces a binding, which renews its lease. A mere renewal is no change for watchers.
    pub(super) fn bind(
        &mut self,
        name: &str,
        endpoints: &[String],
        lease_ms: Option<u64>,
        clock_ms: u64,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        if changes.is_strict() && !self.has_space_for(name, endpoints) {
            let field = "bytes of all bindings";
            return Err(too_many(field, limits::BINDINGS_BYTES_MAX));
        }
        check_path(name)?;
        if endpoints.is_empty() || endpoints.len() > limits::ENDPOINTS_PER_BINDING_MAX {
            return Err(invalid("endpoints", "has to be 1 to 64"));
        }
        if endpoints.iter().any(|e| e.is_empty() || e.len() > 1_024) {
            return Err(invalid("endpoints", "has to have 1 to 1,024 bytes each"));
        }
        if lease_ms == Some(0) {
            return Err(invalid("lease_ms", "has to be above zero, or missing"));
        }
        let old = self.rows.get(name);
        if old.is_none() && self.rows.len() >= limits::BINDINGS_MAX {
            return Err(too_many("bindings", limits::BINDINGS_MAX));
        }
        let same = |o: &Binding| o.endpoints == endpoints && o.lease_ms == lease_ms;
        let renewed = old.filter(|old| same(old));
        let binding = Binding {
            revision: renewed.map_or(changes.revision, |old| old.revision),
            endpoints: endpoints.to_vec(),
            lease_ms,
            expires_ms: lease_ms.map(|l| clock_ms.saturating_add(l)),
        };
        if renewed.is_none() {
            changes.push(Changed::Bound(name.to_string(), binding.clone()));
        }
        self.rows.insert(name.to_string(), binding);
        Ok(())
    }

    pub(super) fn unbind(
        &mut self,
        name: &str,
        revision: Option<Revision>,
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        let binding = self.get(name);
        let binding = binding.ok_or_else(|| not_found(format!("binding {name}")))?;
        expect_revision(revision, binding.revision)?;
        self.rows.remove(name);
        changes.push(Changed::Unbound(name.to_string()));
        Ok(())
    }

    /// Stores the number of a recovery, and drops the bindings that describe the lost managers: those below `managers`,
    /// and the lead of their clock.
    pub(super) fn recover(&mut self, number: u64, managers: &str, revision: Revision) {
        self.revision = revision;
        let binding = Binding {
            revision,
            endpoints: vec![number.to_string()],
            lease_ms: None,
            expires_ms: None,
        };
        self.rows.insert(RECOVERY.to_string(), binding);
        let lost = self.list(managers.trim_end_matches('/'));
        for name in Vec::from_iter(lost.map(|(name, _)| name.to_string())) {
            self.rows.remove(&name);
        }
        self.rows.remove(CLOCK_LEAD);
    }

    /// Whether the binding fits into the table's byte limit. Scans the table only if the binding grows.
    fn has_space_for(&self, name: &str, endpoints: &[String]) -> bool {
        let old = self.rows.get(name);
        let old = old.map_or(0, |old| bytes(name, &old.endpoints));
        let new = bytes(name, endpoints);
        new <= old || self.bytes() + new - old <= limits::BINDINGS_BYTES_MAX
    }

    pub(super) fn bytes(&self) -> usize {
        self.rows
            .iter()
            .map(|(name, it)| bytes(name, &it.endpoints))
            .sum()
    }

    /// Removes the expired bindings.
    pub(super) fn expire(&mut self, clock_ms: u64, changes: &mut Changes) {
        self.rows.retain(|name, binding| {
            let is_expired = binding.expires_ms.is_some_and(|at| at <= clock_ms);
            if is_expired {
                changes.push(Changed::Unbound(name.clone()));
            }
            !is_expired
        });
    }

    pub(super) fn renew_all(&mut self, clock_ms: u64) {
        for binding in self.rows.values_mut() {
            let renewed = binding.lease_ms.map(|l| clock_ms.saturating_add(l));
            binding.expires_ms = binding.expires_ms.max(renewed);
        }
    }

    /// Returns the bindings at and below `prefix`: `a/b` matches `a/b` and `a/b/c`, but not `a/bc`. The empty prefix
    /// matches all.
    pub(super) fn list<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Binding)> + 'a {
        let below = move |name: &str| {
            prefix.is_empty()
                || name
                    .strip_prefix(prefix)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        self.rows
            .range(prefix.to_string()..)
            .take_while(move |(name, _)| name.starts_with(prefix))
            .filter(move |(name, _)| below(name))
            .map(|(name, binding)| (name.as_str(), binding))
    }
}

fn check_path(name: &str) -> Result<(), Refusal> {
    check_name("name", name)?;
    if name.split('/').any(str::is_empty) {
        return Err(invalid("name", "has an empty part: names are like a/b/c"));
    }
    Ok(())
}
