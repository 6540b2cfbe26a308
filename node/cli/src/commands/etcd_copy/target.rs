//! Writes a copy's changes here, in transactions that also write one key of the copy's own: its *mark*.
//!
//! Each transaction runs only if the mark is as the last one left it. So one that is repeated or late cannot undo newer ones, and of two
//! copies only the later one goes on. And no key that a copy wrote is newer than the mark: if one is, clients write here already, and
//! making the keys equal would destroy their work.

use super::leases::Leases;
use super::pages::{MARK, Pages, Span};
use super::servers::Servers;
use crate::commands::exit::{CommandError, Exit};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use tonic::{Code, Status};
use understudy_etcd::messages::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::response_op::Response;
use understudy_etcd::messages::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use understudy_etcd::messages::mvccpb::KeyValue;
use understudy_etcd::refusal;

/// A transaction has up to 128 operations, and one is for the mark.
const CHANGES_AT_ONCE: usize = 127;
const BYTES_AT_ONCE: usize = 1024 * 1024;
/// Until a lease that is ending here can be granted again.
const PAUSE: Duration = Duration::from_millis(50);
/// Of a key in an error.
const SHOWN_BYTES: usize = 100;

/// What keys are to be. `None`: deleted.
pub type Changes = BTreeMap<Bytes, Option<KeyValue>>;
type Change = (Bytes, Option<KeyValue>);

pub struct Target<'a> {
    pub servers: &'a Servers,
    leases: &'a Leases<'a>,
    span: Span,
    mark: Bytes,
    /// What this run's marks begin with: the source's cluster id, and a number by chance.
    signature: String,
    transactions: u64,
    /// The revision of the mark as this run wrote it last.
    marked: Option<i64>,
}

impl<'a> Target<'a> {
    /// Takes over from whichever copy wrote these keys before.
    pub async fn claim(
        servers: &'a Servers,
        leases: &'a Leases<'a>,
        prefix: &str,
        source: u64,
        replace: bool,
    ) -> Result<Target<'a>, CommandError> {
        let mut target = Target {
            servers,
            leases,
            span: Span::of_prefix(prefix),
            mark: format!("{MARK}{prefix}").into(),
            signature: format!("{source:x} {:x}", rand::random::<u64>()),
            transactions: 0,
            marked: None,
        };
        if !replace {
            target.check_others().await?;
        }
        let marked = target.transact(Vec::new()).await;
        marked.map_err(|status| servers.refused("a write", &status))?;
        Ok(target)
    }

    /// Refuses if there is a key that was written after the last copy of this source wrote.
    pub async fn check_others(&self) -> Result<(), CommandError> {
        let refused = |status| self.servers.refused("a list of its keys", &status);
        let read = self
            .servers
            .range(self.read_mark())
            .await
            .map_err(refused)?;
        let source = self.signature.split_inclusive(' ').next();
        let is_of_source = |mark: &&KeyValue| {
            let source = source.unwrap_or_default();
            mark.value.starts_with(source.as_bytes())
        };
        let mark = read.kvs.first().filter(is_of_source);
        let marked = mark.map_or(0, |mark| mark.mod_revision);
        let revision = read.header.map_or(0, |header| header.revision);
        let mut pages = Pages::new(self.servers, &self.span, revision).without_values();
        while let Some(page) = pages.next().await.map_err(refused)? {
            if let Some(other) = page.found.iter().find(|it| it.mod_revision > marked) {
                return Err(CommandError::new(
                    Exit::Failed,
                    "the namespace has keys that no copy of this etcd wrote",
                    format!("one is {}", shown(&other.key)),
                    "if clients have moved here, do not copy again; --replace overwrites and deletes such keys, --prefix copies only a part",
                ));
            }
        }
        Ok(())
    }

    pub async fn write(&mut self, changes: Changes) -> Result<(), CommandError> {
        let changes: Vec<Change> = changes.into_iter().collect();
        let mut left = &changes[..];
        while !left.is_empty() {
            let written = self.write_first(&left[..fitting(left)]).await?;
            left = &left[written..];
        }
        Ok(())
    }

    /// Tells how many: fewer if all are too much, as with large values that are overwritten.
    async fn write_first(&mut self, mut changes: &[Change]) -> Result<usize, CommandError> {
        loop {
            let puts = changes.iter().filter_map(|(_, put)| put.as_ref());
            let leases: Vec<i64> = puts.map(|put| put.lease).filter(|id| *id != 0).collect();
            self.leases.bring_over(leases.iter().copied()).await?;
            let ops = changes.iter().map(|change| self.op(change)).collect();
            let status = match self.transact(ops).await {
                Ok(true) => return Ok(changes.len()),
                Ok(false) => return Err(self.taken_over()),
                Err(status) => status,
            };
            if status.message() == refusal::LEASE_NOT_FOUND.text {
                self.leases.renew(&leases).await?;
                sleep(PAUSE).await;
            } else if status.code() == Code::InvalidArgument && changes.len() > 1 {
                changes = &changes[..changes.len() / 2];
            } else if let [(key, _)] = changes {
                let what = format!("the key {}", shown(key));
                return Err(self.servers.refused(&what, &status));
            } else {
                return Err(self.servers.refused("a write", &status));
            }
        }
    }

    /// A key whose lease the source has no more was deleted or written again since, and the watch will tell that.
    fn op(&self, (key, put): &Change) -> RequestOp {
        op(match put {
            Some(put) if self.leases.has(put.lease) => Request::RequestPut(PutRequest {
                key: key.clone(),
                value: put.value.clone(),
                lease: put.lease,
                ..PutRequest::default()
            }),
            _ => Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.clone(),
                ..DeleteRangeRequest::default()
            }),
        })
    }

    /// False: somebody else wrote the mark, and nothing was done.
    async fn transact(&mut self, mut ops: Vec<RequestOp>) -> Result<bool, Status> {
        self.transactions += 1;
        let value = Bytes::from(format!("{} {}", self.signature, self.transactions));
        ops.push(op(Request::RequestPut(PutRequest {
            key: self.mark.clone(),
            value: value.clone(),
            ..PutRequest::default()
        })));
        let unchanged = self.marked.map(|revision| Compare {
            target: CompareTarget::Mod.into(),
            key: self.mark.clone(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        });
        let asked = &TxnRequest {
            compare: unchanged.into_iter().collect(),
            success: ops,
            failure: vec![op(Request::RequestRange(self.read_mark()))],
        };
        let answer = self
            .servers
            .ask(|connection| async move { KvClient::new(connection).txn(asked.clone()).await });
        let marked = marked_at(answer.await?, &value);
        self.marked = marked.or(self.marked);
        Ok(marked.is_some())
    }

    fn read_mark(&self) -> RangeRequest {
        RangeRequest {
            key: self.mark.clone(),
            ..RangeRequest::default()
        }
    }

    fn taken_over(&self) -> CommandError {
        CommandError::new(
            Exit::Failed,
            "another copy has taken over",
            format!("somebody else changed the key {}", shown(&self.mark)),
            "let only one copy run",
        )
    }
}

