//! Writes a copy's changes to the target. Each transaction also writes the copy's marker key, the *mark*.
//!
//! A transaction runs only if the mark is as the previous transaction left it. So a repeated or late transaction cannot
//! undo newer ones, and of two concurrent copies only the later one continues.
//!
//! No copied key is newer than the mark. A newer key means that clients already write to the target, and mirroring
//! would destroy their writes.

use super::leases::Leases;
use super::pages::{MARKER, Pages, Span};
use super::servers::Servers;
use crate::commands::exit::{CommandError, Exit};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use understudy_etcd::messages::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::response_op::Response;
use understudy_etcd::messages::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use understudy_etcd::messages::mvccpb::KeyValue;
use understudy_etcd::{COPY_HEADER, refusal};

/// A transaction has up to 128 operations, and one is for the mark.
const TXN_CHANGES_MAX: usize = 127;
const TXN_BYTES_MAX: usize = 1024 * 1024;
/// The delay before retrying, so that a lease that is ending on the target can be granted again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The maximum number of bytes of a key in an error message.
const SHOWN_BYTES: usize = 100;

/// The new state of each changed key. `None` means deleted.
pub type Changes = BTreeMap<Bytes, Option<KeyValue>>;
type Change = (Bytes, Option<KeyValue>);

pub struct Target<'a> {
    pub servers: &'a Servers,
    leases: &'a Leases<'a>,
    span: Span,
    mark: Bytes,
    /// The start of this run's mark values: the source's cluster id and a random number.
    signature: String,
    transactions: u64,
    /// The revision at which this run last wrote the mark.
    mark_revision: Option<i64>,
}

impl<'a> Target<'a> {
    /// Writes the mark, and so takes over from any earlier copy of these keys.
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
            mark: format!("{MARKER}{prefix}").into(),
            signature: format!("{source:x} {:x}", rand::random::<u64>()),
            transactions: 0,
            mark_revision: None,
        };
        if !replace {
            target.check_no_writers().await?;
        }
        let marked = target.transact(Vec::new()).await;
        marked.map_err(|status| servers.to_error("a write", &status))?;
        Ok(target)
    }

    /// Fails if any key was written after the last write by a copy of this source.
    pub async fn check_no_writers(&self) -> Result<(), CommandError> {
        let refused = |status| self.servers.to_error("a list of its keys", &status);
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
        let mark_revision = mark.map_or(0, |mark| mark.mod_revision);
        let revision = read.header.map_or(0, |header| header.revision);
        let mut pages = Pages::new(self.servers, &self.span, revision).without_values();
        while let Some(page) = pages.next().await.map_err(refused)? {
            if let Some(other) = page.kvs.iter().find(|it| it.mod_revision > mark_revision) {
                return Err(CommandError::new(
                    Exit::Failed,
                    "the namespace has keys that no copy of this etcd wrote",
                    format!("one is {}", quote_key(&other.key)),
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
            let written = self.write_first(&left[..batch_len(left)]).await?;
            left = &left[written..];
        }
        Ok(())
    }

    /// Writes as many of the first changes as fit into one transaction, and returns their number. Overwriting large
    /// values can make it fewer than all.
    async fn write_first(&mut self, mut changes: &[Change]) -> Result<usize, CommandError> {
        loop {
            let puts = changes.iter().filter_map(|(_, put)| put.as_ref());
            let leases: Vec<i64> = puts.map(|put| put.lease).filter(|id| *id != 0).collect();
            self.leases.mirror(leases.iter().copied()).await?;
            let ops = changes.iter().map(|change| self.op(change)).collect();
            let status = match self.transact(ops).await {
                Ok(true) => return Ok(changes.len()),
                Ok(false) => return Err(self.takeover_error()),
                Err(status) => status,
            };
            if status.message() == refusal::LEASE_NOT_FOUND.text {
                self.leases.renew(&leases).await?;
                sleep(RETRY_DELAY).await;
            } else if matches!(
                status.code(),
                Code::InvalidArgument | Code::ResourceExhausted
            ) && changes.len() > 1
            {
                changes = &changes[..changes.len() / 2];
            } else if let [(key, _)] = changes {
                let what = format!("the key {}", quote_key(key));
                return Err(self.servers.to_error(&what, &status));
            } else {
                return Err(self.servers.to_error("a write", &status));
            }
        }
    }

    /// Converts a change into an operation. If the source no longer has a key's lease, the key has since been deleted
    /// or rewritten, and the watch will report that.
    fn op(&self, (key, put): &Change) -> RequestOp {
        op(match put {
            Some(put) if self.leases.is_usable(put.lease) => Request::RequestPut(PutRequest {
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

    /// Runs the operations and updates the mark. Returns false, with nothing written, if another writer changed the
    /// mark.
    async fn transact(&mut self, mut ops: Vec<RequestOp>) -> Result<bool, Status> {
        self.transactions += 1;
        let value = Bytes::from(format!("{} {}", self.signature, self.transactions));
        ops.push(op(Request::RequestPut(PutRequest {
            key: self.mark.clone(),
            value: value.clone(),
            ..PutRequest::default()
        })));
        let unchanged = self.mark_revision.map(|revision| Compare {
            target: CompareTarget::Mod.into(),
            key: self.mark.clone(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        });
        let request = &TxnRequest {
            compare: unchanged.into_iter().collect(),
            success: ops,
            failure: vec![op(Request::RequestRange(self.read_mark()))],
        };
        let response = self.servers.call_with_retry(|connection| async move {
            let mut request = tonic::Request::new(request.clone());
            request
                .metadata_mut()
                .insert(COPY_HEADER, MetadataValue::from_static("true"));
            KvClient::new(connection).txn(request).await
        });
        let marked = marked_at(response.await?, &value);
        self.mark_revision = marked.or(self.mark_revision);
        Ok(marked.is_some())
    }

    fn read_mark(&self) -> RangeRequest {
        RangeRequest {
            key: self.mark.clone(),
            ..RangeRequest::default()
        }
    }

    fn takeover_error(&self) -> CommandError {
        CommandError::new(
            Exit::Failed,
            "another copy has taken over",
            format!("another writer changed the key {}", quote_key(&self.mark)),
            "let only one copy run",
        )
    }
}

/// Returns the revision at which the mark got this value, in this attempt or in an earlier one whose response was lost.
fn marked_at(response: TxnResponse, value: &Bytes) -> Option<i64> {
    if response.succeeded {
        return response.header.map(|header| header.revision);
    }
    let Response::ResponseRange(read) = response.responses.into_iter().next()?.response? else {
        return None;
    };
    let mark = read.kvs.first().filter(|mark| mark.value == value)?;
    Some(mark.mod_revision)
}

/// Returns how many of the first changes fit into one transaction, at least one.
fn batch_len(changes: &[Change]) -> usize {
    let mut bytes = 0;
    let fits = |(key, put): &&Change| {
        bytes += key.len() + put.as_ref().map_or(0, |put| put.value.len());
        bytes <= TXN_BYTES_MAX
    };
    let first = changes.iter().take(TXN_CHANGES_MAX);
    first.take_while(fits).count().max(1)
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn quote_key(key: &[u8]) -> String {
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
    fn the_mark_identifies_a_transaction_whose_response_was_lost() {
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
