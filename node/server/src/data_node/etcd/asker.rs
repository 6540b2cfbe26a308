//! Who makes a call: for Understudy's grants, and for etcd's users and roles. Both have to allow it.

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use tonic::{Request, Status};
use understudy_etcd::messages::Shown;
use understudy_ports::access::{Who, who};
use understudy_ports::clock;

#[derive(Clone, Debug)]
pub struct Asker {
    pub who: Who,
    /// The hash of etcd's token; empty: it shows none.
    token: Bytes,
    /// Of its certificate, or of Understudy's token: without a token of etcd it is the user of that name.
    name: String,
}

/// Clients of gRPC show etcd's token as `token`, those of HTTP as `authorization`. What begins with `Bearer` there is Understudy's.
pub fn asker<T>(request: &Request<T>) -> Result<Asker, Status> {
    let (who, metadata) = (who(request)?, request.metadata());
    let is_bearer = |shown: &[u8]| {
        shown
            .get(..7)
            .is_some_and(|word| word.eq_ignore_ascii_case(b"bearer "))
    };
    let shown = metadata.get("token").or(metadata.get("authorization"));
    let token = shown.map(|shown| shown.as_bytes());
    let token = token.filter(|token| !token.is_empty() && !is_bearer(token));
    Ok(Asker {
        token: token.map(hash_of_token).unwrap_or_default(),
        name: who.owner().unwrap_or_default().to_string(),
        who,
    })
}

pub fn hash_of_token(token: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, token).as_ref())
}

impl Asker {
    /// No user of etcd.
    pub fn plain(who: Who) -> Asker {
        let (token, name) = Default::default();
        Asker { who, token, name }
    }

    /// The same user of etcd, with the grants of somebody else.
    pub fn through(&self, who: Who) -> Asker {
        Asker {
            who,
            ..self.clone()
        }
    }

    pub fn has_token(&self) -> bool {
        !self.token.is_empty()
    }

    pub fn shown(&self) -> Shown {
        Shown {
            token: self.token.clone(),
            name: self.name.clone(),
            now_s: clock::unix_ms() / 1_000,
        }
    }
}
