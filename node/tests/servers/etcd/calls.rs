//! Parses and sends the calls of a transcript, one per line, to several servers in turn.
//!
//! The calls are `put K V`, `get K [END]` and `delete K [END]`, with options such as `prev` or `limit=2`; `txn CMP, CMP
//! ? OP; OP : OP`, where a comparison looks like `create K = 0` and an operation is one of these calls or a `txn` in
//! parentheses; `grant ID TTL`, `revoke ID`, `renew ID`, `lease ID`, `leases`; and `compact r3`. `\0` is a zero byte,
//! and `-` is the empty string.

use super::responses::{Revisions, wrote};
use bytes::Bytes;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd::messages::etcdserverpb::range_request::{SortOrder, SortTarget};
use understudy_etcd::messages::etcdserverpb::request_op::Request as Op;

pub struct Caller {
    servers: Vec<Channel>,
    calls: usize,
    pub revisions: Revisions,
}

fn bytes(word: &str) -> Bytes {
    match word {
        "-" => Bytes::new(),
        "\\0" => Bytes::from_static(&[0]),
        word => Bytes::copy_from_slice(word.as_bytes()),
    }
}

/// Splits the arguments into positional ones and options.
fn split_args(text: &str) -> (Vec<&str>, Vec<(&str, &str)>) {
    let (options, positional): (Vec<&str>, Vec<&str>) = text
        .split_whitespace()
        .partition(|word| word.contains('=') && !word.starts_with('='));
    let options = options.iter().filter_map(|word| word.split_once('='));
    (positional, options.collect())
}

fn number(text: &str) -> i64 {
    text.parse()
        .unwrap_or_else(|_| panic!("a number, not {text}"))
}

impl Caller {
    pub fn new(addresses: &[String]) -> Caller {
        let connect = |address: &String| {
            Endpoint::from_shared(format!("http://{address}"))
                .unwrap()
                .connect_lazy()
        };
        Caller::of(addresses.iter().map(connect).collect())
    }

    pub fn of(servers: Vec<Channel>) -> Caller {
        Caller {
            servers,
            calls: 0,
            revisions: Revisions::default(),
        }
    }

    /// Selects the server for the next call.
    pub fn select_server(&mut self, server: usize) {
        self.calls = server + self.servers.len() - 1;
    }

    pub fn next(&mut self) -> Channel {
        self.calls += 1;
        self.servers[self.calls % self.servers.len()].clone()
    }

    pub async fn call(&mut self, line: &str) -> String {
        match self.answer(line).await {
            Ok(response) => response,
            Err(status) => {
                let (code, text) = (status.code() as i32, status.message());
                format!("refused with code {code}: {text}")
            }
        }
    }

