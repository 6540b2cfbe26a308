//! The bindings table, for service discovery: hierarchical names, each with endpoints and an optional lease.
//!
//! Leases use the tables' clock, and a binding is removed when the clock reaches its expiry. When a new leader steps
//! the clock, all leases restart, because clients could not renew them without a leader.

use super::refusal::{Refusal, check_name, invalid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use understudy_proto::ids::Revision;
use understudy_proto::limits;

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
    pub(super) rows: BTreeMap<String, Binding>,
}

fn bytes(name: &str, endpoints: &[String]) -> usize {
    name.len() + endpoints.iter().map(String::len).sum::<usize>()
}

impl Bindings {
    /// Creates or replaces a binding, which renews its lease. The flag in the result is true if watchers can see a
    /// change.
    pub(super) fn bind(
        &mut self,
        name: &str,
        endpoints: &[String],
        lease_ms: Option<u64>,
        clock_ms: u64,
    ) -> Result<(Binding, bool), Refusal> {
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
            return Err(Refusal::TooMany {
                field: "bindings".to_string(),
                limit: limits::BINDINGS_MAX as u64,
            });
        }
        let same = |o: &Binding| o.endpoints == endpoints && o.lease_ms == lease_ms;
        let visible = !old.is_some_and(same);
        let binding = Binding {
            revision: old.map_or(Revision::ZERO, |o| o.revision),
            endpoints: endpoints.to_vec(),
            lease_ms,
            expires_ms: lease_ms.map(|l| clock_ms.saturating_add(l)),
        };
        self.rows.insert(name.to_string(), binding.clone());
        Ok((binding, visible))
    }

    /// Whether the binding fits into the table's byte limit. Scans the table only if the binding grows.
    pub(super) fn has_space_for(&self, name: &str, endpoints: &[String]) -> bool {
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

    /// Removes the expired bindings and returns their names.
    pub(super) fn expire(&mut self, clock_ms: u64) -> Vec<String> {
        let is_expired = |b: &Binding| b.expires_ms.is_some_and(|e| e <= clock_ms);
        let names = self.rows.iter().filter(|(_, b)| is_expired(b));
        let names: Vec<String> = names.map(|(n, _)| n.clone()).collect();
        for name in &names {
            self.rows.remove(name);
        }
        names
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
