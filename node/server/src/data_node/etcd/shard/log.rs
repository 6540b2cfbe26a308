//! Reads committed records of the namespace's log.
//!
//! Two logs that contain the same log position are identical up to it. So any local replica can serve the records up to a
//! position that the primary has reported as committed. Otherwise they come from the primary.

use super::EtcdShard;
use crate::data_node::etcd::{NAMESPACE, object::revision_of};
use futures::StreamExt;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Request, Status};
use understudy_etcd::revision;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::request_log_server::RequestLog;
use understudy_proto::{LogPosition, ShardId, Version, v1};
use understudy_protocol::shard::{ReadLevel, branch};
use understudy_protocol::store::{Generation, Stored};
use understudy_runtime::access::Principal;
use understudy_wire::log_record::log_record;

/// The time for a page from the primary. A partitioned primary does not end its stream.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

impl EtcdShard {
    /// Returns about `bytes` of consecutive records from the revision `from` up to `last`, which is not after
    /// `committed`. The result is empty only if `from` is after `last`. The revisions before the era of `committed`
    /// count as compacted.
    pub async fn read_records(
        &self,
        from: i64,
        last: i64,
        committed: LogPosition,
        bytes: usize,
    ) -> Result<Vec<v1::LogRecord>, Failure> {
        let from = from.max(1);
        if from > last {
            return Ok(Vec::new());
        }
        let skipped = || Failure::no(Reason::Compacted, "a forced promotion skipped the revision");
        let version = |wanted| revision::to_version(wanted, committed.epoch).ok_or_else(skipped);
        let (first, last) = (version(from)?.0, version(last)?.0);
        let records = match self.local_records(first, last, committed, bytes).await {
            Some(records) => records,
            None => {
                let identity = self.own_principal();
                let retries = self.retries(&identity, false);
                retries.run(|_| self.primary_records(first, last)).await?
            }
        };
        match records
            .first()
            .is_some_and(|it| revision_of(it.pair) == from)
        {
            true => Ok(records),
            false => Err(skipped()),
        }
    }

    /// Returns this node's replica, if its log contains the position.
    pub async fn replica_with(&self, position: LogPosition) -> Option<(ShardId, Generation)> {
        let shard = self.shard_id()?;
        let view = self.node.host.view(shard, ReadLevel::Any).await.ok()?;
        branch::contains(&view.log.epoch_starts, view.report.durable, position)
            .then_some((shard, view.log.generation))
    }

    async fn local_records(
        &self,
        from: u64,
        last: u64,
        committed: LogPosition,
        bytes: usize,
    ) -> Option<Vec<v1::LogRecord>> {
        let (shard, generation) = self.replica_with(committed).await?;
        let read = self.node.read_replica(shard, move |database| {
            let stored = database.records(shard, generation, Version(from), bytes)?;
            let numbered = stored.iter().zip(from..=last);
            numbered
                .take_while(|(record, version)| record.position.version.0 == *version)
                .map(|(record, _)| log_record(record))
                .collect::<Result<Vec<_>, _>>()
        });
        read.await.ok()?.ok().filter(|records| !records.is_empty())
    }

    async fn primary_records(&self, from: u64, last: u64) -> Result<Vec<v1::LogRecord>, Failure> {
        let request = v1::FollowRequest {
            from_version: from,
            limit: last - from + 1,
            ..v1::FollowRequest::default()
        };
        let first_page = async {
            let identity = self.own_principal();
            let mut log = self.follow(&identity, request).await?;
            log.next().await.transpose()
        };
        let unavailable = || Failure::no(Reason::Starting, "the primary did not send its log");
        match timeout(PAGE_TIMEOUT, first_page).await {
            Ok(Ok(Some(page))) if !page.records.is_empty() => Ok(page.records),
            Ok(Err(status)) => Err(Failure::from_status(&status).unwrap_or_else(unavailable)),
            _ => Err(unavailable()),
        }
    }

    /// Follows the primary's log.
    pub async fn follow(
        &self,
        identity: &Principal,
        req: v1::FollowRequest,
    ) -> Result<<super::RequestLogServer as RequestLog>::FollowStream, Status> {
        let mut request = Request::new(v1::FollowRequest {
            namespace: NAMESPACE.to_string(),
            ..req
        });
        request.extensions_mut().insert(identity.clone());
        Ok(self.log.follow(request).await?.into_inner())
    }
}
