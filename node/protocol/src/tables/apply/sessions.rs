//! Applies the commands about client sessions, the tables' replicated clock, and bindings (service names with their
//! endpoints).

use super::{Changes, expect_revision};
use crate::tables::command::{CommandResponse, RENEWALS_MAX};
use crate::tables::refusal::{Refusal, not_allowed};
use crate::tables::responses::CommandResult;
use crate::tables::state::Tables;
use crate::tables::watch::Changed;
use understudy_proto::ids::{ClientId, Revision};
use understudy_proto::limits::{BINDINGS_BYTES_MAX, SESSIONS_MAX};

fn check_batch_size(clients: &[ClientId]) -> Result<(), Refusal> {
    if clients.len() <= RENEWALS_MAX {
        return Ok(());
    }
    Err(Refusal::TooMany {
        field: "clients".to_string(),
        limit: RENEWALS_MAX as u64,
    })
}

impl Tables {
    pub(super) fn register_session(
        &mut self,
        client: ClientId,
        owner: Option<&str>,
        changes: &mut Changes,
    ) -> CommandResult {
        let is_full = self.is_strict() && self.sessions.rows.len() >= SESSIONS_MAX;
        if is_full && self.session(client).is_none() {
            return Err(Refusal::TooMany {
                field: "clients".to_string(),
                limit: SESSIONS_MAX as u64,
            });
        }
        let (_, new) = self.sessions.register(client, owner)?;
        self.respond_to_session(client, new, changes)
    }

    pub(super) fn close_session(
        &mut self,
        client: ClientId,
        changes: &mut Changes,
    ) -> CommandResult {
        let (_, new) = self.sessions.close(client)?;
        self.respond_to_session(client, new, changes)
    }

    fn respond_to_session(
        &mut self,
        client: ClientId,
        new: bool,
        changes: &mut Changes,
    ) -> CommandResult {
        let mut row = self.sessions.rows[&client].clone();
        if new {
            row.revision = changes.revision;
            self.sessions.rows.insert(client, row.clone());
            changes.push(Changed::Session(client, row.clone()));
        }
        Ok(CommandResponse::Session(row))
    }

    pub(super) fn renew_sessions(&mut self, clients: &[ClientId]) -> CommandResult {
        check_batch_size(clients)?;
        self.sessions.renew(clients);
        Ok(CommandResponse::Done {
            revision: self.revision,
        })
    }

    pub(super) fn expire_sessions(
        &mut self,
        clients: &[ClientId],
        changes: &mut Changes,
    ) -> CommandResult {
        check_batch_size(clients)?;
        for (client, row) in self.sessions.expire(clients, changes.revision) {
            changes.push(Changed::Session(client, row));
        }
        Ok(CommandResponse::Done {
            revision: self.revision,
        })
    }

    pub(super) fn raise_clock(
        &mut self,
        from: u64,
        to: u64,
        step: bool,
        changes: &mut Changes,
    ) -> CommandResult {
        if from != self.sessions.clock_ms {
            return Err(not_allowed("the table's clock was raised meanwhile"));
        }
        if to <= from {
            return Err(not_allowed("the table's clock never falls"));
        }
        let floor = self.sessions.floor_ms;
        if step {
            self.sessions.extend_all(to - from);
        }
        self.sessions.raise_clock(to);
        assert!(self.sessions.floor_ms >= floor, "the floor never falls");
        if step {
            self.bindings.renew_all(to);
        }
        for name in self.bindings.expire(to) {
            changes.push(Changed::Unbound(name));
        }
        self.done_response(changes)
    }

    pub(super) fn bind(
        &mut self,
        name: &str,
        endpoints: &[String],
        lease_ms: Option<u64>,
        revision: Option<Revision>,
        changes: &mut Changes,
    ) -> CommandResult {
        let current = self.binding(name).map_or(Revision::ZERO, |b| b.revision);
        expect_revision(revision, current)?;
        if self.is_strict() && !self.bindings.has_space_for(name, endpoints) {
            return Err(Refusal::TooMany {
                field: "bytes of all bindings".to_string(),
                limit: BINDINGS_BYTES_MAX as u64,
            });
        }
        let clock = self.clock_ms();
        let (mut binding, visible) = self.bindings.bind(name, endpoints, lease_ms, clock)?;
        if visible {
            binding.revision = changes.revision;
            self.bindings.rows.insert(name.to_string(), binding.clone());
            changes.push(Changed::Bound(name.to_string(), binding));
        }
        self.done_response(changes)
    }

    pub(super) fn unbind(
        &mut self,
        name: &str,
        revision: Option<Revision>,
        changes: &mut Changes,
    ) -> CommandResult {
        let Some(binding) = self.binding(name) else {
            return Err(Refusal::NotFound {
                what: format!("binding {name}"),
            });
        };
        expect_revision(revision, binding.revision)?;
        self.bindings.rows.remove(name);
        changes.push(Changed::Unbound(name.to_string()));
        self.done_response(changes)
    }
}
