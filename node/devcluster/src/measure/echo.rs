//! Starts `understudy bench echo-server` and builds requests for it.
//!
//! The echo server responds to the store's own messages without doing any work, so it shows the cost of gRPC alone.

use anyhow::Context;
use bytes::Bytes;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use understudy_proto::v1::{ExecuteRequest, Op, RequestId, op};

/// A running echo server. Dropping this value kills the process.
#[derive(Debug)]
pub struct EchoProcess {
    child: Child,
    pub endpoint: String,
}

impl EchoProcess {
    /// Starts the server with the `understudy` executable at `program`.
    pub fn start(program: &Path) -> anyhow::Result<EchoProcess> {
        let mut child = Command::new(program)
            .args(["bench", "echo-server", "--exit-with-parent"])
            // The server exits when this pipe closes, which also happens if this process is killed.
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child.stdout.take().context("stdout is not piped")?;
        let mut address = String::new();
        BufReader::new(stdout).read_line(&mut address)?;
        let endpoint = format!("http://{}", address.trim());
        Ok(EchoProcess { child, endpoint })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for EchoProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Builds the put requests of one client, as the store's client would.
#[derive(Debug)]
pub struct Puts {
    namespace: String,
    client_id: Bytes,
    pub sequence: u64,
}

impl Puts {
    pub fn new(namespace: &str, client: u128) -> Puts {
        Puts {
            namespace: namespace.to_string(),
            client_id: Bytes::copy_from_slice(&client.to_be_bytes()),
            sequence: 0,
        }
    }

    pub fn request(&mut self, key: Bytes, value: Bytes) -> ExecuteRequest {
        self.sequence += 1;
        let kind = Some(op::Kind::Put(op::Put { key, value }));
        ExecuteRequest {
            request_id: Some(RequestId {
                client_id: self.client_id.clone(),
                sequence: self.sequence,
            }),
            namespace: self.namespace.clone(),
            shard: Some(0),
            ops: vec![Op { kind }],
            deadline_ms: 10_000,
            refuse_forwarding: true,
            ..Default::default()
        }
    }
}
