//! Reads back a namespace's history: the request log of every shard from its primary, and the orphans (writes that
//! failovers left unreplicated).
//!
//! The demo and the tests with real processes compare it with the responses that clients got.

use anyhow::{Context, bail, ensure};
use understudy_client::{LogEvent, Namespace};
use understudy_proto::v1::list_orphans_response::Orphan;
use understudy_proto::v1::log_record::Kind;
use understudy_proto::v1::{LogRecord, RequestId as WireRequestId};
use understudy_proto::{ClientId, RequestId, Sequence};

/// The maximum that one call returns.
const ORPHANS_MAX: u32 = 10_000;

/// The records and orphans that the nodes hold.
#[derive(Debug, Default)]
pub struct Recorded {
    /// The records, shard by shard and in log order.
    pub log: Vec<LogRecord>,
    /// The orphans of the running nodes.
    pub orphans: Vec<Orphan>,
}

impl Recorded {
    pub async fn read(namespace: &Namespace, shards: u32) -> anyhow::Result<Recorded> {
        // Read the orphans first. One that moves to the log meanwhile is then seen twice instead of never.
        let orphans = namespace.orphans().limit(ORPHANS_MAX).await?;
        ensure!(
            !orphans.more,
            "more than {ORPHANS_MAX} requests wait in orphan logs"
        );
        let mut recorded = Recorded {
            log: Vec::new(),
            orphans: orphans.orphans,
        };
        for shard in 0..shards {
            recorded.read_log(namespace, shard).await?;
        }
        Ok(recorded)
    }

    async fn read_log(&mut self, namespace: &Namespace, shard: u32) -> anyhow::Result<()> {
        let mut log = namespace.request_log(shard);
        loop {
            let event = log
                .next()
                .await
                .with_context(|| format!("the request log of shard {shard}"))?;
            match event {
                Some(LogEvent::Record(record)) => self.log.push(*record),
                Some(LogEvent::Progress { .. }) => {}
                Some(LogEvent::Gap { first_version }) => {
                    bail!("the log of shard {shard} is kept only from version {first_version} on")
                }
                None => return Ok(()),
            }
        }
    }
}

/// Returns the request id of a record that a client's request created.
pub fn request_of(record: &LogRecord) -> Option<RequestId> {
    let has_id = matches!(
        record.kind(),
        Kind::Request | Kind::Conflict | Kind::RecordedAgain | Kind::Discarded
    );
    let WireRequestId {
        client_id,
        sequence,
    } = record.request_id.as_ref().filter(|_| has_id)?;
    Some(RequestId {
        client: ClientId::from_slice(client_id)?,
        sequence: Sequence(*sequence),
    })
}

/// Returns whether the record only stores an orphan that was not applied, and so changes no object.
pub fn is_conflict(record: &LogRecord) -> bool {
    matches!(record.kind(), Kind::Conflict | Kind::Discarded)
}
