//! A node's copy of the naming and membership tables, as the managers' stream brings it.
//!
//! It may be behind; nothing is decided by it alone. A row makes a replica follow, and the replica judges by revision and
//! promise.

use parking_lot::RwLock;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use understudy_ports::wire::manager_calls::MANAGER_BINDINGS;
use understudy_proto::{ClientId, CopyId, NamespaceId, NodeId, Revision, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::policy::{
    ConflictPolicy, DedupRetention, LogRetention, ReplicationFormat,
};
use understudy_protocol::shard::effect::{ClientSession, Clients};
use understudy_protocol::tables::recovery::{
    KnownTables, Led, RECOVERY, TablesVersion, recovery_bound,
};
use understudy_protocol::tables::{
    AccessTable, Binding, Changed, ClusterSettings, Namespace, NodeRow, NodeState, Session,
    SessionState, ShardRow, TableChange, Tables,
};

/// What the node knows of the cluster.
#[derive(Debug, Default)]
pub struct Directory {
    pub revision: Revision,
    by_name: HashMap<String, Arc<Namespace>>,
    by_id: HashMap<NamespaceId, Arc<Namespace>>,
    shards: BTreeMap<ShardId, ShardRow>,
    nodes: BTreeMap<NodeId, NodeRow>,
    /// Those that the tables know.
    sessions: HashMap<ClientId, KnownSession>,
    /// As in the tables that were read whole; later ones have at least this.
    registration_floor_ms: u64,
    /// Public addresses of the managers, by the name of the binding that tells them.
    managers: BTreeMap<String, String>,
    /// The number of the managers' last recovery.
    recovery: u64,
    settings: ClusterSettings,
    access: AccessTable,
    site: String,
}

/// Between two looks through all sessions, by the tables' clock.
const FORGET_SESSIONS_EVERY_MS: u64 = 600_000;

/// What a node has to know of a client's session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownSession {
    pub open: bool,
    /// Who opened it, if that is known.
    pub owner: Option<Box<str>>,
}

impl From<Session> for KnownSession {
    fn from(session: Session) -> KnownSession {
        KnownSession {
            open: session.state == SessionState::Open,
            owner: session.owner,
        }
    }
}

/// What the shards' threads ask of it.
pub struct KnownClients(pub Arc<RwLock<Directory>>);

impl Clients for KnownClients {
    fn session(&self, client: ClientId) -> ClientSession {
        self.0.read().client_session(client)
    }

    fn revision(&self) -> Revision {
        self.0.read().revision
    }

    fn dedup_retention(&self, shard: ShardId) -> DedupRetention {
        self.0.read().dedup_retention(shard)
    }

    fn conflict_policy(&self, shard: ShardId) -> ConflictPolicy {
        let directory = self.0.read();
        let namespace = directory.namespace_of(shard);
        namespace.map_or(ConflictPolicy::default(), |namespace| {
            namespace.settings.conflicts
        })
    }

    fn replication_format(&self, shard: ShardId) -> ReplicationFormat {
        let directory = self.0.read();
        let namespace = directory.namespace_of(shard);
        namespace.map_or(ReplicationFormat::default(), |namespace| {
            namespace.settings.replication_format
        })
    }

    fn log_retention(&self, shard: ShardId) -> LogRetention {
        let directory = self.0.read();
        let namespace = directory.namespace_of(shard);
        namespace.map_or(LogRetention::default(), |namespace| {
            namespace.settings.log_retention()
        })
    }

    fn is_distribution(&self, shard: ShardId) -> bool {
        let directory = self.0.read();
        let namespace = directory.namespace_of(shard);
        namespace.is_some_and(|namespace| namespace.is_distribution())
    }
}

impl Directory {
    pub fn new(site: String) -> Directory {
        Directory {
            site,
            ..Directory::default()
        }
    }

