//! Lists and closes sessions. A session is the record of a client that wrote within the last day.

use super::super::tables::TablesAccess;
use understudy_proto::ClientId;
use understudy_proto::failure::Failure;
use understudy_proto::v1::{ListSessionsResponse, SessionInfo};
use understudy_protocol::tables::access::Right;
use understudy_protocol::tables::{SessionState, Tables};
use understudy_runtime::access::{Principal, Resource};

/// The maximum number of sessions in one response.
const SESSIONS_MAX: u32 = 10_000;
const SESSIONS_DEFAULT: u32 = 1_000;

/// Lists up to `limit` sessions. A limit of 0 selects the default.
pub(super) fn list(tables: &Tables, limit: u32) -> ListSessionsResponse {
    let count = match limit {
        0 => SESSIONS_DEFAULT,
        requested => requested.min(SESSIONS_MAX),
    };
    let rows = tables.sessions().iter().take(count as usize);
    let sessions = rows.map(|(client, session)| SessionInfo {
        client_id: client.to_bytes().to_vec().into(),
        closed: session.state == SessionState::Closed,
        last_active_ms: session.active_ms,
    });
    ListSessionsResponse {
        sessions: sessions.collect(),
        table_time_ms: tables.clock_ms(),
        registration_floor_ms: tables.registration_floor_ms(),
        total: tables.sessions().len() as u64,
    }
}

/// Checks that the caller owns the session, or has the right to write on the cluster.
pub(super) fn check_close(
    access: &TablesAccess,
    caller: &Principal,
    client: Option<ClientId>,
) -> Result<(), Failure> {
    let view = access.group.stale()?;
    let is_owner = view.with(|tables| {
        let owner = tables.session(client?)?.owner.as_deref()?;
        Some(caller.may_use(Some(owner)))
    });
    match is_owner {
        Some(true) => caller.mark_checked(),
        _ => {
            caller.require(Right::Write, Resource::Cluster)?;
            caller.begin_command(|| match client {
                Some(client) => format!("close session {client}"),
                None => "close a session".to_string(),
            });
        }
    }
    Ok(())
}