    async fn answer(&mut self, line: &str) -> Result<String, Status> {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        let server = self.next();
        let mut kv = KvClient::new(server.clone());
        let mut lease = LeaseClient::new(server);
        let revisions = &mut self.revisions;
        Ok(match verb {
            "get" => {
                let response = kv.range(range(rest, revisions)).await?.into_inner();
                format!(
                    "{}, {}",
                    revisions.header(&response.header),
                    revisions.range(&response)
                )
            }
            "put" => {
                let response = kv.put(put(rest)).await?.into_inner();
                revisions.on_write(&response.header);
                format!(
                    "{}, {}",
                    revisions.header(&response.header),
                    revisions.put(&response)
                )
            }
            "delete" => {
                let response = kv.delete_range(delete(rest)).await?.into_inner();
                if response.deleted > 0 {
                    revisions.on_write(&response.header);
                }
                format!(
                    "{}, {}",
                    revisions.header(&response.header),
                    revisions.delete(&response)
                )
            }
            "txn" => {
                let response = kv.txn(txn(rest, revisions)).await?.into_inner();
                if wrote(&response) {
                    revisions.on_write(&response.header);
                }
                format!(
                    "{}, {}",
                    revisions.header(&response.header),
                    revisions.txn(&response)
                )
            }
            "compact" => {
                let revision = revisions.parse(rest);
                let physical = false;
                kv.compact(pb::CompactionRequest { revision, physical })
                    .await?;
                "compacted".to_string()
            }
            "grant" => {
                let (id, ttl) = rest.split_once(' ').unwrap();
                let (id, ttl) = (number(id), number(ttl));
                let response = lease.lease_grant(pb::LeaseGrantRequest { ttl, id }).await?;
                let response = response.into_inner();
                format!("lease {} for {} s", response.id, response.ttl)
            }
            "revoke" => {
                let id = number(rest);
                let request = pb::LeaseTimeToLiveRequest { id, keys: true };
                let keys = lease.lease_time_to_live(request).await?.into_inner().keys;
                let response = lease.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
                // etcd creates no revision when it revokes a lease without keys.
                if !keys.is_empty() {
                    revisions.on_write(&response.into_inner().header);
                }
                "revoked".to_string()
            }
            "renew" => {
                let request = pb::LeaseKeepAliveRequest { id: number(rest) };
                let request = Request::new(tokio_stream::iter([request]));
                let mut responses = lease.lease_keep_alive(request).await?.into_inner();
                let response = responses.next().await.expect("an answer to each")?;
                format!("lease {} for {} s", response.id, response.ttl)
            }
            "lease" => {
                let request = pb::LeaseTimeToLiveRequest {
                    id: number(rest),
                    keys: true,
                };
                let response = lease.lease_time_to_live(request).await?.into_inner();
                // The remaining TTL depends on the machine's speed, so it is not printed.
                let is_there = if response.ttl >= 0 {
                    "there"
                } else {
                    "not there"
                };
                let keys = response
                    .keys
                    .iter()
                    .map(|key| key.escape_ascii().to_string());
                let mut keys: Vec<String> = keys.collect();
                keys.sort_unstable();
                let keys = match keys.is_empty() {
                    true => "none".to_string(),
                    false => keys.join(" "),
                };
                format!(
                    "{is_there}, granted for {} s, keys: {keys}",
                    response.granted_ttl
                )
            }
            "leases" => {
                let response = lease
                    .lease_leases(pb::LeaseLeasesRequest {})
                    .await?
                    .into_inner();
                let mut ids: Vec<i64> = response.leases.iter().map(|lease| lease.id).collect();
                ids.sort_unstable();
                format!("{ids:?}")
            }
            _ => panic!("no call: {line}"),
        })
    }
}

fn range(text: &str, revisions: &Revisions) -> pb::RangeRequest {
    let (positional, options) = split_args(text);
    let mut request = pb::RangeRequest {
        key: bytes(positional[0]),
        range_end: positional.get(1).map(|end| bytes(end)).unwrap_or_default(),
        ..pb::RangeRequest::default()
    };
    for (name, value) in options {
        match name {
            "limit" => request.limit = number(value),
            "at" => request.revision = revisions.parse(value),
            "order" => {
                request.set_sort_order(match value {
                    "up" => SortOrder::Ascend,
                    _ => SortOrder::Descend,
                });
            }
            "by" => request.set_sort_target(match value {
                "version" => SortTarget::Version,
                "create" => SortTarget::Create,
                "mod" => SortTarget::Mod,
                "value" => SortTarget::Value,
                _ => SortTarget::Key,
            }),
            "only" => {
                request.keys_only = value == "keys";
                request.count_only = value == "count";
            }
            "min-mod" => request.min_mod_revision = revisions.parse(value),
            "max-mod" => request.max_mod_revision = revisions.parse(value),
            "min-create" => request.min_create_revision = revisions.parse(value),
            "max-create" => request.max_create_revision = revisions.parse(value),
            _ => panic!("no option {name}"),
        }
    }
    request
}

