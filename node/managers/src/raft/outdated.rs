//! Detects that a node or manager has seen newer tables than this manager has.
//!
//! Nodes and managers report the version of the tables that they have seen. Such a report stops a manager whose data
//! directory was rolled back to an earlier state. It also stops a manager that was left out of a *recovery*, in which
//! the operator rebuilds the group after the loss of its majority. A report that is inconclusive is resolved before
//! this manager acts as leader again.
//!
//! A version of the tables is the number of the last recovery, followed by the revision. Managers report their own
//! version. With every call a node reports the newest version that it ever followed, which it keeps in its file
//! `TABLES`. A node also rejects seals from managers that predate a recovery.
//!
//! | report | effect |
//! |---|---|
//! | a later recovery | The manager exits at once with status 4, and so at every later start. |
//! | a later revision, at a leader | The leader grants no lease and accepts no command until a quorum confirms it. If it still lacks the revision, it exits with status 3. |
//! | a later revision, at a follower | None, because a follower may lag. |
//!
//! # Why no acknowledged change of the tables is lost silently
//!
//! 1. A reported change was applied by some manager, so a majority had it on disk.
//! 2. A leader has everything that was committed before a majority confirmed it, provided that disks keep what they acknowledged. If the
//!    leader lacks a reported change, the disks did not, and the next leader from that majority exits too.
//! 3. Changes since the rollback may have raised the revision beyond the reported one. So nodes also report which leader, by term, had
//!    which revision. Every later leader began with at least that revision, and managers remember the first revision of the last 256 terms.
//!    Also, a manager that has applied a lost entry finds another entry at its index and rejects the leader, which then exits.
//!
//! Two cases are not detected: changes that only rolled-back managers saw, and old tables whose nodes and other managers are all
//! unreachable. After a change of leader, a single rolled-back manager looks like one that was down (`acknowledged`), and catches up. If it
//! helped to form a majority that has lost entries, the rules above stop that majority.

use super::admission::LOST_ENTRY;
use super::identity::cluster_of;
use super::member::Member;
use super::network::Lane;
use super::types::{LogId, TypeConfig};
use bytes::Bytes;
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::RaftLeaderId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1;
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::{ControlRequest, ManagersVersion};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::recovery::{Freshness, LeaderMark, SeenTables};
use understudy_protocol::tables::{NodeRow, NodeState, Tables};
use understudy_runtime::identity::MemberId;
use understudy_wire::manager_calls::to_seen_tables;

/// The maximum number of nodes to query. Any node may have seen the newest tables.
const NODES_QUERIED_MAX: usize = 64;
/// The time that a leader waits for a quorum to confirm it. Many round trips fit into it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A report of the tables that a node or manager has seen.
#[derive(Clone, Debug)]
struct Report {
    seen: SeenTables,
    who: String,
}

/// Compares this manager's tables with the versions that nodes and other managers have seen.
pub(super) struct OutdatedCheck {
    member: Arc<Member>,
    /// A random id of this process. It distinguishes two leaders of one term.
    process: u64,
    /// The latest report of newer tables, until this manager's tables have caught up with it.
    unresolved: Mutex<Option<Report>>,
}

impl OutdatedCheck {
    pub(super) fn new(member: Arc<Member>) -> OutdatedCheck {
        OutdatedCheck {
            member,
            process: rand::random(),
            unresolved: Mutex::default(),
        }
    }

    /// Handles a report that `who` has seen these tables. An error means that this manager must not act on its own tables.
    pub(super) async fn check_tables(&self, seen: SeenTables, who: &str) -> Result<(), Failure> {
        let report = Report {
            seen,
            who: who.to_string(),
        };
        match self.compare(&report, self.leader_term()) {
            Freshness::Known => Ok(()),
            Freshness::Recovered => {
                let admission = self.member.admission();
                Err(admission.recovered_without(who))
            }
            Freshness::Newer => {
                *self.unresolved.lock() = Some(report);
                self.ensure_current().await
            }
        }
    }

    /// Compares the reported tables with the local ones. `leads` is the term in which this manager leads, if it does.
    fn compare(&self, report: &Report, leads: Option<u64>) -> Freshness {
        let SeenTables {
            newest,
            leader: led,
        } = report.seen;
        let (result, own, unique) = self.member.view.with(|tables| {
            // Managers of release 558b942 allowed two leaders in one term.
            let one_a_term = tables.may_use(Feature::Consent);
            (tables.freshness(newest), tables.version(), one_a_term)
        });
        if result != Freshness::Known || newest.recovery != own.recovery {
            return result;
        }
        // The tables may have been rolled back, and may have passed the reported revision since.
        let another_led = leads.is_some_and(|term| {
            let other = unique && led.process != self.process;
            term < led.term || (term == led.term && other)
        });
        match another_led
            || !self
                .member
                .view
                .terms(|terms| terms.is_consistent_with(led))
        {
            true => Freshness::Newer,
            false => Freshness::Known,
        }
    }

    fn leader_term(&self) -> Option<u64> {
        let metrics = self.member.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state.is_leader() && metrics.running_state.is_ok();
        leads.then_some(metrics.current_term)
    }

