//! `RequestLog.Follow`: the follower's filter, and the stream of a shard's log records.
//!
//! Each message also reports how far the log was scanned, so that the follower's position advances over filtered-out
//! records.

use super::records::RecordReader;
use crate::client_queue::ClientQueue;
use crate::data_node::etcd;
use crate::data_node::node::store_failure;
use crate::shard::touched_keys;
use bytes::Bytes;
use prost::Message;
use understudy_proto::failure::Failure;
use understudy_proto::v1::follow_request::View;
use understudy_proto::{ClientId, v1};
use understudy_runtime::memory::pool::Use;
use understudy_wire as wire;
use understudy_wire::log_record::log_record;

/// Selects the records that a follower wants, and whether to send their requests, their changes or both.
#[derive(Debug)]
pub(super) struct Filter {
    prefix: Bytes,
    client: Option<ClientId>,
    view: View,
}

impl Filter {
    pub fn new(request: &v1::FollowRequest) -> Result<Filter, Failure> {
        let prefix = request.key_prefix.clone();
        wire::check_prefix("key_prefix", &prefix)?;
        let client = match request.client_id.is_empty() {
            true => None,
            false => Some(ClientId::from_slice(&request.client_id).ok_or_else(|| {
                Failure::field(
                    "client_id",
                    "a client id has 16 bytes, or none for all clients",
                )
            })?),
        };
        let view = View::try_from(request.view)
            .map_err(|_| Failure::field("view", format!("there is no view {}", request.view)))?;
        Ok(Filter {
            prefix,
            client,
            view,
        })
    }

    /// Returns the record reduced to the requested view, or `None` if the filter rejects it.
    fn apply(&self, mut record: v1::LogRecord) -> Option<v1::LogRecord> {
        if let Some(client) = self.client {
            let client = client.to_bytes();
            let is_from_client = |id: &v1::RequestId| id.client_id == client[..];
            record.removed.retain(is_from_client);
            if !record.request_id.as_ref().is_some_and(is_from_client) && record.removed.is_empty()
            {
                return None;
            }
        }
        if !self.prefix.is_empty() && !self.touches(&record) {
            return None;
        }
        match self.view {
            View::Unspecified => {}
            View::Requests => record.changes.clear(),
            View::Changes => {
                record.ops.clear();
                record.preconditions.clear();
            }
        }
        Some(record)
    }

    /// Whether the request named or changed a key with the prefix.
    fn touches(&self, record: &v1::LogRecord) -> bool {
        touched_keys(record).any(|key| key.starts_with(&self.prefix))
    }
}

