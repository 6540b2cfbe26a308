//! The etcd events of one log record, decoded once and shared by all watches.

use crate::data_node::etcd::object::{before_and_after, effective_changes};
use bytes::Bytes;
use prost::Message;
use std::collections::HashMap;
use understudy_etcd::event;
use understudy_etcd::messages::mvccpb::Event;
use understudy_proto::{LogPosition, v1};
use understudy_wire as wire;

#[derive(Debug)]
pub struct Changes {
    pub position: LogPosition,
    /// The events in the order of the record's operations, each with its key as stored in the shard.
    pub events: Vec<(Bytes, Event)>,
    pub bytes: usize,
}

impl Changes {
    pub fn from_record(record: &v1::LogRecord) -> Changes {
        let at = wire::to_log_position(record.pair);
        let revision = at.version.0 as i64;
        let events = effective_changes(record).filter_map(|change| {
            let (before, after) = before_and_after(change, revision)?;
            before.as_ref().or(after.as_ref())?;
            let event = event(&change.key, before.as_ref(), after.as_ref(), revision)?;
            Some((change.key.clone(), event))
        });
        let mut events: Vec<(Bytes, Event)> = events.collect();
        if events.len() > 1 {
            // The record lists its changes in key order.
            let ops = record.ops.iter().filter_map(wire::key_of);
            let op_index: HashMap<&Bytes, usize> = ops.zip(0..).collect();
            events.sort_by_key(|(key, _)| op_index.get(key).copied().unwrap_or(usize::MAX));
        }
        let bytes = events.iter().map(|(_, event)| event.encoded_len()).sum();
        Changes {
            position: at,
            events,
            bytes,
        }
    }
}
