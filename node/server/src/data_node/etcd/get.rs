//! Reads one key, as a native client would.

use super::object::{data, entry_of, revision_of, side_of};
use super::status::failed;
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use tonic::Status;
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse};
use understudy_etcd::{AUTH, Entry, TOMBSTONES, Tombstone, has_users, select, to_shard_key};
use understudy_proto::failure::Failure;
use understudy_proto::{LogPosition, v1};
use understudy_runtime::access::Principal;
use understudy_wire as wire;

/// An object, and the state of the namespace at the same log position.
pub struct KeyRead {
    pub object: Option<v1::Object>,
    pub auth_enabled: bool,
    pub tombstones_object: Option<v1::Object>,
    pub position: LogPosition,
}

impl KeyRead {
    pub fn tombstones(&self) -> impl Iterator<Item = Tombstone> {
        let components = self.tombstones_object.iter().flat_map(|it| &it.components);
        components.filter_map(|it| {
            Tombstone::decode(&it.name, &data(it.value.as_ref())?, revision_of(it.pair))
        })
    }

    /// Returns the object as etcd's clients see it.
    pub fn entry(&self) -> Result<Option<Entry>, Status> {
        let Some(object) = &self.object else {
            return Ok(None);
        };
        let Some(entry) = side_of(object).and_then(entry_of) else {
            let why = "the key holds a counter, or something else that etcd's clients cannot use; use another key, or delete it with `understudy delete KEY -n etcd`";
            return Err(Status::failed_precondition(why));
        };
        let is_hidden = self
            .tombstones()
            .any(|it| it.hides(&object.key, entry.modified));
        Ok((!is_hidden).then_some(entry))
    }
}

impl EtcdServer {
    /// Reads one key. Returns `None` if authentication is enabled, in which case the etcd function has to check the
    /// user.
    pub(super) async fn read_key(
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
        if req.serializable && read.as_ref().is_ok_and(|read| read.position < reported) {
            read = self.read(identity, &key, v1::ReadLevel::Primary).await;
        }
        let read = read.map_err(|failure| failed(&failure))?;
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

    pub(super) async fn read(
        &self,
        identity: &Principal,
        key: &Bytes,
        level: v1::ReadLevel,
    ) -> Result<KeyRead, Failure> {
        self.check_namespace().await?;
        let req = v1::ReadRequest {
            namespace: NAMESPACE.to_string(),
            keys: vec![
                key.clone(),
                Bytes::from_static(AUTH),
                Bytes::from_static(TOMBSTONES),
            ],
            level: level.into(),
            ..v1::ReadRequest::default()
        };
        let answer = self
            .retry_read(|| self.objects.read_for(identity, req.clone()))
            .await?;
        let mut found = answer.objects.into_iter();
        let mut next = || found.next().and_then(|found| found.object);
        let is_on = |auth: v1::Object| side_of(&auth).is_none_or(|auth| has_users(&auth.value));
        Ok(KeyRead {
            object: next(),
            auth_enabled: next().is_some_and(is_on),
            tombstones_object: next(),
            position: wire::to_log_position(answer.token),
        })
    }
}
