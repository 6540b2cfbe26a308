//! Tests of the manager group: the store alone, then groups of several managers over loopback.

mod data_dirs;
mod failures;
mod far;
mod features;
mod group;
mod membership;
mod readmission;
mod recover;
mod set_back;
mod store;

use crate::raft::ManagerNode;
use std::path::Path;
use std::time::Duration;
use understudy_proto::{ClientId, RequestId, Sequence};
use understudy_protocol::tables::{Command, Envelope};

/// No test waits that long unless something is broken.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

fn envelope(sequence: u64, command: Command) -> Envelope {
    let id = RequestId {
        client: ClientId::from_parts(1_795_365_000_000, 7),
        sequence: Sequence(sequence),
    };
    Envelope { id, command }
}

/// A command that leaves a trace which is easy to find: a binding.
pub(super) fn bind(sequence: u64, name: &str, endpoint: &str) -> Envelope {
    let command = Command::Bind {
        name: name.to_string(),
        endpoints: vec![endpoint.to_string()],
        lease_ms: None,
        revision: None,
    };
    envelope(sequence, command)
}

fn node_at(address: &str) -> ManagerNode {
    ManagerNode {
        internal_address: address.to_string(),
        public_address: String::new(),
    }
}

/// Copies the files as they are at this moment, as a crash would leave them.
pub(super) fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    let items = std::fs::read_dir(from).unwrap();
    let mut items: Vec<_> = items.map(|item| item.unwrap()).collect();
    // The recorded durable position is never ahead of the log, so it is copied first.
    items.sort_by_key(|item| item.file_name() != "REACHED");
    for item in items {
        let target = to.join(item.file_name());
        if item.file_type().unwrap().is_dir() {
            copy_dir(&item.path(), &target);
        } else if let Err(error) = std::fs::copy(item.path(), &target) {
            // The file was removed meanwhile.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
        }
    }
}
