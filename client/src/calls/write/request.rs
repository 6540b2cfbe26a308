//! A write while it is being sent: its request id, the encoding of each attempt, and the parsing of the response.

use super::Write;
use crate::error::{AttemptError, Error};
use crate::object::{DetailedWritten, wire_pair, wire_request_id};
use crate::retry::RetryPolicy;
use crate::route::Route;
use crate::routing::shard_request::ShardRequest;
use crate::session::Session;
use crate::transport::server::TraceContext;
use crate::transport::stream_item::{ItemWriter, StreamItem, bytes_len, nested_len, uint_len};
use bytes::Bytes;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::{self, op, stream_answer, stream_item};
use understudy_proto::{RequestId, limits};

/// Guards a request id while its call runs. An id that was generated for this call is released when the call ends or is
/// dropped. If the outcome is unknown, the id stays open so that the caller can retry under it.
pub(super) struct OpenRequest<'a> {
    session: &'a Session,
    pub id: RequestId,
    /// Whether the id is still open and only this call knows it.
    is_private: bool,
}

impl<'a> OpenRequest<'a> {
    pub fn new(session: &'a Session, caller_id: Option<RequestId>) -> OpenRequest<'a> {
        if let Some(id) = caller_id {
            session.note_used(id);
        }
        OpenRequest {
            session,
            id: caller_id.unwrap_or_else(|| session.take_request_id()),
            is_private: caller_id.is_none(),
        }
    }

    pub fn close(&mut self, response: &Result<DetailedWritten, Error>) {
        match response {
            Ok(_) => {
                self.is_private = false;
                self.session.forget(self.id);
            }
            Err(Error::OutcomeUnknown { .. }) => {
                self.is_private = false;
                self.session.on_unknown(self.id);
            }
            Err(Error::Expired { .. }) => self.session.expire(self.id.client),
            // The request did not run. The caller may still retry under an id that it chose.
            Err(_) => {}
        }
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        if self.is_private {
            self.session.forget(self.id);
        }
    }
}

pub(super) struct WriteRequest<'a> {
    pub open: OpenRequest<'a>,
    pub write: &'a Write,
    pub bytes: usize,
    pub consent_ms: u32,
    /// The namespace's number of shards when the write was sent.
    pub shard_count: u32,
    pub trace: Option<Box<TraceContext>>,
}

impl WriteRequest<'_> {
    /// Returns the call with the number of shards that its index refers to. A call may be built before any route is known.
    fn call(&self) -> Option<v1::Call> {
        let mut call = v1::Call::clone(&self.write.call.as_ref()?.1);
        if call.shard_count == 0 {
            call.shard_count = self.shard_count;
        }
        Some(call)
    }

    fn resolution(&self) -> Option<v1::Resolution> {
        self.write
            .resolves
            .map(|(conflict, position)| v1::Resolution {
                conflict: Some(conflict.wire()),
                shown: Some(wire_pair(position)),
            })
    }
}

fn deadline_ms(left: Duration) -> u32 {
    (left.as_millis() as u64).clamp(1, limits::DEADLINE_MS_MAX) as u32
}