    pub fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        self.by_name.get(name).cloned()
    }

    pub fn namespaces(&self) -> impl Iterator<Item = &Arc<Namespace>> {
        self.by_name.values()
    }

    pub fn has_namespace(&self, id: NamespaceId) -> bool {
        self.by_id.contains_key(&id)
    }

    pub fn shard(&self, shard: ShardId) -> Option<&ShardRow> {
        self.shards.get(&shard)
    }

    pub fn shards(&self) -> impl Iterator<Item = (ShardId, &ShardRow)> {
        self.shards.iter().map(|(shard, entry)| (*shard, entry))
    }

    pub fn node(&self, node: NodeId) -> Option<&NodeRow> {
        self.nodes.get(&node)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &NodeRow> {
        self.nodes.values()
    }

    /// The session, if the tables have it.
    pub fn session(&self, client: ClientId) -> Option<&KnownSession> {
        self.sessions.get(&client)
    }

    /// The managers registered it. What the stream told of it meanwhile is newer.
    pub fn know_session(&mut self, client: ClientId, session: Session) {
        self.sessions
            .entry(client)
            .or_insert_with(|| session.into());
    }

    /// How the client's session stands. One that the tables do not have and that could not be registered any more has ended.
    pub fn client_session(&self, client: ClientId) -> ClientSession {
        match self.session(client).map(|session| session.open) {
            Some(true) => ClientSession::Open,
            Some(false) => ClientSession::Ended,
            None if client.unix_ms() <= self.registration_floor_ms => ClientSession::Ended,
            None => ClientSession::Unknown,
        }
    }

    /// Whether the floor has risen enough to look through all sessions.
    pub fn may_forget_sessions(&self, floor_ms: u64) -> bool {
        floor_ms >= self.registration_floor_ms + FORGET_SESSIONS_EVERY_MS
    }

    /// The managers forget those that ended when nobody can register them any more, and tell nobody of it. `floor_ms`: of tables that
    /// this directory has already, so that whoever is unknown below it has ended.
    pub fn forget_sessions(&mut self, floor_ms: u64) {
        self.registration_floor_ms = self.registration_floor_ms.max(floor_ms);
        let floor_ms = self.registration_floor_ms;
        self.sessions
            .retain(|client, session| session.open || client.unix_ms() > floor_ms);
    }

    /// Which outcomes the shard's namespace keeps.
    pub fn dedup_retention(&self, shard: ShardId) -> DedupRetention {
        let namespace = self.namespace_of(shard);
        namespace.map_or(DedupRetention::default(), |namespace| {
            namespace.settings.dedup_retention()
        })
    }

    fn namespace_of(&self, shard: ShardId) -> Option<&Arc<Namespace>> {
        self.by_id.get(&self.shards.get(&shard)?.namespace)
    }

    /// What holds for the whole cluster.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Who may do what.
    pub fn access(&self) -> &AccessTable {
        &self.access
    }

    /// Public addresses of the managers.
    pub fn managers(&self) -> Vec<String> {
        self.managers.values().cloned().collect()
    }

    /// Which tables these are.
    pub fn version(&self) -> TablesVersion {
        TablesVersion {
            recovery: self.recovery,
            revision: self.revision,
        }
    }

    fn bound(&mut self, name: String, binding: Option<&Binding>) {
        if name == RECOVERY {
            self.recovery = recovery_bound(binding);
        }
        if !name.starts_with(MANAGER_BINDINGS) {
            return;
        }
        match binding.and_then(|binding| binding.endpoints.first()) {
            Some(address) => self.managers.insert(name, address.clone()),
            None => self.managers.remove(&name),
        };
    }

    pub fn primary(&self, shard: ShardId) -> Option<NodeId> {
        self.shards.get(&shard)?.primary.map(|primary| primary.node)
    }

    pub fn internal_address(&self, node: NodeId) -> Option<String> {
        let entry = self.nodes.get(&node)?;
        Some(
            entry
                .internal
                .seen_from(&self.site, &entry.site)
                .to_string(),
        )
    }

    /// Internal addresses of other nodes, those that are up first.
    pub fn others_to_ask(&self, me: NodeId) -> Vec<String> {
        let mut others: Vec<&NodeRow> = self.nodes.values().filter(|n| n.id != me).collect();
        others.sort_by_key(|other| other.state != NodeState::Up);
        let address = |other: &&NodeRow| self.internal_address(other.id);
        others.iter().filter_map(address).collect()
    }

    /// The public address as a caller of that site uses it.
    pub fn public_address(&self, node: NodeId, site: &str) -> Option<String> {
        let entry = self.nodes.get(&node)?;
        Some(entry.public.seen_from(site, &entry.site).to_string())
    }

    pub fn site(&self) -> &str {
        &self.site
    }

    /// All of it, for managers that have to begin anew. `None`: no table arrived yet.
    pub fn known(&self) -> Option<KnownTables> {
        let manager = |name: &String| name.strip_prefix(MANAGER_BINDINGS)?.parse().ok();
        let shards = self.shards.iter();
        (self.revision > Revision::ZERO).then(|| KnownTables {
            recovery: self.recovery,
            revision: self.revision,
            led: Led::default(),
            settings: Some(self.settings.clone()),
            nodes: self.nodes.values().cloned().collect(),
            namespaces: self.by_id.values().map(|n| Namespace::clone(n)).collect(),
            shards: shards.map(|(shard, row)| (*shard, row.clone())).collect(),
            sessions: self.sessions.iter().map(|(c, s)| (*c, s.open)).collect(),
            owners: (self.sessions.iter())
                .filter_map(|(client, session)| Some((*client, session.owner.clone()?)))
                .collect(),
            registration_floor_ms: self.registration_floor_ms,
            managers: self.managers.keys().filter_map(manager).collect(),
            access: Some(self.access.clone()),
        })
    }

    /// All tables anew. Gives the shards whose rows there are.
    pub fn replace(&mut self, tables: &Tables) -> Vec<ShardId> {
        let version = tables.version();
        (self.recovery, self.revision) = (version.recovery, version.revision);
        let namespaces = tables
            .namespaces()
            .map(|n| (n.name.clone(), Arc::new(n.clone())));
        self.by_name = namespaces.collect();
        let namespaces = self.by_name.values();
        self.by_id = namespaces.map(|n| (n.id, n.clone())).collect();
        let gone: Vec<ShardId> = self
            .shards
            .keys()
            .filter(|shard| tables.shard(**shard).is_none())
            .copied()
            .collect();
        self.shards = tables.shards().clone();
        self.managers.clear();
        for (name, binding) in tables.bindings(MANAGER_BINDINGS.trim_end_matches('/')) {
            self.bound(name.to_string(), Some(binding));
        }
        self.nodes = tables.nodes().map(|node| (node.id, node.clone())).collect();
        self.settings = tables.settings().clone();
        self.access = tables.access().clone();
        self.registration_floor_ms = tables.registration_floor_ms();
        self.sessions = tables
            .sessions()
            .iter()
            .map(|(id, session)| (*id, session.clone().into()))
            .collect();
        self.shards.keys().copied().chain(gone).collect()
    }

    /// Takes one change. Gives the shard whose row it was.
    pub fn change(&mut self, change: TableChange) -> Option<ShardId> {
        self.revision = self.revision.max(change.revision);
        match change.what {
            Changed::Shard(shard, entry) => {
                self.shards.insert(shard, entry);
                return Some(shard);
            }
            Changed::ShardDeleted(shard) => {
                self.shards.remove(&shard);
                return Some(shard);
            }
            Changed::Node(node) => {
                self.nodes.insert(node.id, node);
            }
            Changed::Namespace(namespace) => {
                let namespace = Arc::new(namespace);
                self.by_id.insert(namespace.id, namespace.clone());
                self.by_name.insert(namespace.name.clone(), namespace);
            }
            Changed::NamespaceDeleted(id) => {
                self.by_id.remove(&id);
                self.by_name.retain(|_, namespace| namespace.id != id);
            }
            Changed::Session(client, session) => {
                self.sessions.insert(client, session.into());
            }
            Changed::Bound(name, binding) => self.bound(name, Some(&binding)),
            Changed::Unbound(name) => self.bound(name, None),
            Changed::Settings(settings) => self.settings = settings,
            Changed::Access(update) => self.access.take(&update, change.revision),
        }
        None
    }

    /// A shard's row as a replica needs it.
    pub fn assignment(&self, shard: ShardId, me: CopyId) -> Option<Assignment> {
        Some(self.shards.get(&shard)?.assignment(me))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_ended_is_forgotten_once_nobody_can_open_it_again() {
        let floor_ms = FORGET_SESSIONS_EVERY_MS;
        let [open, ended] = [1, 2].map(|n| ClientId::from_parts(floor_ms, n));
        let ended_above = ClientId::from_parts(floor_ms + 1, 3);
        let mut directory = Directory::default();
        for (client, open) in [(open, true), (ended, false), (ended_above, false)] {
            let session = KnownSession { open, owner: None };
            directory.sessions.insert(client, session);
        }
        assert!(directory.may_forget_sessions(floor_ms));
        directory.forget_sessions(floor_ms);
        assert!(!directory.may_forget_sessions(floor_ms + 1));
        let kept = [open, ended, ended_above].map(|client| directory.session(client).is_some());
        assert_eq!(kept, [true, false, true]);
        assert_eq!(directory.client_session(ended), ClientSession::Ended);
    }
}
