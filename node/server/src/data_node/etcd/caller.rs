//! The identity of a caller, both for Understudy's grants and for etcd's users and roles. Both have to allow a call.

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use tonic::{Request, Status};
use understudy_etcd::messages::Shown;
use understudy_runtime::access::{Principal, principal_of};
use understudy_runtime::clock;

#[derive(Clone, Debug)]
pub struct EtcdCaller {
    /// The identity that Understudy's grants apply to.
    pub identity: Principal,
    /// The hash of the caller's etcd token, or empty if there is none.
    token: Bytes,
    /// The name in the caller's certificate or Understudy token. Without an etcd token, the caller is the etcd user of
    /// this name.
    name: String,
}

/// Identifies the caller. gRPC clients send etcd's token as `token`, HTTP clients as `authorization`. A value that
/// begins with `Bearer` is an Understudy token.
pub fn etcd_caller<T>(request: &Request<T>) -> Result<EtcdCaller, Status> {
    let (identity, metadata) = (principal_of(request)?, request.metadata());
    let is_bearer = |header: &[u8]| {
        header
            .get(..7)
            .is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer "))
    };
    let header = metadata.get("token").or(metadata.get("authorization"));
    let token = header.map(|header| header.as_bytes());
    let token = token.filter(|token| !token.is_empty() && !is_bearer(token));
    Ok(EtcdCaller {
        token: token.map(hash_of_token).unwrap_or_default(),
        name: identity.owner().unwrap_or_default().to_string(),
        identity,
    })
}

pub fn hash_of_token(token: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, token).as_ref())
}

impl EtcdCaller {
    /// Returns a caller that is not an etcd user.
    pub fn without_user(identity: Principal) -> EtcdCaller {
        let (token, name) = Default::default();
        EtcdCaller {
            identity,
            token,
            name,
        }
    }

    /// Returns the same etcd user with the grants of another identity.
    pub fn with_identity(&self, identity: Principal) -> EtcdCaller {
        EtcdCaller {
            identity,
            ..self.clone()
        }
    }

    pub fn has_token(&self) -> bool {
        !self.token.is_empty()
    }

    pub fn credentials(&self) -> Shown {
        Shown {
            token: self.token.clone(),
            name: self.name.clone(),
            now_s: clock::unix_ms() / 1_000,
        }
    }
}
