//! What a record did to the keys of etcd's clients: decoded once, and shared by all who are told.

use crate::data_node::etcd::object::{sides, told_changes};
use bytes::Bytes;
use prost::Message;
use std::collections::HashMap;
use understudy_etcd::event;
use understudy_etcd::messages::mvccpb::Event;
use understudy_ports::wire;
use understudy_proto::{LogPosition, v1};

#[derive(Debug)]
pub struct Changes {
    pub at: LogPosition,
    /// In the order of the record's operations, each with the key of the shard.
    pub events: Vec<(Bytes, Event)>,
    pub bytes: usize,
}

impl Changes {
    pub fn of(record: &v1::LogRecord) -> Changes {
        let at = wire::to_log_position(record.pair);
        let revision = at.version.0 as i64;
        let events = told_changes(record).filter_map(|change| {
            let (before, after) = sides(change, revision)?;
            before.as_ref().or(after.as_ref())?;
            let event = event(&change.key, before.as_ref(), after.as_ref(), revision)?;
            Some((change.key.clone(), event))
        });
        let mut events: Vec<(Bytes, Event)> = events.collect();
        if events.len() > 1 {
            // The record has its changes in the order of the keys.
            let ops = record.ops.iter().filter_map(wire::key_of);
            let places: HashMap<&Bytes, usize> = ops.zip(0..).collect();
            events.sort_by_key(|(key, _)| places.get(key).copied().unwrap_or(usize::MAX));
        }
        let bytes = events.iter().map(|(_, event)| event.encoded_len()).sum();
        Changes { at, events, bytes }
    }
}
