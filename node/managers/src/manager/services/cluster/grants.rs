//! Access control for admins: changes and lists grants and access tokens, and switches grants on or off.
//!
//! This file identifies the caller, and the tables decide whether the caller is an admin. An admin who revokes a right
//! needs to know where the right is still in force. So a response waits until every member has the change, and after
//! one second names the members that do not.

use super::plain_members;
use crate::manager::services::tables::TablesAccess;
use crate::raft::{LeaderRequest, LeaderResponse, TablesView};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Extensions;
use understudy_proto::NodeId;
use understudy_proto::Revision;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::change_grants_request::Change;
use understudy_proto::v1::{
    self, ChangeGrantsRequest, ChangeGrantsResponse, CreateTokenRequest, ListGrantsRequest,
    ListGrantsResponse, ListTokensRequest, ListTokensResponse, MemberBehind, RevokeTokenRequest,
};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::access::{AccessChange, Administrator, TokenRow};
use understudy_protocol::tables::{Command, NodeState, Tables};
use understudy_runtime::access::Principal;
use understudy_runtime::clock;
use understudy_wire::grants::{grant, to_grant, token};
use understudy_wire::tables::state_name;

/// The maximum wait for a change to reach all members.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval is short because a node reports at once that it has the change.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TOKEN_MS_MAX: u64 = 10 * 366 * 24 * 3_600 * 1_000;

/// Identifies the caller of an access change. The caller must be authenticated even while grants are switched off.
pub(super) fn administrator(extensions: &Extensions) -> Result<Administrator, Failure> {
    let caller = extensions.get::<Principal>();
    let caller = caller.filter(|caller| caller.is_authenticated()).ok_or_else(|| {
        let why = "only an admin may change grants or tokens, and you are not authenticated: pass a certificate made with `understudy cert \
                   create-client NAME --admin` (--tls-cert)";
        Failure::no(Reason::Unauthenticated, why)
    })?;
    Ok(Administrator {
        name: caller.name().to_string(),
        certified: caller.is_certified_admin(),
    })
}

/// Describes the change for the audit log.
pub(super) fn describe_change(req: &ChangeGrantsRequest) -> String {
    let command = |requested: &v1::Grant| match to_grant(requested.clone()) {
        Ok(grant) => grant.to_string(),
        Err(_) => format!("a grant for {}", requested.name),
    };
    match &req.change {
        Some(Change::Grant(requested)) => command(requested),
        Some(Change::Revoke(requested)) => format!("take back `{}`", command(requested)),
        Some(Change::RevokeAll(name)) => format!("revoke all grants and tokens of {name}"),
        Some(Change::SwitchOn(true)) => "switch grants on".to_string(),
        Some(Change::SwitchOn(false)) => "switch grants off".to_string(),
        None => "change grants".to_string(),
    }
}

/// Checks the feature level, so that no command is proposed that an older manager could not apply.
pub(super) fn check_level(tables: &Tables) -> Result<(), Failure> {
    let (current, needed) = (tables.feature_level(), Feature::Access.level());
    if tables.may_use(Feature::Access) {
        return Ok(());
    }
    let why = format!(
        "grants need feature level {needed}, and the cluster has {current}: `understudy cluster status` says what it waits for"
    );
    Err(Failure::no(Reason::NotAllowed, why))
}

/// The position of a committed change, by which a member's progress is judged.
struct CommittedChange {
    /// The revision of the tables that includes the change.
    revision: Revision,
    /// An index of the Raft log at or after the change. `None` if the leader did not report one.
    index: Option<u64>,
}

/// The handlers for grants and access tokens.
pub(super) struct Grants<'a>(pub &'a TablesAccess);