/// The revision at which the mark got this value: now, or by an attempt whose answer was lost.
fn marked_at(answer: TxnResponse, value: &Bytes) -> Option<i64> {
    if answer.succeeded {
        return answer.header.map(|header| header.revision);
    }
    let Response::ResponseRange(read) = answer.responses.into_iter().next()?.response? else {
        return None;
    };
    let mark = read.kvs.first().filter(|mark| mark.value == value)?;
    Some(mark.mod_revision)
}

/// How many of the first changes go into a transaction: at least one.
fn fitting(changes: &[Change]) -> usize {
    let mut bytes = 0;
    let fits = |(key, put): &&Change| {
        bytes += key.len() + put.as_ref().map_or(0, |put| put.value.len());
        bytes <= BYTES_AT_ONCE
    };
    let first = changes.iter().take(CHANGES_AT_ONCE);
    first.take_while(fits).count().max(1)
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn shown(key: &[u8]) -> String {
    let rest = if key.len() > SHOWN_BYTES { "…" } else { "" };
    format!(
        "'{}{rest}'",
        key[..key.len().min(SHOWN_BYTES)].escape_ascii()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_etcd::messages::etcdserverpb::{RangeResponse, ResponseOp};

    #[test]
    fn a_transaction_whose_answer_was_lost_is_known_by_its_mark() {
        let found = |value: &'static str| {
            let mark = KeyValue {
                value: value.into(),
                mod_revision: 7,
                ..KeyValue::default()
            };
            let response = Some(Response::ResponseRange(RangeResponse {
                kvs: vec![mark],
                ..RangeResponse::default()
            }));
            TxnResponse {
                responses: vec![ResponseOp { response }],
                ..TxnResponse::default()
            }
        };
        let own = Bytes::from("a 1f 3");
        assert_eq!(marked_at(found("a 1f 3"), &own), Some(7));
        assert_eq!(marked_at(found("a 2e 3"), &own), None);
        assert_eq!(marked_at(TxnResponse::default(), &own), None);
    }
}
