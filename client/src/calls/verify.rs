//! Compares all replicas of a shard with its primary, without blocking writes.

use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::routing::any_server;
use crate::routing::any_server::sender;
use crate::transport::stubs::objects;
use bytes::Bytes;
use std::collections::BTreeMap;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::SCRUB_KEYS_TOLD_MAX;
use understudy_proto::{NodeId, StoreId, v1};

/// The result of comparing the replicas of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The number of objects on the primary. `bytes` is their size.
    pub objects: u64,
    pub bytes: u64,
    /// The number of pages that were compared.
    pub pages: u64,
    /// The node that was primary for the last page.
    pub primary: NodeId,
    /// The other replicas.
    pub copies: Vec<VerifiedCopy>,
    /// The first keys on which the other replicas outvote the primary. If there are any, the primary hands over its role.
    pub primary_differs: Vec<Bytes>,
}

/// The result of comparing one replica with the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedCopy {
    pub node: NodeId,
    pub store: StoreId,
    /// The number of pages compared. For the other pages, the replica was incomplete or did not respond in time.
    pub pages_compared: u64,
    /// The number of objects that differ from the primary's. The replica is then rebuilt, unless a replica that did not
    /// respond could still change the vote.
    pub differing: u64,
    /// The first keys that differ.
    pub keys: Vec<Bytes>,
}

impl Verified {
    /// Whether all replicas were compared in full and are identical.
    pub fn is_whole(&self) -> bool {
        self.copies
            .iter()
            .all(|replica| replica.pages_compared == self.pages)
            && !self.differs()
    }

    /// Whether anything differs.
    pub fn differs(&self) -> bool {
        self.copies.iter().any(|replica| replica.differing > 0) || !self.primary_differs.is_empty()
    }

    fn add(
        &mut self,
        replicas: &mut BTreeMap<(u64, Bytes), VerifiedCopy>,
        part: v1::VerifyResponse,
    ) {
        self.objects += part.objects;
        self.bytes += part.bytes;
        self.pages += u64::from(part.pages);
        self.primary = NodeId(part.primary);
        self.primary_differs.extend(part.primary_differs);
        self.primary_differs.truncate(SCRUB_KEYS_TOLD_MAX);
        for reported in part.copies {
            let store = StoreId::from_slice(&reported.store_id).unwrap_or(StoreId(0));
            let replica = replicas
                .entry((reported.node, reported.store_id))
                .or_insert(VerifiedCopy {
                    node: NodeId(reported.node),
                    store,
                    pages_compared: 0,
                    differing: 0,
                    keys: Vec::new(),
                });
            replica.pages_compared += u64::from(reported.pages_compared);
            replica.differing += reported.differing;
            replica.keys.extend(reported.keys);
            replica.keys.truncate(SCRUB_KEYS_TOLD_MAX);
        }
    }
}

impl Namespace {
    /// Compares all replicas of the shard with this index against its primary, without blocking writes. Replicas that
    /// differ are rebuilt.
    pub async fn verify(&self, shard: u32) -> Result<Verified, Error> {
        verify(self, shard, Tie::KeepBoth).await
    }

    /// Like [`Namespace::verify`], but the primary wins a tie, as with two replicas. The other version is then lost.
    /// Fails if the primary changes meanwhile.
    pub async fn verify_trusting_primary(&self, shard: u32) -> Result<Verified, Error> {
        verify(self, shard, Tie::FirstPrimaryWins).await
    }

    /// Like [`Namespace::verify_trusting_primary`], but fails unless `node` is the primary. Prefer this call, because the
    /// managers may move a primary at any time.
    pub async fn verify_trusting(&self, shard: u32, node: NodeId) -> Result<Verified, Error> {
        verify(self, shard, Tie::NodeWins(node.0)).await
    }
}

#[derive(Clone, Copy)]
enum Tie {
    KeepBoth,
    FirstPrimaryWins,
    NodeWins(u64),
}

/// Verifies all pages of a shard. Each request gets the full `deadline` setting.
async fn verify(namespace: &Namespace, shard: u32, mut tie: Tie) -> Result<Verified, Error> {
    check::name("namespace", namespace.name()).map_err(Error::Invalid)?;
    let (mut verified, mut replicas) = (Verified::default(), BTreeMap::new());
    let mut after = None;
    loop {
        let part = compare(namespace, shard, after.clone(), None).await?;
        if let Tie::FirstPrimaryWins = tie {
            tie = Tie::NodeWins(part.primary);
        }
        // Older nodes ignore `trusted_node`. So a tie is broken only after a response has named the trusted primary.
        if let Tie::NodeWins(trusted) = tie {
            check_primary(trusted, part.primary)?;
            let differs = part.copies.iter().any(|it| it.differing > 0);
            let mut pages = 0;
            while differs && pages < part.pages {
                let again = compare(namespace, shard, after, Some(trusted)).await?;
                check_primary(trusted, again.primary)?;
                (pages, after) = (pages + again.pages, again.next);
                if after.is_none() {
                    break;
                }
            }
        }
        after = part.next.clone();
        verified.add(&mut replicas, part);
        if after.is_none() {
            verified.copies = replicas.into_values().collect();
            return Ok(verified);
        }
    }
}

fn check_primary(trusted: u64, primary: u64) -> Result<(), Error> {
    if primary == trusted {
        return Ok(());
    }
    let why = format!(
        "the primary is node {primary}, and not the trusted node {trusted}. Move the primary to node {trusted}, and verify again; the managers' setting `balance_after_ms = 0` keeps primaries in place"
    );
    Err(Error::Refused(Failure::no(Reason::NotAllowed, why)))
}

/// Compares the next few pages.
async fn compare(
    namespace: &Namespace,
    shard: u32,
    after: Option<Bytes>,
    trusted: Option<u64>,
) -> Result<v1::VerifyResponse, Error> {
    let shared = namespace.shared();
    let deadline = shared.deadline(None);
    let (call, _) = namespace.call(deadline).await?;
    let left = deadline.saturating_duration_since(tokio::time::Instant::now());
    let request = v1::VerifyRequest {
        namespace: namespace.name().to_string(),
        shard,
        after,
        deadline_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1),
        refuse_forwarding: false,
        primary_wins: trusted.is_some(),
        trusted_node: trusted.unwrap_or(0),
    };
    let send = sender!(objects, verify, request);
    any_server::call(shared, call.long_running(), send).await
}