/// Streams the matching records until the end of the log, the limit, or the caller's disconnect.
pub(super) async fn follow(
    mut reader: RecordReader,
    filter: Filter,
    request: &v1::FollowRequest,
    out: &ClientQueue<v1::FollowResponse>,
) -> Result<(), Failure> {
    // Other namespaces may have thousands of followed shards, whose tails would take too much memory.
    if request.follow && filter.prefix.is_empty() && request.namespace == etcd::NAMESPACE {
        reader.open_tail().await?;
    }
    reader.set_prefix(filter.prefix.clone());
    let mut left = match request.limit {
        0 => u64::MAX,
        limit => limit,
    };
    let mut first = true;
    // The log position up to which progress was reported to the follower.
    let mut reported = reader.last();
    loop {
        let scanned = reader.last();
        let Some(turn) = out.turn(Use::Stream).await else {
            return Ok(());
        };
        let records = reader.next().await?;
        let empty = records.is_empty();
        let mut response = v1::FollowResponse {
            end: Some(wire::log_position(reader.end())),
            first_version: reader.first().0,
            through: scanned
                .filter(|_| scanned != reported)
                .map(wire::log_position),
            ..v1::FollowResponse::default()
        };
        let (bytes, mut too_large) = (super::size_of_records(&records), None);
        for encoded in records {
            if left == 0 {
                break;
            }
            let record = log_record(&encoded).map_err(|error| store_failure(&error))?;
            let position = record.pair;
            if let Some(record) = filter.apply(record) {
                let max = request.record_bytes_max as usize;
                if max > 0 && record.encoded_len() > max {
                    too_large = Some(Failure::too_large("record", record.encoded_len(), max));
                    break;
                }
                response.records.push(record);
                left -= 1;
            }
            response.through = position;
        }
        let sending = async {
            match !empty || first || scanned != reported {
                true => out.send(Ok(response)).await.ok(),
                false => Some(()),
            }
        };
        if out.deliver(Some(turn), bytes, sending).await.is_none() {
            return Ok(());
        }
        too_large.map_or(Ok(()), Err)?;
        (first, reported) = (false, reader.last());
        if left == 0 || (empty && !request.follow) {
            return Ok(());
        }
        // A scout also spares a reader that is behind the recent records without its prefix.
        if empty || (request.follow && !filter.prefix.is_empty()) {
            tokio::select! {
                touched = reader.until_touched() => touched?,
                () = out.closed() => return Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::failure::Reason;
    use understudy_proto::limits::KEY_BYTES_MAX;

    fn id(client: u8, sequence: u64) -> v1::RequestId {
        v1::RequestId {
            client_id: vec![client; 16].into(),
            sequence,
        }
    }

    /// Returns the record of a put by `client`, with one operation and one change.
    fn put(client: u8, key: &'static str) -> v1::LogRecord {
        let key = Bytes::from_static(key.as_bytes());
        let put = v1::op::Put {
            key: key.clone(),
            value: "v".into(),
        };
        v1::LogRecord {
            request_id: Some(id(client, 1)),
            ops: vec![v1::Op {
                kind: Some(v1::op::Kind::Put(put)),
            }],
            changes: vec![v1::ObjectChange {
                key,
                ..v1::ObjectChange::default()
            }],
            ..v1::LogRecord::default()
        }
    }

    fn filter(request: v1::FollowRequest) -> Filter {
        Filter::new(&request).unwrap()
    }

    fn of_client(client: u8) -> Filter {
        filter(v1::FollowRequest {
            client_id: vec![client; 16].into(),
            ..v1::FollowRequest::default()
        })
    }

    fn with_prefix(prefix: &'static str) -> Filter {
        filter(v1::FollowRequest {
            key_prefix: prefix.into(),
            ..v1::FollowRequest::default()
        })
    }

    #[test]
    fn a_client_filter_keeps_its_requests_and_their_expiry() {
        let mine = of_client(1);
        assert_eq!(mine.apply(put(1, "a")), Some(put(1, "a")));
        assert_eq!(mine.apply(put(2, "a")), None);
        let expiry = v1::LogRecord {
            removed: vec![id(2, 7), id(1, 8)],
            ..v1::LogRecord::default()
        };
        assert_eq!(mine.apply(expiry.clone()).unwrap().removed, [id(1, 8)]);
        assert_eq!(of_client(3).apply(expiry), None);
    }

    #[test]
    fn a_prefix_matches_keys_in_operations_preconditions_and_changes() {
        assert!(with_prefix("or").apply(put(1, "order")).is_some());
        assert_eq!(with_prefix("orders").apply(put(1, "order")), None);
        let mut tested = put(1, "order");
        tested.preconditions.push(v1::Precondition {
            key: "stock/1".into(),
            ..v1::Precondition::default()
        });
        assert!(with_prefix("stock/").apply(tested).is_some());
        let mut only_changed = put(1, "order");
        only_changed.ops.clear();
        assert!(with_prefix("order").apply(only_changed).is_some());
        let epoch_start = v1::LogRecord::default();
        assert_eq!(with_prefix("o").apply(epoch_start.clone()), None);
        assert!(with_prefix("").apply(epoch_start).is_some());
    }

    #[test]
    fn a_view_omits_either_the_request_or_the_changes() {
        let seen = |view: View| {
            let request = v1::FollowRequest {
                view: view.into(),
                ..v1::FollowRequest::default()
            };
            let record = filter(request).apply(put(1, "a")).unwrap();
            (record.ops.len(), record.changes.len())
        };
        assert_eq!(seen(View::Unspecified), (1, 1));
        assert_eq!(seen(View::Requests), (1, 0));
        assert_eq!(seen(View::Changes), (0, 1));
    }

    #[test]
    fn invalid_filters_are_rejected() {
        let refused = |request: v1::FollowRequest| Filter::new(&request).unwrap_err();
        let short = refused(v1::FollowRequest {
            client_id: vec![1; 15].into(),
            ..v1::FollowRequest::default()
        });
        assert_eq!(short.reason, Reason::FieldInvalid);
        let long = refused(v1::FollowRequest {
            key_prefix: vec![1; KEY_BYTES_MAX + 1].into(),
            ..v1::FollowRequest::default()
        });
        assert_eq!(long.reason, Reason::TooLarge);
        let view = refused(v1::FollowRequest {
            view: 9,
            ..v1::FollowRequest::default()
        });
        assert!(view.message.contains("no view 9"), "{view}");
    }
}
