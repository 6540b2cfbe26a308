//! Reads etcd keys.
//!
//! A single key is read from the primary, as for a native client. A range is read atomically by the etcd function on
//! the primary. `pages` assembles ranges that are too large for that, or that are at an older revision.
//!
//! A read that etcd calls *serializable* may be stale. The nearest replica serves it, unless that replica is behind a
//! revision that this node has already reported, because etcd clients rely on reading their own writes at the same
//! member.

use super::caller::EtcdCaller;
use super::execute::CommandError;
use super::head::Head;
use super::object::{entry_of, side_of};
use super::permit::read_check;
use super::status::{failed, status};
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use tonic::{Request, Status};
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{AUTH, COMPACTED, Keys, has_users, refusal, select, to_shard_key};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::request_log_server::RequestLog;
use understudy_proto::{LogPosition, v1};
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::{Principal, Resource};
use understudy_wire as wire;

impl EtcdServer {
    pub(super) async fn read_range(
        &self,
        caller: &EtcdCaller,
        req: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        if req.key.is_empty() {
            return Err(status(refusal::EMPTY_KEY));
        }
        if req.revision <= 0
            && let Some(answer) = self.read_atomically(caller, &req).await?
        {
            return Ok(answer);
        }
        let head = self
            .head_for(caller, read_check(&req.key, &req.range_end))
            .await?;
        self.read_pages(&caller.identity, &req, head).await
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
            () if req.serializable => self.read_copy(&caller.identity, req).await,
            () => None,
        };
        if direct.is_some() {
            return Ok(direct);
        }
        // Check the grant first. Otherwise the audit log would record a refusal for each range of a read-only caller.
        let all = Resource::Keys {
            namespace: NAMESPACE,
            prefix: b"",
        };
        if !caller
            .identity
            .rights()
            .is_ok_and(|rights| rights.covers(Right::Write, all))
        {
            return Ok(None);
        }
        match self.execute(caller, Kind::Range(req.clone())).await {
            Ok((Answered::Range(mut answer), at)) => {
                answer.header = self.header(at);
                Ok(Some(answer))
            }
            Ok(_) => Err(Status::internal(
                "unexpected response type from the primary",
            )),
            Err(CommandError::Failed(failure)) if failure.reason == Reason::TooLarge => Ok(None),
            Err(error) => Err(error.into()),
        }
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
            true => v1::ReadLevel::Any,
            false => v1::ReadLevel::Primary,
        };
        let reported = *self.newest_reported.lock();
        let mut read = self.read(identity, &key, level).await;
        if req.serializable && read.as_ref().is_ok_and(|(.., at)| *at < reported) {
            read = self.read(identity, &key, v1::ReadLevel::Primary).await;
        }
        let (object, has_users, position) = read.map_err(|failure| failed(&failure))?;
        if has_users {
            return Ok(None);
        }
        let entry = object.as_ref().and_then(side_of).and_then(entry_of);
        if object.is_some() && entry.is_none() {
            let why = "the key holds a counter, or something else that etcd's clients cannot use; use another key, or delete it with `understudy delete KEY -n etcd`";
            return Err(Status::failed_precondition(why));
        }
        let entries = entry.map(|entry| (key, entry)).into_iter().collect();
        Ok(Some(RangeResponse {
            header: self.header(position),
            ..select(entries, req)
        }))
    }

    /// Reads a range from the nearest replica, which works even without a primary. Returns `None` if the range exceeds
    /// one page, the replica is behind, or authentication is enabled.
    async fn read_copy(&self, identity: &Principal, req: &RangeRequest) -> Option<RangeResponse> {
        let (start, end) = Keys::new(&req.key, &req.range_end).bounds();
        let scan = v1::ScanRequest {
            namespace: NAMESPACE.to_string(),
            start,
            end,
            level: v1::ReadLevel::Any.into(),
            ..v1::ScanRequest::default()
        };
        let reported = *self.newest_reported.lock();
        let page = self.objects.scan_for(identity, scan).await.ok()?;
        let position = wire::to_log_position(Some(*page.tokens.get(&0)?));
        let (_, has_users, _) = self
            .read(identity, &Bytes::from_static(COMPACTED), v1::ReadLevel::Any)
            .await
            .ok()?;
        if has_users || position < reported || !page.page_token.is_empty() {
            return None;
        }
        let entry = |object: &v1::Object| Some((object.key.clone(), entry_of(side_of(object)?)?));
        let entries = page.objects.iter().map(entry).collect::<Option<_>>()?;
        Some(RangeResponse {
            header: self.header(position),
            ..select(entries, req)
        })
    }

    /// Returns an object, whether authentication is enabled, and the replica's log position.
    async fn read(
        &self,
        identity: &Principal,
        key: &Bytes,
        level: v1::ReadLevel,
    ) -> Result<(Option<v1::Object>, bool, LogPosition), Failure> {
        self.check_namespace().await?;
        let req = v1::ReadRequest {
            namespace: NAMESPACE.to_string(),
            keys: vec![key.clone(), Bytes::from_static(AUTH)],
            level: level.into(),
            ..v1::ReadRequest::default()
        };
        let answer = self
            .retry_read(|| self.objects.read_for(identity, req.clone()))
            .await?;
        let position = wire::to_log_position(answer.token);
        let mut found = answer.objects.into_iter().map(|found| found.object);
        let (object, auth) = (found.next().flatten(), found.next().flatten());
        let has_users =
            auth.is_some_and(|auth| side_of(&auth).is_none_or(|auth| has_users(&auth.value)));
        Ok((object, has_users, position))
    }

    /// Returns the position of the newest revision that any client may have seen.
    pub(super) async fn newest(&self, identity: &Principal) -> Result<LogPosition, Failure> {
        Ok(self.head(identity).await?.position)
    }

    pub(super) async fn head(&self, identity: &Principal) -> Result<Head, Failure> {
        let key = Bytes::from_static(COMPACTED);
        let (object, has_users, position) =
            self.read(identity, &key, v1::ReadLevel::Primary).await?;
        let digits = object.as_ref().and_then(side_of).map(|side| side.value);
        let number = digits.and_then(|digits| std::str::from_utf8(&digits).ok()?.parse().ok());
        let compacted = number.unwrap_or(0);
        Ok(Head {
            position,
            compacted,
            auth_enabled: has_users,
        })
    }

    /// Follows the namespace's log.
    pub(super) async fn follow(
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
