//! Reads etcd keys.
//!
//! A single key is read as a native client would. The etcd function on the primary reads a small range atomically.
//! `pages` reads larger ranges and older revisions.
//!
//! A read that etcd calls *serializable* may be stale. The nearest replica serves it, unless that replica is behind a
//! revision that this node has already reported, because etcd clients rely on reading their own writes at the same
//! member.

use super::KvService;
use crate::data_node::etcd::object::{entry_of, side_of};
use crate::data_node::etcd::shard::{CommandError, KeyRead};
use crate::data_node::etcd::status::{failed, status, unexpected_response};
use crate::data_node::etcd::{ALL_KEYS, NAMESPACE, auth::permit::read_check, caller::EtcdCaller};
use bytes::Bytes;
use tonic::Status;
use understudy_etcd::messages::answer::Kind as ResponseKind;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{COMPACTED, Keys, refusal, select, to_shard_key};
use understudy_proto::failure::Reason;
use understudy_proto::v1;
use understudy_proto::v1::ReadLevel::{Any, Primary};
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::Principal;
use understudy_wire as wire;

impl KvService {
    pub async fn read_range(
        &self,
        caller: &EtcdCaller,
        req: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        if req.key.is_empty() {
            return Err(status(refusal::EMPTY_KEY));
        }
        if req.revision <= 0
            && let Some(response) = self.read_atomically(caller, &req).await?
        {
            return Ok(response);
        }
        // The boxes in this file keep the future of a read of one key small.
        loop {
            let check = read_check(&req.key, &req.range_end);
            let head = Box::pin(self.auth.head_for(caller, check)).await?;
            match Box::pin(self.read_pages(&caller.identity, &req, head)).await {
                // The log was trimmed during the read, and the client has named no revision.
                Err(status) if req.revision <= 0 && status.message() == refusal::COMPACTED.text => {
                    let newest = Box::pin(self.shard.newest(&caller.identity)).await.ok();
                    if newest <= Some(head.position) {
                        return Err(status);
                    }
                }
                result => return result,
            }
        }
    }

    /// Reads the range atomically. Returns `None` if the range is too large for that, or if the caller lacks the write
    /// grant, which running the etcd function requires.
    async fn read_atomically(
        &self,
        caller: &EtcdCaller,
        req: &RangeRequest,
    ) -> Result<Option<RangeResponse>, Status> {
        let direct = match () {
            () if caller.has_token() => None,
            () if req.range_end.is_empty() => self.read_key(&caller.identity, req).await?,
            () if req.serializable => Box::pin(self.read_replica(&caller.identity, req)).await,
            () => None,
        };
        if direct.is_some() {
            return Ok(direct);
        }
        if !req.range_end.is_empty() && self.index.is_large(&Keys::new(&req.key, &req.range_end)) {
            return Ok(None);
        }
        // Check the grant first. Otherwise the audit log would record a refusal for each range of a read-only caller.
        if !caller
            .identity
            .rights()
            .is_ok_and(|rights| rights.covers(Right::Write, ALL_KEYS))
        {
            return Ok(None);
        }
        match Box::pin(self.execute(caller, Kind::Range(req.clone()))).await {
            Ok((ResponseKind::Range(mut response), at)) => {
                response.header = self.header(at);
                Ok(Some(response))
            }
            Ok(_) => Err(unexpected_response()),
            Err(CommandError::Failed(failure)) if failure.reason == Reason::TooLarge => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Reads a range from the nearest replica, which works even without a primary. Returns `None` if the range exceeds
    /// one page, the replica is behind, authentication is enabled, or a tombstone may hide keys.
    async fn read_replica(
        &self,
        identity: &Principal,
        req: &RangeRequest,
    ) -> Option<RangeResponse> {
        let (start, end) = Keys::new(&req.key, &req.range_end).bounds();
        let scan = v1::ScanRequest {
            namespace: NAMESPACE.to_string(),
            start,
            end,
            level: Any.into(),
            ..v1::ScanRequest::default()
        };
        let reported = self.shard.newest_reported();
        let any_key = Bytes::from_static(COMPACTED);
        let read = || self.shard.read(identity, &any_key, Any);
        let before = read().await.ok()?;
        let page = self.shard.objects.scan_for(identity, scan).await.ok()?;
        let after = read().await.ok()?;
        let position = wire::to_log_position(Some(*page.tokens.get(&0)?));
        // A scan can be ahead of the state that reads of keys see.
        let may_have_hidden = !(before.position..=after.position).contains(&position)
            || after.tombstones().next().is_some()
            || after.tombstones_object != before.tombstones_object;
        if after.auth_enabled
            || may_have_hidden
            || position < reported
            || !page.page_token.is_empty()
        {
            return None;
        }
        let entry = |object: &v1::Object| Some((object.key.clone(), entry_of(side_of(object)?)?));
        let entries = page.objects.iter().map(entry).collect::<Option<_>>()?;
        Some(RangeResponse {
            header: self.header(position),
            ..select(entries, req)
        })
    }

    /// Reads one key. Returns `None` if authentication is enabled, in which case the etcd function has to check the
    /// user.
    async fn read_key(
        &self,
        identity: &Principal,
        req: &RangeRequest,
    ) -> Result<Option<RangeResponse>, Status> {
        let key = to_shard_key(&req.key);
        let level = match req.serializable {
            true => Any,
            false => Primary,
        };
        let reported = self.shard.newest_reported();
        let mut read = self.shard.read(identity, &key, level).await;
        if req.serializable && read.as_ref().is_ok_and(|read| read.position < reported) {
            read = self.shard.read(identity, &key, Primary).await;
        }
        let read = read.map_err(failed)?;
        if read.auth_enabled {
            return Ok(None);
        }
        self.key_response(key, &read, req).map(Some)
    }

    pub(super) fn key_response(
        &self,
        key: Bytes,
        read: &KeyRead,
        req: &RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let entries = read.entry()?.map(|entry| (key, entry));
        Ok(RangeResponse {
            header: self.header(read.position),
            ..select(entries.into_iter().collect(), req)
        })
    }
}
