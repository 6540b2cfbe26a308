//! Compares all replicas of a shard with its primary, without blocking writes.

use crate::check;
use crate::error::Error;
use crate::namespace::Namespace;
use crate::routing::any_server;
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
        verify(self, shard, false).await
    }

    /// Like [`Namespace::verify`], but the primary wins a tie, as with two replicas. The other version is then lost.
    /// Fails if the primary changes meanwhile.
    pub async fn verify_trusting_primary(&self, shard: u32) -> Result<Verified, Error> {
        verify(self, shard, true).await
    }
}

/// Verifies all pages of a shard. Each request gets the full `deadline` setting.
async fn verify(namespace: &Namespace, shard: u32, primary_wins: bool) -> Result<Verified, Error> {
    check::name("namespace", namespace.name()).map_err(Error::Invalid)?;
    let (mut verified, mut replicas) = (Verified::default(), BTreeMap::new());
    let (mut after, mut trusted) = (None, None);
    loop {
        let part = compare(namespace, shard, after.clone(), false).await?;
        // A large shard takes hours. So a tie is broken only after a response has shown that the primary is the same.
        if primary_wins {
            let trusted = *trusted.get_or_insert(part.primary);
            check_primary(trusted, part.primary)?;
            let differs = part.copies.iter().any(|it| it.differing > 0);
            let mut pages = 0;
            while differs && pages < part.pages {
                let again = compare(namespace, shard, after, true).await?;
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
        "the primary moved from node {trusted} to node {primary}. Move it back, and verify again; the managers' setting `balance_after_ms = 0` keeps it in place"
    );
    Err(Error::Refused(Failure::no(Reason::NotAllowed, why)))
}

/// Compares the next few pages.
async fn compare(
    namespace: &Namespace,
    shard: u32,
    after: Option<Bytes>,
    primary_wins: bool,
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
        primary_wins,
    };
    any_server::call(shared, call.long_running(), move |channel| {
        let request = request.clone();
        async move { objects(channel).verify(request).await }
    })
    .await
}
