//! Formats etcd responses as text that is the same for every server. Revisions are numbered by the transcript's writes:
//! `r2` is the revision of the second.

use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::response_op::Response;
use understudy_etcd::messages::mvccpb::event::EventType;
use understudy_etcd::messages::mvccpb::{Event, KeyValue};

/// The revisions of all writes so far, in order.
#[derive(Default)]
pub struct Revisions(Vec<i64>);

impl Revisions {
    pub fn on_write(&mut self, header: &Option<pb::ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |header| header.revision);
        if self.0.last() != Some(&revision) {
            self.0.push(revision);
        }
    }

    pub fn writes(&self) -> usize {
        self.0.len()
    }

    /// Returns a revision's name. `r0` is a revision before the first write.
    pub fn name(&self, revision: i64) -> String {
        match revision {
            0 => "none".to_string(),
            _ => format!("r{}", self.0.partition_point(|known| *known <= revision)),
        }
    }

    pub fn parse(&self, name: &str) -> i64 {
        let number: usize = name.trim_start_matches('r').parse().unwrap();
        match number {
            0 => 0,
            number => self.0.get(number - 1).copied().unwrap_or(i64::MAX / 2),
        }
    }

    pub fn header(&self, header: &Option<pb::ResponseHeader>) -> String {
        match header {
            Some(header) => format!("at {}", self.name(header.revision)),
            None => "without a header".to_string(),
        }
    }

    pub fn key(&self, kv: &KeyValue) -> String {
        let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
        let mut out = format!("{}={}", text(&kv.key), text(&kv.value));
        out += &format!(
            ", version {}, made {}, written {}",
            kv.version,
            self.name(kv.create_revision),
            self.name(kv.mod_revision)
        );
        if kv.lease != 0 {
            out += &format!(", lease {}", kv.lease);
        }
        out
    }

    pub fn event(&self, event: &Event) -> String {
        let kind = match event.r#type() {
            EventType::Put => "put",
            EventType::Delete => "delete",
        };
        let mut out = format!("{kind} {}", self.key(event.kv.as_ref().unwrap()));
        if let Some(before) = &event.prev_kv {
            out += &format!("; before: {}", self.key(before));
        }
        out
    }

    pub fn range(&self, response: &pb::RangeResponse) -> String {
        let more = if response.more { ", and more" } else { "" };
        let mut out = format!("{} of {}{more}", response.kvs.len(), response.count);
        for kv in &response.kvs {
            out += &format!("\n{}", self.key(kv));
        }
        out
    }

    pub fn put(&self, response: &pb::PutResponse) -> String {
        match &response.prev_kv {
            Some(before) => format!("put; before: {}", self.key(before)),
            None => "put".to_string(),
        }
    }

    pub fn delete(&self, response: &pb::DeleteRangeResponse) -> String {
        let mut out = format!("deleted {}", response.deleted);
        for kv in &response.prev_kvs {
            out += &format!("\nbefore: {}", self.key(kv));
        }
        out
    }

    pub fn txn(&self, answer: &pb::TxnResponse) -> String {
        let mut out = match answer.succeeded {
            true => "succeeded".to_string(),
            false => "failed".to_string(),
        };
        for response in &answer.responses {
            let inner = match response.response.as_ref().unwrap() {
                Response::ResponseRange(answer) => self.range(answer),
                Response::ResponsePut(answer) => self.put(answer),
                Response::ResponseDeleteRange(answer) => self.delete(answer),
                Response::ResponseTxn(answer) => self.txn(answer),
            };
            for line in inner.lines() {
                out += &format!("\n  {line}");
            }
        }
        out
    }
}

/// Returns whether the transaction changed anything.
pub fn wrote(answer: &pb::TxnResponse) -> bool {
    answer
        .responses
        .iter()
        .any(|response| match response.response.as_ref() {
            Some(Response::ResponsePut(_)) => true,
            Some(Response::ResponseDeleteRange(answer)) => answer.deleted > 0,
            Some(Response::ResponseTxn(answer)) => wrote(answer),
            _ => false,
        })
}
