//! Validates an admin's changes to the access table and turns them into updates.
//!
//! The author of a change must be an admin before and after it, so the cluster always has an admin. If two admins
//! revoke each other concurrently, the second command is rejected because its author is no longer an admin.

use super::{AccessTable, AccessUpdate, Grant, TokenRow};
use crate::tables::changes::Changes;
use crate::tables::refusal::{Refusal, check_name, invalid, not_allowed, not_found, too_many};
use crate::tables::watch::Changed;
use serde::{Deserialize, Serialize};
use understudy_proto::limits::{GRANTS_MAX, TOKENS_MAX};

/// The caller that requests a change, as authenticated by a manager.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Administrator {
    pub name: String,
    /// True if the caller's certificate makes it an admin. No change to this table removes that right.
    pub certified: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    Switch {
        on: bool,
    },
    /// Adding an existing grant changes nothing.
    Grant(Grant),
    /// Revokes exactly this grant.
    Revoke(Grant),
    /// Revokes all grants and tokens of a name.
    RevokeAll {
        name: String,
    },
    CreateToken(TokenRow),
    RevokeToken {
        id: String,
    },
}

impl AccessTable {
    /// Returns the updates that the change requires, without applying them. `has_namespace` checks whether a namespace
    /// exists.
    pub(in crate::tables) fn plan(
        &self,
        by: &Administrator,
        change: &AccessChange,
        has_namespace: impl Fn(&str) -> bool,
        clock_ms: u64,
    ) -> Result<Vec<AccessUpdate>, Refusal> {
        self.check_admin(by)?;
        let updates = match change {
            AccessChange::Switch { on } if *on == self.on => Vec::new(),
            AccessChange::Switch { on } => vec![AccessUpdate::Switched(*on)],
            AccessChange::Grant(grant) => {
                if let Some(namespace) = grant.namespace().filter(|name| !has_namespace(name)) {
                    let what = format!("namespace {namespace}");
                    return Err(Refusal::NotFound { what });
                }
                self.plan_grant(grant)?
            }
            AccessChange::Revoke(grant) if !self.grants.contains(grant) => {
                let what = format!("grant like that; {}", self.describe_grants(&grant.name));
                return Err(Refusal::NotFound { what });
            }
            AccessChange::Revoke(grant) => vec![AccessUpdate::Revoked(grant.clone())],
            AccessChange::RevokeAll { name } => self.plan_revoke_all(name)?,
            AccessChange::CreateToken(token) => self.plan_create_token(token, clock_ms)?,
            AccessChange::RevokeToken { id } => self.plan_revoke_token(id)?,
        };
        let last_right = AccessUpdate::Revoked(Grant::cluster_admin(&by.name));
        match !by.certified && updates.contains(&last_right) {
            true => Err(not_allowed(
                "this would end your own right to administrate the cluster, and nobody might be left who has it: another admin can do it",
            )),
            false => Ok(updates),
        }
    }

    pub(in crate::tables) fn check_admin(&self, by: &Administrator) -> Result<(), Refusal> {
        match by.certified || self.is_admin(&by.name) {
            true => Ok(()),
            false => Err(not_allowed(&format!(
                "only an admin changes who may do what, and {} is none: use a certificate made with `understudy cert create-client NAME \
                 --admin`",
                by.name
            ))),
        }
    }

    /// Plans a grant without checking that its namespace exists: a restore creates the namespace later.
    pub(in crate::tables) fn plan_grant(
        &self,
        grant: &Grant,
    ) -> Result<Vec<AccessUpdate>, Refusal> {
        grant.check()?;
        if self.grants.contains(grant) {
            return Ok(Vec::new());
        }
        if self.grants.len() >= GRANTS_MAX {
            return Err(too_many("grants", GRANTS_MAX));
        }
        Ok(vec![AccessUpdate::Granted(grant.clone())])
    }

    /// Revokes the grants of a deleted namespace, so that a new namespace of the same name does not inherit them.
    pub(in crate::tables) fn revoke_namespace(&mut self, name: &str, changes: &mut Changes) {
        let grants = self.grants.iter();
        let grants = grants.filter(|grant| grant.namespace() == Some(name));
        let updates = grants.cloned().map(AccessUpdate::Revoked).collect();
        self.publish(updates, changes);
    }

    pub(in crate::tables) fn restore_grants(
        &mut self,
        by: &Administrator,
        grants: &[Grant],
        changes: &mut Changes,
    ) -> Result<(), Refusal> {
        self.check_admin(by)?;
        for grant in grants {
            self.publish(self.plan_grant(grant)?, changes);
        }
        Ok(())
    }

    /// Applies the updates, and records them as changes.
    pub(in crate::tables) fn publish(&mut self, updates: Vec<AccessUpdate>, changes: &mut Changes) {
        for update in updates {
            self.apply(&update, changes.revision);
            changes.push(Changed::Access(Box::new(update)));
        }
    }

    fn describe_grants(&self, name: &str) -> String {
        let mut grants = self.grants.iter().filter(|grant| grant.name == name);
        let rest = "`understudy grants list` has all";
        match (grants.next(), grants.next()) {
            (None, _) => format!("{name} has none, and {rest}"),
            (Some(only), None) => format!("{name} has only what `{only}` gave"),
            _ => rest.to_string(),
        }
    }

    fn plan_revoke_all(&self, name: &str) -> Result<Vec<AccessUpdate>, Refusal> {
        let grants = self.grants.iter().filter(|grant| grant.name == name);
        let grants = grants.cloned().map(AccessUpdate::Revoked);
        let tokens = self.tokens.values().filter(|token| token.name == name);
        let tokens = tokens.map(|token| AccessUpdate::TokenRevoked(token.sha256));
        let updates: Vec<AccessUpdate> = grants.chain(tokens).collect();
        match updates.is_empty() {
            true => Err(not_found(format!("grant and no token of {name}"))),
            false => Ok(updates),
        }
    }

    /// Plans a new token. If the table is full, expired tokens are removed first.
    fn plan_create_token(
        &self,
        token: &TokenRow,
        clock_ms: u64,
    ) -> Result<Vec<AccessUpdate>, Refusal> {
        check_name("name", &token.name)?;
        if token.until_ms <= clock_ms {
            return Err(invalid("until_ms", "has passed"));
        }
        if self.has_token_id(token) {
            let what = format!("token {}", token.id());
            return Err(Refusal::AlreadyExists { what });
        }
        let mut updates = Vec::new();
        if self.tokens.len() >= TOKENS_MAX {
            let expired = self.tokens.values().filter(|it| it.until_ms <= clock_ms);
            updates.extend(expired.map(|token| AccessUpdate::TokenRevoked(token.sha256)));
            if updates.is_empty() {
                return Err(too_many("tokens", TOKENS_MAX));
            }
        }
        updates.push(AccessUpdate::TokenCreated(token.clone()));
        Ok(updates)
    }

    fn plan_revoke_token(&self, id: &str) -> Result<Vec<AccessUpdate>, Refusal> {
        let token = self.tokens.values().find(|token| token.id() == id);
        let missing = || not_found(format!("token {id}; `understudy token list` has all"));
        let token = token.ok_or_else(missing)?;
        Ok(vec![AccessUpdate::TokenRevoked(token.sha256)])
    }
}