    /// Returns the version of the tables that the leader reports to nodes.
    pub(super) fn leader_tables(&self) -> Option<SeenTables> {
        let (newest, term) = self.member.view.newest();
        let led = LeaderMark {
            term,
            revision: newest.revision,
            process: self.process,
        };
        (self.leader_term() == Some(term)).then_some(SeenTables {
            newest,
            leader: led,
        })
    }

    /// Resolves a pending report. Call it before acting as leader. A follower may lag, but a leader must have everything that was committed
    /// before a quorum confirmed it.
    pub(super) async fn ensure_current(&self) -> Result<(), Failure> {
        let Some(report) = self.unresolved.lock().clone() else {
            return Ok(());
        };
        let leads = self.leader_term();
        if self.compare(&report, leads) == Freshness::Known {
            self.unresolved
                .lock()
                .take_if(|latest| latest.seen == report.seen);
            return Ok(());
        }
        if leads.is_none() {
            return Ok(());
        }
        // The read index is an entry of the term in which this manager leads.
        let confirmed = self.member.read_index_here(CONFIRM_TIMEOUT).await?;
        self.member.wait_applied(confirmed, CONFIRM_TIMEOUT).await?;
        if self.compare(&report, Some(confirmed.leader_id.term)) == Freshness::Known {
            return Ok(());
        }
        let own = self.member.view.with(Tables::version);
        let Report { seen, who } = report;
        let (newest, led) = (seen.newest, seen.leader);
        Err(self.member.admission().exclude_rolled_back(&match newest > own {
            true => format!("its tables end at {own}, and {who} has seen {newest}"),
            false => format!(
                "its tables have no leader of term {}, which had revision {} according to {who}",
                led.term, led.revision
            ),
        }))
    }

    /// Rejects a leader that lacks an entry which is committed here. That leader's majority has lost the entry, and this manager's tables
    /// would silently diverge from theirs.
    pub(super) fn check_leader_log(
        &self,
        call: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Failure> {
        let Some(applied) = self.member.view.applied() else {
            return Ok(());
        };
        // openraft itself rejects a leader of an earlier term.
        if call.vote.leader_id().term() < applied.leader_id.term {
            return Ok(());
        }
        let entries = call.entries.iter().map(|entry| entry.log_id);
        let sent = call.prev_log_id.into_iter().chain(entries);
        let sent = sent.filter(|id| id.index <= applied.index).last();
        let is_same = |id: LogId| match id.index == applied.index {
            true => id == applied,
            false => self.member.identity.has_entry(id),
        };
        if sent.is_none_or(is_same) {
            return Ok(());
        }
        let id = self.member.id();
        let why = format!("manager {id} has applied entry {applied}, which the leader's log lacks");
        self.member.admission().set_waiting(&format!(
            "the leading manager has lost the committed entry {applied}, so this manager does not follow it: if the leader does not \
             exit by itself, stop it"
        ));
        Err(Failure::no(Reason::NotAllowed, why).with(LOST_ENTRY, applied.to_string()))
    }

    /// Handles the version of the tables that another manager reports, if that manager is in the same cluster.
    pub(super) async fn on_manager_tables(
        &self,
        manager: u64,
        cluster_id: &[u8],
        tables: Option<v1::TablesVersion>,
    ) {
        let here = self.member.view.with(Tables::cluster);
        let same = here.is_some() && cluster_of(cluster_id) == here;
        if let Some(tables) = tables.filter(|_| same) {
            // An exclusion is reported through `Admission`.
            let _ = self
                .check_tables(to_seen_tables(tables), &format!("manager {manager}"))
                .await;
        }
    }

    /// Asks the nodes which tables they have seen.
    pub(super) async fn query_nodes(&self) {
        let (cluster, nodes) = self.member.view.with(|tables| {
            let nodes = tables.nodes();
            let nodes = nodes.filter(|node| node.state != NodeState::Removed);
            let mut nodes: Vec<NodeRow> = nodes.cloned().collect();
            nodes.sort_by_key(|node| node.state != NodeState::Up);
            nodes.truncate(NODES_QUERIED_MAX);
            (tables.cluster(), nodes)
        });
        let Some(cluster) = cluster else { return };
        let request = ControlRequest {
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
            managers: Some(ManagersVersion::default()),
            ..ControlRequest::default()
        };
        let queries = nodes
            .iter()
            .map(|node| self.query_node(node, request.clone()));
        join_all(queries).await;
    }

    async fn query_node(&self, node: &NodeRow, request: ControlRequest) {
        let address = node.internal.seen_from("", &node.site);
        let member = MemberId::Node(node.id);
        let Ok(channel) = self.member.links.channel(address, Lane::Calls, member) else {
            return;
        };
        // A node that is down, or of an earlier version, reports nothing.
        let Ok(response) = ReplicaClient::new(channel).managers(request).await else {
            return;
        };
        if let Some(tables) = response.into_inner().tables {
            let who = understudy_proto::member_name::node(node.id.0, &node.name);
            let _ = self.check_tables(to_seen_tables(tables), &who).await;
        }
    }
}
