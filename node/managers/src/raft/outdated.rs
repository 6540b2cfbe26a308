//! Whether somebody has seen later tables than this manager has.
//!
//! Nodes and other managers tell which tables they have seen. That ends a manager of which the tables were set back, and one of a group
//! that was recovered without it. What only may be is looked into before this manager acts as leader
//! again.
//!
//! A version of the tables is the number of the last recovery, then the revision. Managers tell each other theirs. Nodes tell with every
//! call the newest that they ever followed, which is also in their file `TABLES`; and they take no seal of managers from before a
//! recovery.
//!
//! | who hears of | ends |
//! |---|---|
//! | a later recovery | at once, with status 4, and at every later start |
//! | a later revision, and leads | with status 3, if it still lacks that revision after a majority has confirmed its leadership. Until then it grants no lease and takes no command |
//! | a later revision, and follows | not: it may be a moment behind |
//!
//! # Why no acknowledged change of the tables is lost without a word
//!
//! 1. What somebody has seen was applied by some manager, so a majority had it on their disks.
//! 2. A leader has everything that was committed before a majority confirmed it, as long as disks keep what they acknowledged. If it lacks
//!    what was seen, they did not, and whoever of them leads next ends as well.
//! 3. If changes were made since, the revision may have passed the one that was seen. So nodes also tell which leader, by term, had which
//!    revision. Each later leader began with at least that; managers remember with which revision the last 256 terms began. And a manager
//!    that has applied a lost entry finds another one in its place, and refuses the leader, which ends too.
//!
//! Two things are not found out: changes that only managers saw which all went back, and old tables whose nodes and other managers are
//! all out of reach. A manager whose folder alone went back passes for one that was away after a change of leaders (`acknowledged`), and
//! catches up; if a majority was made with it that forgot something, the rules above end that.

use super::group::{Group, stopped};
use super::network::Lane;
use super::probe::ProbeResult;
use super::types::{LogId, TypeConfig};
use bytes::Bytes;
use futures::future::{join, join_all};
use openraft::raft::AppendEntriesRequest;
use openraft::raft::linearizable_read::{Linearizer, ReadLogId};
use openraft::vote::RaftLeaderId;
use std::time::Duration;
use tokio::time::timeout;
use understudy_ports::identity::MemberId;
use understudy_ports::wire::manager_calls::to_seen_tables;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::v1::replica_client::ReplicaClient;
use understudy_proto::v1::{ControlRequest, GreetResponse, ManagersVersion};
use understudy_proto::{ClusterId, Revision, v1};
use understudy_protocol::features::Feature;
use understudy_protocol::tables::recovery::{Led, Seen, SeenTables, TablesVersion};
use understudy_protocol::tables::{NodeRow, NodeState, Tables};

/// How long a manager that starts listens before it stands for election. Whoever runs answers at once.
const LOOK_AROUND: Duration = Duration::from_millis(500);
/// Any of them may have seen the newest tables.
const NODES_ASKED: usize = 64;
/// How long a majority may take to confirm this leader: many round trips.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);

/// In the metadata of a refusal: the entry that the leader has lost.
const LOST: &str = "lost_entry";

/// Whether a manager refused a call because its leader has lost what was committed.
pub(super) fn tells_of_loss(refusal: &Failure) -> bool {
    refusal.metadata.contains_key(LOST)
}

/// Who has seen which tables.
#[derive(Clone, Debug)]
pub(super) struct Witness {
    seen: SeenTables,
    who: String,
}

impl Group {
    /// Somebody has seen these tables. An error: this manager does not go on.
    pub async fn heed(&self, seen: SeenTables, who: &str) -> Result<(), Failure> {
        let witness = Witness {
            seen,
            who: who.to_string(),
        };
        match self.judge(&witness, self.leads_in()) {
            Seen::Known => Ok(()),
            Seen::Recovered => {
                let admission = self.identity().admission();
                Err(admission.recovered_without(who))
            }
            Seen::Newer => {
                self.doubts().raise(witness);
                self.clear_doubts().await
            }
        }
    }

