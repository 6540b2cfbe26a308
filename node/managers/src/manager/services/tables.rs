//! The services' access to the tables: local and linearizable reads, and commands with request ids.

use crate::raft::{Group, TablesView};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tonic::Request;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::{ClientId, RequestId, Sequence, v1};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::{Command, CommandResponse, Envelope, Refusal, Tables};
use understudy_runtime::access::{NeedsRights, Principal, principal_of};
use understudy_runtime::clock;
use understudy_wire::to_request_id;

/// A service's handle on the Raft group.
#[derive(Debug)]
pub(super) struct TablesAccess {
    pub(super) group: Group,
    /// The client id for commands whose caller gave no request id.
    client: ClientId,
    sequence: AtomicU64,
}

impl TablesAccess {
    pub(super) fn new(group: Group) -> TablesAccess {
        TablesAccess {
            group,
            client: ClientId::from_parts(clock::unix_ms(), rand::random()),
            sequence: AtomicU64::new(1),
        }
    }

    pub(super) async fn view(&self, stale: bool, timeout: Duration) -> Result<TablesView, Failure> {
        if stale {
            self.group.stale()
        } else {
            self.group.read(timeout).await
        }
    }

    /// Writes `command` to the audit log, and checks that the request id's session is the caller's or has no owner.
    pub(super) fn begin_change<T>(
        &self,
        request: &Request<T>,
        id: Option<&v1::RequestId>,
        command: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        let caller = principal_of(request)?;
        caller.begin_command(command);
        self.check_owner(&caller, id)
    }

    /// Checks the rights that the message needs, and that the caller may use the request id's session.
    pub(super) fn authorize(
        &self,
        request: &Request<impl NeedsRights>,
        id: Option<&v1::RequestId>,
    ) -> Result<(), Failure> {
        let caller = principal_of(request)?;
        caller.check(request.get_ref())?;
        self.check_owner(&caller, id)
    }

    /// Checks that the caller may use the request id's session. Otherwise a caller could use up the request ids of
    /// another client.
    pub(super) fn check_owner(
        &self,
        caller: &Principal,
        id: Option<&v1::RequestId>,
    ) -> Result<(), Failure> {
        // Until the tables are available, only callers that need no grant get this far.
        let (Some(id), Ok(view)) = (id, self.group.stale()) else {
            return Ok(());
        };
        let client = to_request_id(Some(id.clone()))?.client;
        let owner = view.with(|tables| tables.session(client)?.owner.clone());
        caller.check_session(owner.as_deref())
    }

    /// Runs a command under the caller's request id, or under one of this server's.
    pub(super) async fn run(
        &self,
        id: Option<v1::RequestId>,
        command: Command,
        timeout: Duration,
    ) -> Result<Result<CommandResponse, Refusal>, Failure> {
        let id = match id {
            Some(id) => to_request_id(Some(id))?,
            None => RequestId {
                client: self.client_now(),
                sequence: Sequence(self.sequence.fetch_add(1, Ordering::Relaxed)),
            },
        };
        self.group.propose(Envelope { id, command }, timeout).await
    }

    /// Returns this server's client id, with a timestamp that the tables accept. A starting manager forwards commands
    /// before it has tables, and then uses the id unchanged.
    fn client_now(&self) -> ClientId {
        let view = self.group.stale();
        view.map_or(self.client, |view| {
            view.with(|tables| tables.id_of_server(self.client))
        })
    }

    /// Runs a command like `run`, and returns the resulting revision.
    pub(super) async fn commit(
        &self,
        id: Option<v1::RequestId>,
        command: Command,
        timeout: Duration,
    ) -> Result<u64, Failure> {
        match self.run(id, command, timeout).await?? {
            CommandResponse::Done { revision } => Ok(revision.0),
            CommandResponse::Session(session) => Ok(session.revision.0),
            other => Err(unexpected(&other)),
        }
    }
}

/// Returns whether all managers can apply the commands of `Feature::StrictTables`.
pub(super) fn has_strict_tables(tables: &Tables) -> bool {
    tables.may_use(Feature::StrictTables)
}

pub(super) fn unknown_namespace(name: &str) -> Failure {
    Failure::no(
        Reason::NamespaceUnknown,
        format!("there is no namespace {name}"),
    )
    .with("namespace", name)
}

pub(super) fn unexpected(response: &CommandResponse) -> Failure {
    Failure::unknown(
        Reason::Internal,
        format!("unexpected response from the managers' tables: {response:?}"),
    )
}
