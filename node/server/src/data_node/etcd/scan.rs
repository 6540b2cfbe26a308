//! Scans objects at the primary. A scan is not atomic, and ignores tombstones.

use super::object::side_of;
use super::status::failed;
use super::{EtcdServer, NAMESPACE};
use bytes::Bytes;
use std::collections::BTreeMap;
use tonic::Status;
use understudy_etcd::{Keys, ObjectState};
use understudy_proto::failure::Failure;
use understudy_proto::limits::SCAN_PAGE_OBJECTS_MAX;
use understudy_proto::v1;
use understudy_runtime::access::Principal;

impl EtcdServer {
    /// Returns all objects of the range.
    pub(super) async fn scan(
        &self,
        identity: &Principal,
        keys: &Keys,
    ) -> Result<BTreeMap<Bytes, ObjectState>, Status> {
        let (mut from, to) = keys.bounds();
        let (mut objects, mut bytes) = (BTreeMap::new(), 0);
        while from < to {
            let page = self.scan_page(identity, &from, &to).await;
            let (found, end) = page.map_err(|failure| failed(&failure))?;
            let sizes = found.iter().map(|(key, it)| key.len() + it.value.len());
            bytes += sizes.sum::<usize>();
            self.index.check_response_size(bytes)?;
            objects.extend(found);
            from = end;
        }
        Ok(objects)
    }

    /// Returns the first objects of a range, and the exclusive end of the part that was scanned.
    pub(super) async fn scan_page(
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
            ..v1::ScanRequest::default()
        };
        loop {
            let page = self.retry_read(|| self.objects.scan_for(identity, request.clone()));
            let page = page.await?;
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