    /// The same of a process that does not tell of which recovery its tables are.
    pub async fn heed_revision(&self, revision: Revision, who: &str) -> Result<(), Failure> {
        let own = self.view().look(Tables::version);
        let newest = TablesVersion { revision, ..own };
        self.heed(newest.into(), who).await
    }

    /// `leads`: in which term this manager leads, if it does.
    fn judge(&self, witness: &Witness, leads: Option<u64>) -> Seen {
        let SeenTables { newest, led } = witness.seen;
        let (found, own, one_a_term) = self.view().look(|tables| {
            // Managers of the first release let two lead in one term.
            let one_a_term = tables.may_use(Feature::Consent);
            (tables.judge(newest), tables.version(), one_a_term)
        });
        if found != Seen::Known || newest.recovery != own.recovery {
            return found;
        }
        // The tables may have been set back, and have passed the revision since.
        let another_led = leads.is_some_and(|term| {
            let other = one_a_term && led.process != self.process();
            term < led.term || (term == led.term && other)
        });
        match another_led || !self.view().terms(|terms| terms.follow(led)) {
            true => Seen::Newer,
            false => Seen::Known,
        }
    }

    fn leads_in(&self) -> Option<u64> {
        self.leadership().map(|leads| leads.term)
    }

    /// What the leader tells the nodes of its tables.
    pub fn leads_with(&self) -> Option<SeenTables> {
        let (newest, term) = self.view().newest();
        let led = Led {
            term,
            revision: newest.revision,
            process: self.process(),
        };
        (self.leads_in() == Some(term)).then_some(SeenTables { newest, led })
    }

    /// To be asked before this manager acts as leader. Whoever follows may be behind for a moment; a leader has everything that was
    /// committed before a majority confirmed it.
    pub(super) async fn clear_doubts(&self) -> Result<(), Failure> {
        let Some(witness) = self.doubts().latest() else {
            return Ok(());
        };
        let leads = self.leads_in();
        if self.judge(&witness, leads) == Seen::Known {
            self.doubts().end(&witness);
            return Ok(());
        }
        if leads.is_none() {
            return Ok(());
        }
        // An entry of the term in which it leads.
        let confirmed = self.read_index_here(CONFIRMED_WITHIN).await?;
        self.applied(confirmed).await?;
        if self.judge(&witness, Some(confirmed.leader_id.term)) == Seen::Known {
            return Ok(());
        }
        let own = self.view().look(Tables::version);
        let Witness { seen, who } = witness;
        let (newest, led) = (seen.newest, seen.led);
        Err(self.identity().admission().set_back(&match newest > own {
            true => format!("its tables end at {own}, and {who} has seen {newest}"),
            false => format!(
                "its tables have no leader of term {}, who had revision {} when {who} heard of it",
                led.term, led.revision
            ),
        }))
    }

