//! The write path: turns puts into records, syncs them in groups, responds, and sends the records to the other nodes.

use crate::log::Log;
use crate::record::Record;
use crate::table::{Checkpoints, Outcome, Table};
use bytes::Bytes;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::mpsc::UnboundedSender;
use tonic::Status;
use understudy_proto::v1::{self, op, op_result, stream_answer};

/// How long records are collected before the other nodes get them, and how long those wait for a sync that they can share.
const SEND_INTERVAL: Duration = Duration::from_millis(5);
/// The bytes of log between two checkpoints. The log file holds twice as many.
const CHECKPOINT_BYTES: usize = 32 << 20;

/// The queue of a stream's responses.
pub type Responder = UnboundedSender<v1::StreamAnswer>;

#[derive(Default)]
pub struct Node {
    /// All tasks run on one thread, so the lock is never contended.
    state: Mutex<State>,
    commit_due: Notify,
}

#[derive(Default)]
struct State {
    table: Table,
    /// The version and the checksum of this node's last own record.
    version: u64,
    checksum: u32,
    /// The records that the next sync writes.
    unsynced: Vec<u8>,
    /// This node's own records that the other nodes have not got yet.
    unsent: Vec<u8>,
    /// The responses and acks that the next sync releases.
    responses: Vec<(Responder, v1::StreamAnswer)>,
}

impl Node {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("a task has panicked")
    }

    pub fn put(
        &self,
        request: &v1::ExecuteRequest,
        tag: u64,
        responder: &Responder,
    ) -> Result<(), Status> {
        let invalid = || Status::invalid_argument("expected one put with a request id");
        let id = request.request_id.as_ref().ok_or_else(invalid)?;
        let client = u128::from_be_bytes(id.client_id[..].try_into().map_err(|_| invalid())?);
        let [
            v1::Op {
                kind: Some(op::Kind::Put(put)),
            },
        ] = &request.ops[..]
        else {
            return Err(invalid());
        };
        let state = &mut *self.state();
        let outcome = state.table.outcome(client, id.sequence).unwrap_or_else(|| {
            state.append(&Record {
                client,
                sequence: id.sequence,
                answered_upto: request.answered_upto,
                version: state.version + 1,
                key: &put.key,
                value: &put.value,
            })
        });
        let kind = Some(stream_answer::Kind::Executed(response(outcome)));
        let answer = v1::StreamAnswer { tag, kind };
        state.responses.push((responder.clone(), answer));
        self.commit_due.notify_one();
        Ok(())
    }

    /// Verifies, applies and logs a run of another node's records. `checksum` is that of its previous record.
    pub fn append_run(
        &self,
        mut run: &[u8],
        checksum: &mut u32,
        tag: u64,
        responder: &Responder,
    ) -> Result<(), Status> {
        let state = &mut *self.state();
        state.unsynced.extend_from_slice(run);
        while !run.is_empty() {
            let record = Record::decode(&mut run, checksum);
            let record = record.ok_or_else(|| Status::data_loss("a record is corrupt"))?;
            state.table.apply(&record);
        }
        let ack = v1::StreamAnswer { tag, kind: None };
        state.responses.push((responder.clone(), ack));
        Ok(())
    }

    pub async fn commit_forever(
        self: Arc<Node>,
        mut log: Log,
        checkpoints: Checkpoints,
    ) -> anyhow::Result<()> {
        let mut logged_bytes = 0;
        loop {
            self.commit_due.notified().await;
            // Requests that have already arrived share this sync.
            tokio::task::yield_now().await;
            let state = &mut *self.state();
            if !state.unsynced.is_empty() {
                log.append_and_sync(&state.unsynced)?;
                logged_bytes += state.unsynced.len();
                state.unsynced.clear();
            }
            for (responder, response) in state.responses.drain(..) {
                // The client may have disconnected.
                let _ = responder.send(response);
            }
            if logged_bytes >= CHECKPOINT_BYTES {
                checkpoints.submit(state.table.checkpoint())?;
                logged_bytes = 0;
            }
        }
    }

    pub async fn send_forever(
        self: Arc<Node>,
        peers: Vec<UnboundedSender<Bytes>>,
    ) -> anyhow::Result<()> {
        loop {
            tokio::time::sleep(SEND_INTERVAL).await;
            self.commit_due.notify_one();
            let unsent = &mut self.state().unsent;
            if !unsent.is_empty() {
                let run = Bytes::copy_from_slice(unsent);
                unsent.clear();
                peers.iter().try_for_each(|peer| peer.send(run.clone()))?;
            }
        }
    }
}

impl State {
    fn append(&mut self, record: &Record) -> Outcome {
        let start = self.unsynced.len();
        let old_value = self.table.value(record.key).unwrap_or_default();
        record.encode(old_value, &mut self.checksum, &mut self.unsynced);
        self.unsent.extend_from_slice(&self.unsynced[start..]);
        self.version = record.version;
        self.table.apply(record)
    }
}

fn response(outcome: Outcome) -> v1::ExecuteResponse {
    let kind = Some(op_result::Kind::Existed(outcome.existed));
    v1::ExecuteResponse {
        outcome: Some(v1::Outcome {
            status: v1::outcome::Status::Applied.into(),
            results: vec![v1::OpResult { kind }],
            ..Default::default()
        }),
        pair: Some(v1::Pair {
            epoch: 1,
            version: outcome.version,
        }),
        level: v1::Level::Primary.into(),
        primary_node: 1,
        ..Default::default()
    }
}
