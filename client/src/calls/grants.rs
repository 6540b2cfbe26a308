//! Access control for admins: grants, access tokens, and the switch that enforces grants.
//!
//! A change returns when every member has applied it, or after one second with a list of the members that have not.
//! Changes are idempotent.

use super::cluster::{Cluster, long_rpc, rpc};
use crate::access_token::AccessToken;
use crate::check;
use crate::error::Error;
use crate::object::wire_request_id;
use crate::routing::any_server::Idempotent;
use bytes::Bytes;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::time::Instant;
use understudy_proto::v1;
use understudy_proto::v1::change_grants_request::Change;

type Changed = v1::ChangeGrantsResponse;

impl Cluster {
    pub async fn grant(&self, grant: v1::Grant) -> Result<Changed, Error> {
        self.change_grants(Change::Grant(grant)).await
    }

    /// Revokes a grant. `grant` must match the original grant exactly.
    pub async fn revoke(&self, grant: v1::Grant) -> Result<Changed, Error> {
        self.change_grants(Change::Revoke(grant)).await
    }

    /// Revokes all grants and tokens of a name.
    pub async fn revoke_all(&self, name: &str) -> Result<Changed, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        self.change_grants(Change::RevokeAll(name.to_string()))
            .await
    }

    /// Turns the enforcement of grants on or off for all callers.
    pub async fn switch_grants(&self, on: bool) -> Result<Changed, Error> {
        self.change_grants(Change::SwitchOn(on)).await
    }

    async fn change_grants(&self, change: Change) -> Result<Changed, Error> {
        let id = self.next_request_id();
        let request = v1::ChangeGrantsRequest {
            request_id: Some(wire_request_id(id)),
            change: Some(change),
        };
        long_rpc!(self, Idempotent::WithId(id), change_grants, request).await
    }

    /// Lists the grants of one name, or all grants if `name` is `None`.
    pub async fn grants(&self, name: Option<&str>) -> Result<v1::ListGrantsResponse, Error> {
        let request = v1::ListGrantsRequest {
            name: name.unwrap_or_default().to_string(),
            stale: self.is_stale(),
        };
        rpc!(self, Idempotent::Read, list_grants, request).await
    }

    /// Creates an access token whose bearer has the grants of `name`. The returned token is the only copy of the
    /// secret.
    pub async fn create_token(
        &self,
        name: &str,
        until: SystemTime,
    ) -> Result<(AccessToken, Changed), Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let until = until.duration_since(UNIX_EPOCH).unwrap_or_default();
        let (token, id) = (AccessToken::random(), self.next_request_id());
        let request = v1::CreateTokenRequest {
            request_id: Some(wire_request_id(id)),
            name: name.to_string(),
            sha256: Bytes::copy_from_slice(&token.sha256()),
            until_ms: u64::try_from(until.as_millis()).unwrap_or(u64::MAX),
        };
        let created = long_rpc!(self, Idempotent::WithId(id), create_token, request).await?;
        Ok((token, created))
    }

    /// Revokes a token. `token` is its id, as [`Cluster::tokens`] lists it.
    pub async fn revoke_token(&self, token: &str) -> Result<Changed, Error> {
        let id = self.next_request_id();
        let request = v1::RevokeTokenRequest {
            request_id: Some(wire_request_id(id)),
            id: token.to_string(),
        };
        long_rpc!(self, Idempotent::WithId(id), revoke_token, request).await
    }

    pub async fn tokens(&self) -> Result<v1::ListTokensResponse, Error> {
        let stale = self.is_stale();
        let request = v1::ListTokensRequest { stale };
        rpc!(self, Idempotent::Read, list_tokens, request).await
    }
}