    async fn applied(&self, index: LogId) -> Result<(), Failure> {
        let wait = Linearizer::new(self.id(), ReadLogId::from_log_id(index), None);
        let waited = wait.try_await_ready(self.raft(), Some(CONFIRMED_WITHIN));
        match waited.await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => {
                let why = "this manager is behind its own log";
                Err(Failure::no(Reason::DeadlinePassed, why))
            }
            Err(error) => Err(stopped(&error)),
        }
    }

    /// Refuses a leader that lacks an entry which is committed here: those who follow it have forgotten that a majority agreed on it, and
    /// this manager's tables would differ from theirs without a word.
    pub(super) fn check_remembers(
        &self,
        call: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Failure> {
        let Some(applied) = self.view().applied() else {
            return Ok(());
        };
        // One of an earlier term is told so by openraft.
        if call.vote.leader_id().term() < applied.leader_id.term {
            return Ok(());
        }
        let entries = call.entries.iter().map(|entry| entry.log_id);
        let told = call.prev_log_id.into_iter().chain(entries);
        let told = told.filter(|id| id.index <= applied.index).last();
        let same = |id: LogId| match id.index == applied.index {
            true => id == applied,
            false => self.identity().has_entry(id),
        };
        if told.is_none_or(same) {
            return Ok(());
        }
        let id = self.id();
        let why = format!("manager {id} has applied entry {applied}, which that log lacks");
        self.identity().admission().waits_for(&format!(
            "the leading manager has lost entry {applied}, which a majority had agreed on, and is not followed: if it does not end by \
             itself, stop it"
        ));
        Err(Failure::no(Reason::NotAllowed, why).with(LOST, applied.to_string()))
    }

    /// What another manager says of its tables, if they are of the same cluster.
    pub(super) async fn heed_manager(
        &self,
        manager: u64,
        cluster_id: &[u8],
        tables: Option<v1::TablesVersion>,
    ) {
        let here = self.view().look(Tables::cluster);
        let same = here.is_some() && super::identity::cluster_of(cluster_id) == here;
        if let Some(tables) = tables.filter(|_| same) {
            // Whoever ends for it has told.
            let _ = self
                .heed(to_seen_tables(tables), &format!("manager {manager}"))
                .await;
        }
    }

    pub(super) async fn heed_greeting(&self, met: &GreetResponse) {
        self.heed_manager(met.manager, &met.cluster_id, met.tables)
            .await;
    }

    /// A node knows this manager as one of that cluster, and the folder is of another. Where that one has no namespace yet, the manager
    /// founded it because its own folder is gone.
    pub fn was_of_another_cluster(&self, cluster: ClusterId) {
        if self
            .view()
            .look(|tables| tables.namespaces().next().is_none())
        {
            self.identity().admission().was_of(cluster);
        }
    }

    /// Asks nodes and managers which tables they have seen, and lets this manager stand for election afterwards. Ends with the group.
    pub(super) async fn look_around(self) {
        let asked = join(self.ask_managers(), self.ask_nodes());
        let _ = timeout(LOOK_AROUND, asked).await;
        self.stand_unless_set_back().await;
    }

    async fn ask_managers(&self) {
        let members = self.membership();
        let mut others = self.config().initial_managers.clone();
        let known = members.membership().nodes();
        others.extend(known.map(|(id, node)| (*id, node.clone())));
        others.remove(&self.id());
        // Each answer is heeded there.
        let asking = others
            .iter()
            .map(|(id, node)| self.probe_manager(*id, node, LOOK_AROUND));
        let _: Vec<ProbeResult> = join_all(asking).await;
    }

    async fn ask_nodes(&self) {
        let (cluster, nodes) = self.view().look(|tables| {
            let nodes = tables.nodes();
            let nodes = nodes.filter(|node| node.state != NodeState::Removed);
            let mut nodes: Vec<NodeRow> = nodes.cloned().collect();
            nodes.sort_by_key(|node| node.state != NodeState::Up);
            nodes.truncate(NODES_ASKED);
            (tables.cluster(), nodes)
        });
        let Some(cluster) = cluster else { return };
        let request = ControlRequest {
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
            managers: Some(ManagersVersion::default()),
            ..ControlRequest::default()
        };
        let asking = nodes
            .iter()
            .map(|node| self.ask_node(node, request.clone()));
        join_all(asking).await;
    }

    async fn ask_node(&self, node: &NodeRow, request: ControlRequest) {
        let address = node.internal.seen_from("", &node.site);
        let member = MemberId::Node(node.id);
        let Ok(channel) = self.links().channel(address, Lane::Calls, member) else {
            return;
        };
        // One that is away, or of an earlier version, tells nothing.
        let Ok(answer) = ReplicaClient::new(channel).managers(request).await else {
            return;
        };
        if let Some(tables) = answer.into_inner().tables {
            let who = format!("node {} ({})", node.id, node.name);
            let _ = self.heed(to_seen_tables(tables), &who).await;
        }
    }
}

/// Of whom this manager heard last that he has seen other tables than it knows, until it does.
#[derive(Debug, Default)]
pub(super) struct Doubts(parking_lot::Mutex<Option<Witness>>);

impl Doubts {
    fn raise(&self, witness: Witness) {
        *self.0.lock() = Some(witness);
    }

    /// This manager's tables are as new by now.
    fn end(&self, witness: &Witness) {
        let mut latest = self.0.lock();
        latest.take_if(|known| known.seen == witness.seen);
    }

    fn latest(&self) -> Option<Witness> {
        self.0.lock().clone()
    }
}
