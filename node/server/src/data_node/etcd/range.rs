//! Reading keys.
//!
//! One key comes from the primary as it does for every client, a range at one moment from the function. What is too large for that, or
//! of an older revision, is put together by `pages`.
//!
//! A serializable read is answered by the nearest copy, unless that is behind what this node told anybody: clients of etcd count on
//! reading at a member what they wrote there.

use super::ask::Unanswered;
use super::asker::Asker;
use super::head::Head;
use super::object::{entry_of, side_of};
use super::permit::reading;
use super::status::{failed, status};
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use tonic::{Request, Status};
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{AUTH, COMPACTED, Keys, has_users, refusal, select, to_shard_key};
use understudy_ports::access::{On, Who};
use understudy_ports::wire;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::request_log_server::RequestLog;
use understudy_proto::{LogPosition, v1};
use understudy_protocol::tables::access::Right;

impl EtcdServer {
    pub(super) async fn read_range(
        &self,
        asker: &Asker,
        asked: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        if asked.key.is_empty() {
            return Err(status(refusal::EMPTY_KEY));
        }
        if asked.revision <= 0
            && let Some(answer) = self.read_at_once(asker, &asked).await?
        {
            return Ok(answer);
        }
        let head = self
            .head_for(asker, reading(&asked.key, &asked.range_end))
            .await?;
        self.read_pages(&asker.who, &asked, head).await
    }

    /// `None`: it is too large for that, or the caller has the grant to read and no more.
    async fn read_at_once(
        &self,
        asker: &Asker,
        asked: &RangeRequest,
    ) -> Result<Option<RangeResponse>, Status> {
        let plainly = match () {
            () if asker.has_token() => None,
            () if asked.range_end.is_empty() => self.read_key(&asker.who, asked).await?,
            () if asked.serializable => self.read_copy(&asker.who, asked).await,
            () => None,
        };
        if plainly.is_some() {
            return Ok(plainly);
        }
        // Else the audit log would have a refusal for each range of a reader.
        let all = On::Keys {
            namespace: NAMESPACE,
            prefix: b"",
        };
        if !asker
            .who
            .rights()
            .is_ok_and(|rights| rights.covers(Right::Write, all))
        {
            return Ok(None);
        }
        match self.ask(asker, Kind::Range(asked.clone())).await {
            Ok((Answered::Range(mut answer), at)) => {
                answer.header = self.header(at);
                Ok(Some(answer))
            }
            Ok(_) => Err(Status::internal("an answer of another kind")),
            Err(Unanswered::Failed(failure)) if failure.reason == Reason::TooLarge => Ok(None),
            Err(unanswered) => Err(unanswered.into()),
        }
    }

    /// `None`: callers have to be users, so the function has to decide.
    async fn read_key(
        &self,
        who: &Who,
        asked: &RangeRequest,
    ) -> Result<Option<RangeResponse>, Status> {
        let key = to_shard_key(&asked.key);
        let level = match asked.serializable {
            true => v1::ReadLevel::Any,
            false => v1::ReadLevel::Primary,
        };
        let told = *self.told.lock();
        let mut read = self.read(who, &key, level).await;
        if asked.serializable && read.as_ref().is_ok_and(|(.., at)| *at < told) {
            read = self.read(who, &key, v1::ReadLevel::Primary).await;
        }
        let (found, has_users, at) = read.map_err(|failure| failed(&failure))?;
        if has_users {
            return Ok(None);
        }
        let entry = found.as_ref().and_then(side_of).and_then(entry_of);
        if found.is_some() && entry.is_none() {
            let why = "the key holds a counter, or something else that etcd's clients cannot use; use another key, or delete it with `understudy delete`";
            return Err(Status::failed_precondition(why));
        }
        let found = entry.map(|entry| (key, entry)).into_iter().collect();
        Ok(Some(RangeResponse {
            header: self.header(at),
            ..select(found, asked)
        }))
    }

    /// A range as the nearest copy has it, also while there is no primary. `None`: it is more than a page, the copy is behind,
    /// or the function has to decide.
    async fn read_copy(&self, who: &Who, asked: &RangeRequest) -> Option<RangeResponse> {
        let (start, end) = Keys::new(&asked.key, &asked.range_end).bounds();
        let scan = v1::ScanRequest {
            namespace: NAMESPACE.to_string(),
            start,
            end,
            level: v1::ReadLevel::Any.into(),
            ..v1::ScanRequest::default()
        };
        let told = *self.told.lock();
        let page = self.objects.scan_for(who, scan).await.ok()?;
        let at = wire::to_log_position(Some(*page.tokens.get(&0)?));
        let (_, has_users, _) = self
            .read(who, &Bytes::from_static(COMPACTED), v1::ReadLevel::Any)
            .await
            .ok()?;
        if has_users || at < told || !page.page_token.is_empty() {
            return None;
        }
        let entry = |object: &v1::Object| Some((object.key.clone(), entry_of(side_of(object)?)?));
        let found = page.objects.iter().map(entry).collect::<Option<_>>()?;
        Some(RangeResponse {
            header: self.header(at),
            ..select(found, asked)
        })
    }

    /// An object, whether callers have to be users, and what the copy had reached.
    async fn read(
        &self,
        who: &Who,
        key: &Bytes,
        level: v1::ReadLevel,
    ) -> Result<(Option<v1::Object>, bool, LogPosition), Failure> {
        self.check_namespace().await?;
        let asked = v1::ReadRequest {
            namespace: NAMESPACE.to_string(),
            keys: vec![key.clone(), Bytes::from_static(AUTH)],
            level: level.into(),
            ..v1::ReadRequest::default()
        };
        let answer = self
            .retried(|| self.objects.read_for(who, asked.clone()))
            .await?;
        let at = wire::to_log_position(answer.token);
        let mut found = answer.objects.into_iter().map(|found| found.object);
        let (object, auth) = (found.next().flatten(), found.next().flatten());
        let has_users =
            auth.is_some_and(|auth| side_of(&auth).is_none_or(|auth| has_users(&auth.value)));
        Ok((object, has_users, at))
    }

    /// The newest revision that somebody was told of.
    pub(super) async fn newest(&self, who: &Who) -> Result<LogPosition, Failure> {
        Ok(self.head(who).await?.at)
    }

    pub(super) async fn head(&self, who: &Who) -> Result<Head, Failure> {
        let key = Bytes::from_static(COMPACTED);
        let (found, has_users, at) = self.read(who, &key, v1::ReadLevel::Primary).await?;
        let digits = found.as_ref().and_then(side_of).map(|side| side.value);
        let number = digits.and_then(|digits| std::str::from_utf8(&digits).ok()?.parse().ok());
        let compacted = number.unwrap_or(0);
        Ok(Head {
            at,
            compacted,
            has_users,
        })
    }

    /// The namespace's log.
    pub(super) async fn follow(
        &self,
        who: &Who,
        asked: v1::FollowRequest,
    ) -> Result<<super::RequestLogServer as RequestLog>::FollowStream, Status> {
        let mut request = Request::new(v1::FollowRequest {
            namespace: NAMESPACE.to_string(),
            ..asked
        });
        request.extensions_mut().insert(who.clone());
        Ok(self.log.follow(request).await?.into_inner())
    }
}