impl Grants<'_> {
    pub(super) async fn change(
        &self,
        admin: Administrator,
        req: ChangeGrantsRequest,
        timeout: Duration,
    ) -> Result<ChangeGrantsResponse, Failure> {
        let change = match req.change {
            Some(Change::Grant(requested)) => AccessChange::Grant(to_grant(requested)?),
            Some(Change::Revoke(requested)) => AccessChange::Revoke(to_grant(requested)?),
            Some(Change::RevokeAll(name)) => AccessChange::RevokeAll { name },
            Some(Change::SwitchOn(on)) => AccessChange::Switch { on },
            None => return Err(Failure::field("change", "change is missing")),
        };
        let revoked = match &change {
            AccessChange::Revoke(grant) => Some(grant.clone()),
            _ => None,
        };
        let mut changed = self
            .commit_change(admin, req.request_id, change, timeout)
            .await?;
        if let Some(revoked) = revoked {
            let remaining = |tables: &Tables| {
                let grants = tables.access().grants();
                let remaining = grants.filter(|other| other.name == revoked.name);
                let remaining = remaining.filter(|other| other.applies_to(&revoked.scope));
                remaining.map(grant).collect()
            };
            changed.still = self.0.group.read(timeout).await?.with(remaining);
        }
        Ok(changed)
    }

    pub(super) async fn create_token(
        &self,
        admin: Administrator,
        req: CreateTokenRequest,
        timeout: Duration,
    ) -> Result<ChangeGrantsResponse, Failure> {
        let sha256 = <[u8; 32]>::try_from(req.sha256.as_ref());
        understudy_wire::check_unix_ms("until_ms", req.until_ms)?;
        let latest = clock::unix_ms() + TOKEN_MS_MAX;
        if req.until_ms > latest {
            let why = "until_ms has to be at most ten years from now";
            return Err(Failure::field("until_ms", why));
        }
        let token = TokenRow {
            name: req.name,
            sha256: sha256.map_err(|_| Failure::field("sha256", "sha256 has to have 32 bytes"))?,
            until_ms: req.until_ms,
        };
        let change = AccessChange::CreateToken(token);
        self.commit_change(admin, req.request_id, change, timeout)
            .await
    }

    pub(super) async fn revoke_token(
        &self,
        admin: Administrator,
        req: RevokeTokenRequest,
        timeout: Duration,
    ) -> Result<ChangeGrantsResponse, Failure> {
        let change = AccessChange::RevokeToken { id: req.id };
        self.commit_change(admin, req.request_id, change, timeout)
            .await
    }

    async fn commit_change(
        &self,
        admin: Administrator,
        id: Option<v1::RequestId>,
        change: AccessChange,
        timeout: Duration,
    ) -> Result<ChangeGrantsResponse, Failure> {
        let deadline = Instant::now() + timeout;
        let view = self.0.group.read(timeout).await?;
        view.with(check_level)?;
        if matches!(change, AccessChange::Switch { on: true })
            && !view.with(|tables| tables.access().is_on())
        {
            plain_members::refuse_if_any(&self.0.group, &view).await?;
        }
        let command = Command::ChangeAccess { by: admin, change };
        let revision = self.0.commit(id, command, timeout).await?;
        // The change is committed. Limit the wait, so that the response still reaches the caller.
        let deadline = deadline.min(Instant::now() + PROPAGATION_TIMEOUT);
        let left = deadline.saturating_duration_since(Instant::now());
        let change = CommittedChange {
            revision: Revision(revision),
            index: self.0.group.committed(left).await.ok(),
        };
        Ok(ChangeGrantsResponse {
            revision,
            behind: self.wait_for_members(&view, &change, deadline).await,
            still: Vec::new(),
            on: view.with(|tables| tables.access().is_on()),
        })
    }

    /// Waits until all members have the change. Returns those that lack it at the deadline.
    async fn wait_for_members(
        &self,
        view: &TablesView,
        change: &CommittedChange,
        deadline: Instant,
    ) -> Vec<MemberBehind> {
        loop {
            let behind = self.members_behind(view, change).await;
            if behind.is_empty() || Instant::now() + POLL_INTERVAL >= deadline {
                return behind;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn members_behind(
        &self,
        view: &TablesView,
        change: &CommittedChange,
    ) -> Vec<MemberBehind> {
        let group = &self.0.group;
        let revision = change.revision;
        let lacking = match change.index {
            Some(index) => {
                let req = LeaderRequest::Lacking { index };
                group.ask_leader(req, PROPAGATION_TIMEOUT).await.ok()
            }
            None => None,
        };
        let managers = match lacking {
            Some(LeaderResponse::Silent(managers)) => managers,
            // The leader did not respond. Only this manager's own state is known, from its tables.
            _ => {
                let has_change = view.with(|tables| tables.revision() >= revision);
                let managers = group.managers().into_iter().map(|manager| manager.id);
                managers
                    .filter(|id| !(has_change && *id == group.id()))
                    .collect()
            }
        };
        let req = LeaderRequest::Behind { revision };
        let nodes = match group.ask_leader(req, PROPAGATION_TIMEOUT).await {
            Ok(LeaderResponse::Behind(nodes)) => Some(nodes),
            // The leader did not respond.
            _ => None,
        };
        let manager = |id| MemberBehind {
            manager: true,
            id,
            ..MemberBehind::default()
        };
        let managers = managers.into_iter().map(manager);
        let nodes = view.with(|tables| nodes_behind(tables, nodes));
        managers.chain(nodes).collect()
    }

    pub(super) async fn list(
        &self,
        req: ListGrantsRequest,
        timeout: Duration,
    ) -> Result<ListGrantsResponse, Failure> {
        let view = self.0.view(req.stale, timeout).await?;
        Ok(view.with(|tables| {
            let access = tables.access();
            let matching = access.grants();
            let matching = matching.filter(|it| req.name.is_empty() || it.name == req.name);
            ListGrantsResponse {
                on: access.is_on(),
                grants: matching.map(grant).collect(),
                revision: access.revision().0,
            }
        }))
    }

    pub(super) async fn list_tokens(
        &self,
        req: ListTokensRequest,
        timeout: Duration,
    ) -> Result<ListTokensResponse, Failure> {
        let view = self.0.view(req.stale, timeout).await?;
        let tokens = view.with(|tables| tables.access().tokens().map(token).collect());
        let mut tokens: Vec<v1::TokenInfo> = tokens;
        tokens.sort_by(|one, other| (&one.name, one.until_ms).cmp(&(&other.name, other.until_ms)));
        Ok(ListTokensResponse { tokens })
    }
}

/// Describes the nodes that lack the change. `behind` is the leader's list; without it, any node may lack the change.
fn nodes_behind(tables: &Tables, behind: Option<Vec<NodeId>>) -> Vec<MemberBehind> {
    let is_behind = |id: NodeId| behind.as_ref().is_none_or(|nodes| nodes.contains(&id));
    let nodes = tables
        .nodes()
        .filter(|node| node.state != NodeState::Removed);
    let nodes = nodes.filter(|node| is_behind(node.id));
    let nodes = nodes.filter(|node| !tables.has_ended(node.process()));
    let members = nodes.map(|node| MemberBehind {
        manager: false,
        id: node.id.0,
        name: node.name.clone(),
        state: state_name(node.state).to_string(),
    });
    members.collect()
}
