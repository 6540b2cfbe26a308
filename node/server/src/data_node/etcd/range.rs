//! Reading keys.
//!
//! One key comes from the primary as it does for every client, a range at one moment from the function. What is too large for that, or
//! of an older revision, is put together by `pages`.

use super::ask::Unanswered;
use super::object::{entry_of, side_of};
use super::status::{failed, status};
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use tonic::{Request, Status};
use understudy_etcd::messages::answer::Kind as Answered;
use understudy_etcd::messages::command::Kind;
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{COMPACTED, refusal, select, to_shard_key};
use understudy_ports::access::Who;
use understudy_ports::wire;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::request_log_server::RequestLog;
use understudy_proto::{LogPosition, v1};

/// How the namespace stands, at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    /// The newest record that somebody was told of.
    pub at: LogPosition,
    /// The revision up to which somebody gave up what was there before.
    pub compacted: i64,
}

impl Head {
    pub fn revision(&self) -> i64 {
        self.at.version.0 as i64
    }
}

impl EtcdServer {
    pub(super) async fn read_range(
        &self,
        who: &Who,
        asked: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        if asked.key.is_empty() {
            return Err(status(refusal::EMPTY_KEY));
        }
        if asked.revision > 0 {
            return self.read_pages(who, &asked).await;
        }
        if asked.range_end.is_empty() {
            return self.read_key(who, &asked).await;
        }
        match self.ask(who, Kind::Range(asked.clone())).await {
            Ok((Answered::Range(mut answer), at)) => {
                answer.header = self.header(at);
                Ok(answer)
            }
            Ok(_) => Err(Status::internal("an answer of another kind")),
            Err(Unanswered::Failed(failure)) if failure.reason == Reason::TooLarge => {
                self.read_pages(who, &asked).await
            }
            Err(unanswered) => Err(unanswered.into()),
        }
    }

    async fn read_key(&self, who: &Who, asked: &RangeRequest) -> Result<RangeResponse, Status> {
        let key = to_shard_key(&asked.key);
        let level = match asked.serializable {
            true => v1::ReadLevel::Any,
            false => v1::ReadLevel::Primary,
        };
        let read = self.read(who, &key, level).await;
        let (found, at) = read.map_err(|failure| failed(&failure))?;
        let entry = found.as_ref().and_then(side_of).and_then(entry_of);
        if found.is_some() && entry.is_none() {
            let why = "the key holds a counter, or something else that etcd's clients cannot use; use another key, or delete it with `understudy delete`";
            return Err(Status::failed_precondition(why));
        }
        let found = entry.map(|entry| (key, entry)).into_iter().collect();
        Ok(RangeResponse {
            header: self.header(at),
            ..select(found, asked)
        })
    }

    /// An object, and what the copy had reached.
    async fn read(
        &self,
        who: &Who,
        key: &Bytes,
        level: v1::ReadLevel,
    ) -> Result<(Option<v1::Object>, LogPosition), Failure> {
        self.check_namespace().await?;
        let asked = v1::ReadRequest {
            namespace: NAMESPACE.to_string(),
            keys: vec![key.clone()],
            level: level.into(),
            ..v1::ReadRequest::default()
        };
        let answer = self
            .retried(|| self.objects.read_for(who, asked.clone()))
            .await?;
        let at = wire::to_log_position(answer.token);
        let found = answer.objects.into_iter().next();
        Ok((found.and_then(|found| found.object), at))
    }

    /// The newest revision that somebody was told of.
    pub(super) async fn newest(&self, who: &Who) -> Result<LogPosition, Failure> {
        Ok(self.head(who).await?.at)
    }

    pub(super) async fn head(&self, who: &Who) -> Result<Head, Failure> {
        let key = Bytes::from_static(COMPACTED);
        let (found, at) = self.read(who, &key, v1::ReadLevel::Primary).await?;
        let digits = found.as_ref().and_then(side_of).map(|side| side.value);
        let number = digits.and_then(|digits| std::str::from_utf8(&digits).ok()?.parse().ok());
        let compacted = number.unwrap_or(0);
        Ok(Head { at, compacted })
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
