//! A client of one member. Translates each key-value operation into one etcd transaction, and the response into an
//! outcome.
//!
//! The client never retries, because a retried write may be applied twice.

use super::calls::{CallError, prefix, put, single_key, unchanged, value_equals, with_timeout};
use super::watches::Followers;
use crate::checker::history::Value;
use crate::system::{Client, Completion, Op};
use crate::workload::{ELEMENT_PREFIX, Interface, list_key, register_key};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::transport::Channel;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_etcd::messages::etcdserverpb::response_op::Response;
use understudy_etcd::messages::etcdserverpb::{
    Compare, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use understudy_etcd::messages::mvccpb::KeyValue;

/// Large enough to read a whole set in one response.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

pub struct EtcdClient {
    pub channel: Channel,
    pub interface: Interface,
    /// The member serves reads from its local state.
    pub serializable: bool,
    pub followers: Arc<Followers>,
}

impl Client for EtcdClient {
    fn invoke<'a>(&'a mut self, op: &'a Op) -> BoxFuture<'a, Completion> {
        Box::pin(async move {
            let outcome = match (self.interface, op.f) {
                (Interface::Register, "read") => self.read_register(op).await,
                (Interface::Register, "write") => self.write_register(op).await,
                (Interface::Register, "cas") => self.cas(op).await,
                (Interface::Set, "add") => self.add(op).await,
                (Interface::Set, "read") => self.read_set(op).await,
                (Interface::Append, "txn") => self.append(op).await,
                (Interface::Lock, "acquire") => self.acquire(op).await,
                (Interface::Lock, "renew") => self.renew(op).await,
                (Interface::Lock, "release") => self.release(op).await,
                (Interface::Lock, "read") => self.read_lock(op).await,
                (Interface::Watch, "write") => self.write_watched(op).await,
                (Interface::Watch, "delete") => self.delete_watched(op).await,
                (Interface::Watch, "watch") => self.watch(op).await,
                (Interface::Watch, "begin") => self.begin(op).await,
                (Interface::Watch, "follow") => self.follow(op).await,
                _ => Err(Completion::fail(op, "this client has no such function")),
            };
            outcome.unwrap_or_else(|outcome| outcome)
        })
    }
}

/// The completion of an operation. `Err` exists only to allow early returns with `?`.
pub type Outcome = Result<Completion, Completion>;

impl EtcdClient {
    async fn read_register(&self, op: &Op) -> Outcome {
        let kvs = self.read(op, vec![single_key(key_of(op))]).await?;
        let value = kvs.iter().flatten().next();
        Ok(Completion::ok(
            value.map_or(Value::Nil, |kv| parse_number(&kv.value)),
        ))
    }

    async fn write_register(&self, op: &Op) -> Outcome {
        let step = put(key_of(op), op.value.to_string());
        self.write(op, Vec::new(), vec![step]).await?;
        Ok(Completion::ok(op.value.clone()))
    }

    async fn cas(&self, op: &Op) -> Outcome {
        let Some((old, new)) = op.value.pair() else {
            return Err(Completion::fail(op, "a cas is a pair"));
        };
        let if_old = match old {
            Value::Nil => unchanged(key_of(op), 0),
            old => value_equals(key_of(op), old.to_string()),
        };
        let step = put(key_of(op), new.to_string());
        self.write(op, vec![if_old], vec![step]).await?;
        Ok(Completion::ok(op.value.clone()))
    }

    async fn add(&self, op: &Op) -> Outcome {
        let step = put(format!("{ELEMENT_PREFIX}{}", op.value), String::new());
        self.write(op, Vec::new(), vec![step]).await?;
        Ok(Completion::ok(op.value.clone()))
    }

    async fn read_set(&self, op: &Op) -> Outcome {
        let ranges = self.read(op, vec![prefix(ELEMENT_PREFIX)]).await?;
        let elements = ranges.iter().flatten();
        let elements = elements.map(|kv| parse_number(&kv.key[ELEMENT_PREFIX.len()..]));
        Ok(Completion::ok(Value::List(elements.collect())))
    }

    /// etcd has no append, so this reads the lists and writes them back on condition that they are unchanged.
    async fn append(&self, op: &Op) -> Outcome {
        let steps = op.value.elements().unwrap_or_default();
        let steps: Option<Vec<_>> = steps.iter().map(parse_step).collect();
        let steps = steps.ok_or_else(|| Completion::fail(op, "malformed transaction step"))?;
        let mut lists: BTreeMap<String, List> = BTreeMap::new();
        for (_, list, _) in &steps {
            lists.insert(list_key(list), List::default());
        }
        let ranges = lists.keys().cloned().map(single_key).collect();
        let found = self.read(op, ranges).await?;
        for (list, found) in lists.values_mut().zip(&found) {
            *list = found.first().map(List::parse).unwrap_or_default();
        }
        let mut results = Vec::new();
        for (name, number, value) in steps {
            let list = lists.entry(list_key(number)).or_default();
            let value = match name {
                "append" => {
                    list.appended = true;
                    list.elements.push(value.clone());
                    value.clone()
                }
                _ => list.value(),
            };
            results.push(Value::List(vec![
                Value::Keyword(name.into()),
                number.clone(),
                value,
            ]));
        }
        let appended =
            |(key, list): (&String, &List)| list.appended.then(|| put(key.clone(), list.text()));
        let puts: Vec<Request> = lists.iter().filter_map(appended).collect();
        // A read-only transaction is complete: all lists were read atomically.
        if !puts.is_empty() {
            let read = lists
                .iter()
                .map(|(key, list)| unchanged(key.clone(), list.mod_revision));
            self.write(op, read.collect(), puts).await?;
        }
        Ok(Completion::ok(Value::List(results)))
    }

    /// Reads the ranges atomically. A single range uses the plain Range call, as most real clients do.
    pub(super) async fn read(
        &self,
        op: &Op,
        mut ranges: Vec<RangeRequest>,
    ) -> Result<Vec<Vec<KeyValue>>, Completion> {
        for range in &mut ranges {
            range.serializable = self.serializable;
        }
        if let [range] = &ranges[..] {
            let found = with_timeout(self.kv().range(range.clone())).await;
            return Ok(vec![found.map_err(|why| why.for_read(op))?.kvs]);
        }
        let steps = ranges.into_iter().map(Request::RequestRange);
        let response = self.send(Vec::new(), steps.collect()).await;
        let responses = response
            .map_err(|why| why.for_read(op))?
            .responses
            .into_iter();
        let found = responses.map(|answer| match answer.response {
            Some(Response::ResponseRange(found)) => found.kvs,
            _ => Vec::new(),
        });
        Ok(found.collect())
    }

    pub(super) async fn write(
        &self,
        op: &Op,
        compare: Vec<Compare>,
        steps: Vec<Request>,
    ) -> Result<TxnResponse, Completion> {
        match self.send(compare, steps).await {
            Ok(response) if response.succeeded => Ok(response),
            Ok(_) => Err(Completion::fail(op, "the condition did not hold")),
            Err(why) => Err(why.for_write(op)),
        }
    }

    async fn send(
        &self,
        compare: Vec<Compare>,
        steps: Vec<Request>,
    ) -> Result<TxnResponse, CallError> {
        let steps = steps.into_iter().map(|step| RequestOp {
            request: Some(step),
        });
        let request = TxnRequest {
            compare,
            success: steps.collect(),
            failure: Vec::new(),
        };
        with_timeout(self.kv().txn(request)).await
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }
}

#[derive(Default)]
struct List {
    /// 0 if the list does not exist yet.
    mod_revision: i64,
    elements: Vec<Value>,
    appended: bool,
}

impl List {
    fn parse(kv: &KeyValue) -> List {
        List {
            mod_revision: kv.mod_revision,
            elements: kv
                .value
                .split(|byte| *byte == b' ')
                .map(parse_number)
                .collect(),
            appended: false,
        }
    }

    fn value(&self) -> Value {
        match self.elements.is_empty() {
            true => Value::Nil,
            false => Value::List(self.elements.clone()),
        }
    }

    fn text(&self) -> String {
        let elements: Vec<String> = self.elements.iter().map(Value::to_string).collect();
        elements.join(" ")
    }
}

fn key_of(op: &Op) -> String {
    register_key(op.key.as_ref().unwrap_or(&Value::Nil))
}

/// Parses a number. Anything else, which no client wrote, is passed on as text for the checker to report.
pub fn parse_number(digits: &[u8]) -> Value {
    let text = String::from_utf8_lossy(digits);
    text.parse().map_or(Value::text(&text), Value::Int)
}

/// Parses `[:append k v]` or `[:r k nil]`.
fn parse_step(step: &Value) -> Option<(&str, &Value, &Value)> {
    match step.elements()? {
        [name, key, value] => Some((name.name()?, key, value)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::history::event::Type;
    use tonic::Status;

    fn client_of(address: std::net::SocketAddr) -> EtcdClient {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
        EtcdClient {
            channel: endpoint.unwrap().connect_lazy(),
            interface: Interface::Register,
            serializable: false,
            followers: Arc::new(Followers::new(Vec::new())),
        }
    }

    fn write() -> Op {
        Op::keyed("write", 1, Value::Int(7))
    }

    #[test]
    fn write_fails_only_if_it_cannot_have_happened() {
        let kind = |status: Status| CallError::Status(status).for_write(&write()).kind;
        let mut broken = Status::resource_exhausted("h2 protocol error");
        broken.set_source(Arc::new(std::io::Error::other("too many resets")));
        for ambiguous in [
            broken,
            Status::unavailable("etcdserver: request timed out"),
            Status::unavailable(
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            Status::unavailable("etcdserver: leader changed"),
            Status::unavailable("error reading a body from connection"),
            Status::deadline_exceeded("context deadline exceeded"),
            Status::cancelled("operation was canceled"),
            Status::unknown("h2 protocol error"),
        ] {
            assert_eq!(kind(ambiguous.clone()), Type::Info, "{ambiguous}");
        }
        for definite in [
            Status::resource_exhausted("etcdserver: too many requests"),
            Status::invalid_argument("etcdserver: request is too large"),
            Status::unknown("raft proposal dropped"),
        ] {
            assert_eq!(kind(definite.clone()), Type::Fail, "{definite}");
        }
        assert_eq!(CallError::Timeout.for_write(&write()).kind, Type::Info);
    }

    #[tokio::test]
    async fn write_and_read_fail_if_the_connection_is_refused() {
        // The port is bound but not listening.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let client = || client_of(socket.local_addr().unwrap());
        let written = client().invoke(&write()).await;
        assert_eq!(written.kind, Type::Fail, "{written:?}");
        let read = client().invoke(&Op::keyed("read", 1, Value::Nil)).await;
        assert_eq!(read.kind, Type::Fail, "{read:?}");
    }

    #[tokio::test]
    async fn sent_write_without_response_is_unknown() {
        // The server reads from the connection and closes it without a response.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = client_of(listener.local_addr().unwrap());
        tokio::spawn(async move {
            use tokio::io::AsyncReadExt;
            let (mut socket, _) = listener.accept().await.unwrap();
            let _ = socket.read(&mut [0; 4096]).await;
        });
        let written = client.invoke(&write()).await;
        assert_eq!(written.kind, Type::Info, "{written:?}");
    }

    #[test]
    fn lists_round_trip() {
        let list = List {
            elements: vec![Value::Int(3), Value::Int(12)],
            ..List::default()
        };
        let found = KeyValue {
            value: list.text().into(),
            mod_revision: 5,
            ..KeyValue::default()
        };
        let again = List::parse(&found);
        assert_eq!((again.value(), again.mod_revision), (list.value(), 5));
        assert_eq!(List::default().value(), Value::Nil);
        assert_eq!(prefix("e/").range_end, "e0");
    }
}
