//! The access control table: a cluster-wide switch, the grants, and the access tokens.
//!
//! A grant applies to a name, whether the caller authenticates by certificate or by token. Only the SHA-256 of a token
//! is stored. `grant` defines the permissions, and `change` the edits that admins may make. This table only records
//! permissions. The processes that watch it enforce them.

mod change;
mod grant;

pub use change::{AccessChange, Administrator};
pub use grant::{Grant, Right, Scope};

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use understudy_proto::ids::Revision;

/// The binding that turns access control on as soon as all members support it. The founding manager sets it if all
/// connections need a certificate. A setting would not work, because managers of release 558b942 drop unknown
/// settings. Clients cannot bind this name, and a leader that also accepts plain text unbinds it before access control
/// can start.
pub const GRANTS_FROM_FOUNDING: &str = "understudy/grants-from-founding";

/// The number of leading bytes of a token's hash that form its displayed id.
const ID_BYTES: usize = 6;

/// `Default` is the state before the first change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessTable {
    /// The revision of the last change to this table.
    pub(super) revision: Revision,
    on: bool,
    grants: BTreeSet<Grant>,
    /// Keyed by the token's hash.
    tokens: BTreeMap<[u8; 32], TokenRow>,
}

/// An issued access token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRow {
    /// The name that the bearer authenticates as.
    pub name: String,
    /// The hash of the token's text.
    pub sha256: [u8; 32],
    /// The expiry time, in milliseconds since 1970.
    pub until_ms: u64,
}

impl TokenRow {
    /// Returns the id by which operators refer to the token. The id does not reveal the token's text.
    pub fn id(&self) -> String {
        token_id(&self.sha256)
    }
}

/// Returns the id for a token's hash, whether or not the token is in the table.
pub fn token_id(sha256: &[u8; 32]) -> String {
    let bytes = sha256.iter().take(ID_BYTES);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// One change to the access table, in the form that watchers receive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessUpdate {
    Switched(bool),
    Granted(Grant),
    Revoked(Grant),
    TokenCreated(TokenRow),
    TokenRevoked([u8; 32]),
}

impl AccessTable {
    /// Whether grants are enforced. Otherwise every caller that can connect may do everything.
    pub fn is_on(&self) -> bool {
        self.on
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the grants sorted by name and scope. If a name has several for one scope, the highest right applies.
    pub fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.iter()
    }

    /// Returns the tokens that were not revoked, including expired ones.
    pub fn tokens(&self) -> impl Iterator<Item = &TokenRow> {
        self.tokens.values()
    }

    /// Whether the name is a cluster admin, which implies all rights.
    pub fn is_admin(&self, name: &str) -> bool {
        self.grants.contains(&Grant::cluster_admin(name))
    }

    /// Whether a token with the same id exists.
    fn has_token_id(&self, token: &TokenRow) -> bool {
        let id = &token.sha256[..ID_BYTES];
        let mut first = [0; 32];
        first[..ID_BYTES].copy_from_slice(id);
        let next = self.tokens.range(first..).next();
        next.is_some_and(|(known, _)| known.starts_with(id))
    }

    /// Whether the table was never changed. Snapshots then keep the form that older versions read.
    pub(super) fn is_unused(&self) -> bool {
        *self == AccessTable::default()
    }

    /// Applies an update. Managers and watchers change the table only through this method.
    pub fn apply(&mut self, update: &AccessUpdate, revision: Revision) {
        self.revision = self.revision.max(revision);
        match update {
            AccessUpdate::Switched(on) => self.on = *on,
            AccessUpdate::Granted(grant) => drop(self.grants.insert(grant.clone())),
            AccessUpdate::Revoked(grant) => drop(self.grants.remove(grant)),
            AccessUpdate::TokenCreated(token) => {
                self.tokens.insert(token.sha256, token.clone());
            }
            AccessUpdate::TokenRevoked(sha256) => drop(self.tokens.remove(sha256)),
        }
    }
}
