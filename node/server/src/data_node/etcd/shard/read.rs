//! Reads and scans objects, as a native client would.

use super::{EtcdShard, REQUEST_TIMEOUT_MS};
use crate::data_node::etcd::object::{data, entry_of, revision_of, side_of};
use crate::data_node::etcd::{NAMESPACE, head::Head};
use bytes::Bytes;
use tonic::Status;
use understudy_etcd::{AUTH, COMPACTED, Entry, ObjectState, TOMBSTONES, Tombstone, has_users};
use understudy_proto::failure::Failure;
use understudy_proto::limits::SCAN_PAGE_OBJECTS_MAX;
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

impl EtcdShard {
    pub async fn read(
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
            deadline_ms: REQUEST_TIMEOUT_MS,
            ..v1::ReadRequest::default()
        };
        let response = self.objects.read_for(identity, req).await?;
        let mut found = response.objects.into_iter();
        let mut next = || found.next().and_then(|found| found.object);
        let is_on = |auth: v1::Object| side_of(&auth).is_none_or(|auth| has_users(&auth.value));
        Ok(KeyRead {
            object: next(),
            auth_enabled: next().is_some_and(is_on),
            tombstones_object: next(),
            position: wire::to_log_position(response.token),
        })
    }

    /// Returns the position of the newest revision that any client may have seen.
    pub async fn newest(&self, identity: &Principal) -> Result<LogPosition, Failure> {
        Ok(self.head(identity).await?.position)
    }

    pub async fn head(&self, identity: &Principal) -> Result<Head, Failure> {
        let key = Bytes::from_static(COMPACTED);
        let read = self.read(identity, &key, v1::ReadLevel::Primary).await?;
        let digits = read
            .object
            .as_ref()
            .and_then(side_of)
            .map(|side| side.value);
        let number = digits.and_then(|digits| std::str::from_utf8(&digits).ok()?.parse().ok());
        let compacted = number.unwrap_or(0);
        Ok(Head {
            position: read.position,
            compacted,
            auth_enabled: read.auth_enabled,
        })
    }

    /// Returns the first objects of a range, and the exclusive end of the part that was scanned.
    pub async fn scan_page(
        &self,
        identity: &Principal,
        from: &Bytes,
        to: &Bytes,
    ) -> Result<(Vec<(Bytes, ObjectState)>, Bytes), Failure> {
        let mut request = v1::ScanRequest {
            namespace: NAMESPACE.to_string(),
            start: from.clone(),
            end: to.clone(),
            limit: SCAN_PAGE_OBJECTS_MAX as u32,
            deadline_ms: REQUEST_TIMEOUT_MS,
            ..v1::ScanRequest::default()
        };
        loop {
            let page = self.objects.scan_for(identity, request.clone()).await?;
            let end = match page.objects.last() {
                _ if page.page_token.is_empty() => to.clone(),
                Some(last) => [&last.key[..], &[0]].concat().into(),
                None => {
                    request.page_token = page.page_token;
                    continue;
                }
            };
            let objects = page.objects.iter();
            let found = objects.filter_map(|it| Some((it.key.clone(), side_of(it)?)));
            return Ok((found.collect(), end));
        }
    }
}