impl ShardRequest for WriteRequest<'_> {
    type Response = DetailedWritten;

    fn message(&self, index: u32, forward: bool, left: Duration) -> stream_item::Kind {
        let write = self.write;
        stream_item::Kind::Execute(v1::ExecuteRequest {
            request_id: Some(wire_request_id(self.open.id)),
            namespace: write.namespace.name().to_string(),
            shard: Some(index),
            ops: write.ops.clone(),
            preconditions: write.preconditions.clone(),
            copies: write.copies,
            deadline_ms: deadline_ms(left),
            answered_upto: self.open.session.answered_before(self.open.id),
            refuse_forwarding: !forward,
            resolves: self.resolution(),
            site: write.namespace.shared().settings.site.clone(),
            consent_ms: self.consent_ms,
            consent_willing: write.consent.willing,
            call: self.call(),
            // A key travels as its request id. The client retries by itself, so the node must not wait.
            idempotency_key: Bytes::new(),
            wait: false,
        })
    }

    /// The numbers are those of the fields of `ExecuteRequest`, and of the messages in it.
    fn encode(&self, index: u32, forward: bool, left: Duration) -> StreamItem {
        let (write, id) = (self.write, self.open.id);
        let mut item = ItemWriter::new(self.bytes);
        let client = id.client.to_bytes();
        item.nested(1, bytes_len(&client) + uint_len(id.sequence.0));
        item.bytes(1, &client);
        item.uint(2, id.sequence.0);
        item.bytes(2, write.namespace.name().as_bytes());
        item.optional_uint(3, index);
        for op in &write.ops {
            // prost clones each `Bytes` that it encodes, which allocates for a new key or value. The pattern is
            // exhaustive, so that a new field cannot be left out.
            if let v1::Op {
                kind: Some(op::Kind::Put(op::Put { key, value })),
            } = op
            {
                let put_len = bytes_len(key) + bytes_len(value);
                item.nested(4, nested_len(put_len));
                item.nested(1, put_len);
                item.bytes(1, key);
                item.bytes(2, value);
            } else {
                item.message(4, op);
            }
        }
        for precondition in &write.preconditions {
            item.message(5, precondition);
        }
        item.uint(6, write.copies);
        item.deadline_ms(deadline_ms(left));
        item.uint(8, self.open.session.answered_before(id));
        item.uint(9, !forward);
        if let Some(resolution) = self.resolution() {
            item.message(10, &resolution);
        }
        item.bytes(11, write.namespace.shared().settings.site.as_bytes());
        item.uint(12, self.consent_ms);
        item.uint(13, write.consent.willing);
        if let Some(call) = self.call() {
            item.message(14, &call);
        }
        item.into_write()
    }

    fn choose_shard(&mut self, route: &Route) -> Option<u32> {
        self.write.shard_index(route).ok()
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn trace(&self) -> Option<&TraceContext> {
        self.trace.as_deref()
    }

    fn attempt_timeout(&self) -> Duration {
        if self.write.copies > 0 || self.consent_ms > 0 {
            return Duration::from_millis(limits::DEADLINE_MS_MAX);
        }
        self.write.namespace.shared().settings.attempt_timeout
    }

    fn parse(&self, response: stream_answer::Kind) -> Result<DetailedWritten, AttemptError> {
        match response {
            stream_answer::Kind::Executed(wire) => {
                DetailedWritten::from_wire(wire, self.open.id).map_err(AttemptError::Failure)
            }
            _ => Err(AttemptError::Failure(Failure::unknown(
                Reason::Internal,
                "the response does not match the request",
            ))),
        }
    }

    fn replace_id(&mut self, table_time_ms: Option<u64>, policy: &mut RetryPolicy) {
        let session = self.open.session;
        self.open.id = session.replace_id(self.open.id.client, table_time_ms);
        policy.renamed(self.open.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::conflicts::ConflictId;
    use crate::namespace::Namespace;
    use crate::transport::stream_item::{any_number, assert_encodes_as};
    use crate::{Client, Settings};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use understudy_proto::{ClientId, LogPosition};

    fn any_write(namespace: &Namespace, rng: &mut StdRng) -> Write {
        let mut write = match rng.random_bool(0.2) {
            true => namespace.delete_prefix_in(0, "prefix"),
            false => namespace.transaction(),
        };
        for _ in 0..rng.random_range(0..6) {
            let [key, value] = [(); 2].map(|()| vec![7; any_number(rng) as usize % 300]);
            let position = LogPosition::new(any_number(rng), any_number(rng));
            let request_id = namespace.session().take_request_id();
            namespace.session().forget(request_id);
            let conflict = ConflictId {
                shard: 1,
                request_id,
                cut_off: position,
            };
            write = match rng.random_range(0..10) {
                0 => write.add(key, value, rng.random()),
                1 => write.if_pair(key, position),
                2 => write.resolve(conflict, position),
                3 => write.copies(any_number(rng) as u32),
                4 => write.consent_willing(),
                5 => write.put(key, value).ttl(Duration::from_secs(1)),
                6 => write.add_component_no_result(key, value, rng.random()),
                _ => write.put(key, value),
            };
        }
        write
    }

    #[tokio::test]
    async fn a_write_is_encoded_exactly_like_its_message() {
        let rng = &mut StdRng::seed_from_u64(1);
        // Nothing is sent, so the listener only provides an address.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound").to_string();
        for site in ["", "east"] {
            let settings = Settings {
                site: site.to_string(),
                ..Settings::default()
            };
            let client = Client::connect_with([&address], settings).await;
            let namespace = client.expect("the address is valid").namespace("orders");
            for _ in 0..2_000 {
                let session = namespace.session();
                let mut foreign = session.take_request_id();
                session.forget(foreign);
                foreign.client = ClientId::from_parts(rng.random(), rng.random());
                foreign.sequence.0 = any_number(rng);
                let request = WriteRequest {
                    open: OpenRequest::new(session, rng.random_bool(0.3).then_some(foreign)),
                    write: &any_write(&namespace, rng),
                    bytes: 0,
                    consent_ms: any_number(rng) as u32,
                    shard_count: 4,
                    trace: None,
                };
                let (index, forward) = (any_number(rng) as u32, rng.random());
                let left = Duration::from_millis(any_number(rng) % 20_000);
                let message = request.message(index, forward, left);
                assert_encodes_as(request.encode(index, forward, left), message, rng);
            }
        }
    }
}