fn put(text: &str) -> pb::PutRequest {
    let (positional, options) = split_args(text);
    let mut request = pb::PutRequest {
        key: bytes(positional[0]),
        value: positional
            .get(1)
            .map(|value| bytes(value))
            .unwrap_or_default(),
        ..pb::PutRequest::default()
    };
    for (name, value) in options {
        match (name, value) {
            ("lease", id) => request.lease = number(id),
            ("prev", _) => request.prev_kv = true,
            ("keep", "value") => request.ignore_value = true,
            ("keep", _) => request.ignore_lease = true,
            _ => panic!("no option {name}"),
        }
    }
    request
}

fn delete(text: &str) -> pb::DeleteRangeRequest {
    let (positional, options) = split_args(text);
    pb::DeleteRangeRequest {
        key: bytes(positional[0]),
        range_end: positional.get(1).map(|end| bytes(end)).unwrap_or_default(),
        prev_kv: !options.is_empty(),
    }
}

/// Returns the offset of the first `sign` outside parentheses.
fn outside(text: &str, sign: char) -> Option<usize> {
    let mut depth = 0;
    text.char_indices().find_map(|(at, letter)| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        (depth == 0 && letter == sign).then_some(at)
    })
}

fn ops(mut text: &str, revisions: &Revisions) -> Vec<pb::RequestOp> {
    let mut ops = Vec::new();
    while !text.trim().is_empty() {
        let end = outside(text, ';').unwrap_or(text.len());
        ops.push(op(text[..end].trim(), revisions));
        text = text.get(end + 1..).unwrap_or_default();
    }
    ops
}

fn op(text: &str, revisions: &Revisions) -> pb::RequestOp {
    let inner = text
        .strip_prefix('(')
        .and_then(|text| text.strip_suffix(')'));
    let (verb, rest) = inner.unwrap_or(text).split_once(' ').unwrap();
    let request = match verb {
        "get" => Op::RequestRange(range(rest, revisions)),
        "put" => Op::RequestPut(put(rest)),
        "delete" => Op::RequestDeleteRange(delete(rest)),
        "txn" => Op::RequestTxn(txn(rest, revisions)),
        _ => panic!("no operation: {text}"),
    };
    pb::RequestOp {
        request: Some(request),
    }
}

fn txn(text: &str, revisions: &Revisions) -> pb::TxnRequest {
    let question = outside(text, '?').expect("comparisons, and a question mark");
    let (tests, branches) = (&text[..question], &text[question + 1..]);
    let colon = outside(branches, ':').unwrap_or(branches.len());
    let compare = tests
        .split(',')
        .map(str::trim)
        .filter(|test| !test.is_empty());
    pb::TxnRequest {
        compare: compare.map(|test| compared(test, revisions)).collect(),
        success: ops(&branches[..colon], revisions),
        failure: ops(branches.get(colon + 1..).unwrap_or_default(), revisions),
    }
}

fn compared(text: &str, revisions: &Revisions) -> pb::Compare {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (key, range_end, result, to) = match words[..] {
        [_, key, result, to] => (key, "-", result, to),
        [_, key, end, result, to] => (key, end, result, to),
        _ => panic!("no comparison: {text}"),
    };
    let revision = |to: &str| match to.strip_prefix('r') {
        Some(_) => revisions.parse(to),
        None => number(to),
    };
    let (target, union) = match words[0] {
        "version" => (CompareTarget::Version, TargetUnion::Version(number(to))),
        "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(revision(to)),
        ),
        "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(revision(to))),
        "value" => (CompareTarget::Value, TargetUnion::Value(bytes(to))),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(to))),
        _ => panic!("no comparison: {text}"),
    };
    let result = match result {
        "=" => CompareResult::Equal,
        "!" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        _ => CompareResult::Greater,
    };
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key: bytes(key),
        target_union: Some(union),
        range_end: bytes(range_end),
    }
}
