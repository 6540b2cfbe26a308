//! A node's cache of the managers' naming and membership tables, kept up to date by a stream from the managers.
//!
//! The cache may be stale, so no decision relies on it alone. A shard's row only prompts a replica to follow a primary.
//! The replica checks the row against its revision and its promise.

use foldhash::HashMap;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use understudy_etcd::{COMPACTED, TOMBSTONES};
use understudy_proto::{ClientId, NamespaceId, NodeId, ReplicaId, Revision, ShardId};
use understudy_protocol::assignment::Assignment;
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::policy::{
    CompactionRule, ConflictPolicy, DedupRetention, LogHold, LogRetention, ReplicationFormat,
};
use understudy_protocol::record::expiry::SESSIONS_END;
use understudy_protocol::shard::effect::{ClientSession, Clients};
use understudy_protocol::tables::backups::HOLD_BINDINGS;
use understudy_protocol::tables::features::{FEATURE_LEVEL_MAX, level_cap};
use understudy_protocol::tables::recovery::{
    CachedTables, RECOVERY, TablesVersion, recovery_number,
};
use understudy_protocol::tables::{
    AccessTable, Binding, Changed, ClusterSettings, Namespace, NodeRow, NodeState, Reservation,
    SavedTables, Session, SessionState, ShardRow, TableChange, Tables,
};
use understudy_protocol::transaction::Layout;
use understudy_wire::manager_calls::MANAGER_BINDINGS;

/// This node's view of the cluster.
#[derive(Debug, Default)]
pub struct Directory {
    pub revision: Revision,
    by_name: HashMap<String, Arc<Namespace>>,
    by_id: HashMap<NamespaceId, Arc<Namespace>>,
    shards: BTreeMap<ShardId, ShardRow>,
    /// The times at which this process learned of the namespaces that a growth has produced.
    switched_at: HashMap<NamespaceId, Instant>,
    /// The namespaces that are being restored.
    reservations: BTreeMap<NamespaceId, Arc<Reservation>>,
    nodes: BTreeMap<NodeId, NodeRow>,
    /// The client sessions that the tables contain.
    sessions: HashMap<ClientId, KnownSession>,
    /// The registration floor. A client id contains its creation time, and ids up to this time can no longer be
    /// registered. The managers' current value may be higher.
    registration_floor_ms: u64,
    /// The public addresses of the managers, keyed by binding name.
    managers: BTreeMap<String, String>,
    /// The holds on the logs, keyed by binding name.
    log_holds: BTreeMap<String, LogHold>,
    /// The number of the managers' last recovery.
    recovery: u64,
    level_cap: Option<FeatureLevel>,
    settings: ClusterSettings,
    access: AccessTable,
    site: String,
    /// Signals that a shard has another primary, or that a namespace was deleted.
    route_changes: watch::Sender<()>,
    /// Signals any change except those of sessions and of users' bindings.
    table_changes: watch::Sender<()>,
    /// `None` if everything has to be saved.
    unsaved: Option<Unsaved>,
}

/// The changes since the tables were last saved in the data directory.
#[derive(Debug, Default)]
pub struct Unsaved {
    sessions: Vec<ClientId>,
    has_others: bool,
}

/// The minimum interval between two sweeps of the sessions, on the tables' clock.
const FORGET_SESSIONS_EVERY_MS: u64 = 600_000;
/// A switch in a snapshot of the tables may be recent unless it is this old on the tables' clock, which moves in steps.
const OLD_SWITCH_MS: u64 = 3_600_000;

/// The part of a client's session that a node needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownSession {
    pub open: bool,
    pub revision: Revision,
    /// The identity that opened the session, if known.
    pub owner: Option<Box<str>>,
}

impl From<Session> for KnownSession {
    fn from(session: Session) -> KnownSession {
        KnownSession {
            open: session.state == SessionState::Open,
            owner: session.owner,
            revision: session.revision,
        }
    }
}

/// The directory behind the `Clients` trait, through which the shards' threads query it.
pub struct KnownClients {
    pub directory: Arc<RwLock<Directory>>,
    /// The name of the namespace that etcd clients compact, and its rule.
    pub compaction: (&'static str, CompactionRule),
}

impl Clients for KnownClients {
    fn session(&self, client: ClientId) -> ClientSession {
        self.directory.read().client_session(client)
    }

    fn is_registered_after(&self, client: ClientId, revision: Revision) -> bool {
        self.directory
            .read()
            .session(client)
            .is_some_and(|it| it.open && it.revision > revision)
    }

    fn revision(&self) -> Revision {
        self.directory.read().revision
    }

    fn dedup_retention(&self, shard: ShardId) -> DedupRetention {
        self.directory.read().dedup_retention(shard)
    }

    fn conflict_policy(&self, shard: ShardId) -> ConflictPolicy {
        let directory = self.directory.read();
        let namespace = directory.namespace_of(shard);
        namespace.map_or(ConflictPolicy::default(), |namespace| {
            namespace.settings.conflicts
        })
    }

    fn replication_format(&self, shard: ShardId) -> ReplicationFormat {
        let directory = self.directory.read();
        let namespace = directory.namespace_of(shard);
        namespace.map_or(ReplicationFormat::default(), |namespace| {
            namespace.settings.replication_format
        })
    }

    fn log_retention(&self, shard: ShardId) -> LogRetention {
        let directory = self.directory.read();
        let namespace = directory.namespace_of(shard);
        namespace.map_or(LogRetention::default(), |it| it.log_retention())
    }

    fn log_holds(&self, shard: ShardId) -> Vec<LogHold> {
        let directory = self.directory.read();
        let namespace = || directory.shard(shard).map(|row| row.namespace);
        let holds = directory.log_holds.values().copied();
        holds
            .filter(|hold| hold.namespace.is_none() || hold.namespace == namespace())
            .collect()
    }

    fn compaction_rule(&self, shard: ShardId) -> Option<CompactionRule> {
        let (directory, (name, rule)) = (self.directory.read(), self.compaction);
        let namespace = directory.namespace_of(shard)?;
        let is_enabled = directory.settings.feature_level.has(Feature::EtcdAtScale);
        (is_enabled && namespace.name == name && namespace.is_distribution()).then_some(rule)
    }

    /// The namespace's name does not matter, because a restore can change it.
    fn is_tied_to_position(&self, key: &[u8]) -> bool {
        [TOMBSTONES, COMPACTED].contains(&key)
    }

    /// A shard whose namespace is unknown counts as paused, because a deletion cannot be taken back.
    fn is_expiry_paused(&self, shard: ShardId) -> bool {
        let directory = self.directory.read();
        let namespace = directory.namespace_of(shard);
        namespace.is_none_or(|namespace| namespace.settings.expiry_paused)
    }

    /// A namespace enters the directory before the rows of its shards, and leaves after them.
    fn layout(&self, shard: ShardId) -> Option<Layout> {
        Some(self.directory.read().namespace_of(shard)?.layout())
    }

    fn has_transactions(&self, shard: ShardId) -> bool {
        let directory = self.directory.read();
        let namespace = directory.namespace_of(shard);
        namespace.is_some_and(|namespace| namespace.has_transactions())
    }

    fn is_heir(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let directory = self.directory.read();
        let row = directory.shard(shard);
        row.is_some_and(|row| row.heirs.contains(&replica))
    }

    fn is_distribution(&self, shard: ShardId) -> bool {
        let directory = self.directory.read();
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

    pub fn namespace_id(&self, name: &str) -> Option<NamespaceId> {
        self.by_name.get(name).map(|namespace| namespace.id)
    }

    pub fn namespaces(&self) -> impl Iterator<Item = &Arc<Namespace>> {
        self.by_name.values()
    }

    pub fn reservations(&self) -> impl Iterator<Item = &Arc<Reservation>> {
        self.reservations.values()
    }

    pub fn has_namespace(&self, id: NamespaceId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the time at which this process learned of the growth that has produced the namespace.
    pub fn switched_at(&self, id: NamespaceId) -> Option<Instant> {
        self.switched_at.get(&id).copied()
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

    pub fn running_nodes(&self) -> Vec<NodeId> {
        let running = self
            .nodes()
            .filter(|it| matches!(it.state, NodeState::Up | NodeState::Draining));
        running.map(|it| it.id).collect()
    }

    pub fn nodes(&self) -> impl Iterator<Item = &NodeRow> {
        self.nodes.values()
    }

    /// Returns the session, if the tables contain it.
    pub fn session(&self, client: ClientId) -> Option<&KnownSession> {
        self.sessions.get(&client)
    }

    /// Caches a session that the managers have just registered. An existing entry from the stream is newer, and is
    /// kept.
    pub fn cache_session(&mut self, client: ClientId, session: Session) {
        self.sessions
            .entry(client)
            .or_insert_with(|| session.into());
    }

    /// Returns the state of the client's session. A session that is not in the tables and can no longer be registered
    /// has ended. Keyed ids and time marks have no session, so they never count as ended.
    pub fn client_session(&self, client: ClientId) -> ClientSession {
        if client >= SESSIONS_END {
            return ClientSession::Unknown;
        }
        match self.session(client).map(|session| session.open) {
            Some(true) => ClientSession::Open,
            Some(false) => ClientSession::Ended,
            None if client.unix_ms() <= self.registration_floor_ms => ClientSession::Ended,
            None => ClientSession::Unknown,
        }
    }

    /// Whether the registration floor has risen enough to justify a sweep of all sessions.
    pub fn may_forget_sessions(&self, floor_ms: u64) -> bool {
        floor_ms >= self.registration_floor_ms + FORGET_SESSIONS_EVERY_MS
    }

    /// Drops ended sessions that can no longer be registered. The managers drop them too, without publishing a change.
    /// `floor_ms` must come from tables that this directory already has, so that an unknown client below it has
    /// certainly ended.
    pub fn forget_sessions(&mut self, floor_ms: u64) {
        self.registration_floor_ms = self.registration_floor_ms.max(floor_ms);
        let floor_ms = self.registration_floor_ms;
        self.sessions
            .retain(|client, session| session.open || client.unix_ms() > floor_ms);
    }

    /// Returns the dedup retention of the shard's namespace.
    pub fn dedup_retention(&self, shard: ShardId) -> DedupRetention {
        let namespace = self.namespace_of(shard);
        namespace.map_or(DedupRetention::default(), |namespace| {
            namespace.settings.dedup_retention()
        })
    }

    fn namespace_of(&self, shard: ShardId) -> Option<&Arc<Namespace>> {
        self.by_id.get(&self.shards.get(&shard)?.namespace)
    }

    /// Returns the cluster-wide settings.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// Returns the permissions.
    pub fn access(&self) -> &AccessTable {
        &self.access
    }

    /// Returns the public addresses of the managers.
    pub fn managers(&self) -> Vec<String> {
        self.managers.values().cloned().collect()
    }

    /// Returns the version of the cached tables.
    pub fn version(&self) -> TablesVersion {
        TablesVersion {
            recovery: self.recovery,
            revision: self.revision,
        }
    }

    fn on_binding(&mut self, name: String, binding: Option<&Binding>) {
        if name == FEATURE_LEVEL_MAX {
            self.level_cap = binding.and_then(level_cap);
        }
        if name == RECOVERY {
            self.recovery = recovery_number(binding);
        }
        if name.starts_with(HOLD_BINDINGS) {
            match binding.and_then(|binding| LogHold::of_binding(&name, binding)) {
                Some((_, hold)) => self.log_holds.insert(name.clone(), hold),
                None => self.log_holds.remove(&name),
            };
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

    /// Whether the shard is gone, or has a primary on another node than `primary`.
    pub fn is_replaced(&self, shard: ShardId, primary: NodeId) -> bool {
        let row = self.shards.get(&shard);
        row.is_none_or(|row| row.primary.is_some_and(|it| it.node != primary))
    }

    /// Subscribes to changes of primaries and to deletions of namespaces.
    pub fn route_changes(&self) -> watch::Receiver<()> {
        self.route_changes.subscribe()
    }

    /// Subscribes to all changes that can affect a route.
    pub fn table_changes(&self) -> watch::Receiver<()> {
        self.table_changes.subscribe()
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

    /// Returns the internal addresses of the other nodes. Nodes that are up come first.
    pub fn peer_addresses(&self, me: NodeId) -> Vec<String> {
        let mut others: Vec<&NodeRow> = self.nodes.values().filter(|n| n.id != me).collect();
        others.sort_by_key(|other| other.state != NodeState::Up);
        let address = |other: &&NodeRow| self.internal_address(other.id);
        others.iter().filter_map(address).collect()
    }

    /// Returns the node's public address for a caller at `site`.
    pub fn public_address(&self, node: NodeId, site: &str) -> Option<String> {
        let entry = self.nodes.get(&node)?;
        Some(entry.public.seen_from(site, &entry.site).to_string())
    }

    /// Returns whether the operator keeps the feature level below `level`.
    pub fn is_capped_below(&self, level: FeatureLevel) -> bool {
        self.level_cap.is_some_and(|cap| cap < level)
    }

    pub fn site(&self) -> &str {
        &self.site
    }

    /// Exports the cache, for new managers that rebuild their tables. Returns `None` if no tables have arrived yet.
    pub fn export(&self) -> Option<CachedTables> {
        (self.revision > Revision::ZERO).then(|| self.export_with(self.sessions.iter(), true))
    }

    pub fn take_unsaved(&mut self) -> Option<Unsaved> {
        self.unsaved.replace(Unsaved::default())
    }

    /// Exports the sessions that have changed. The other tables and the `settings` are left out unless one has changed.
    pub fn export_changes(&self, unsaved: &Unsaved) -> CachedTables {
        const FORGOTTEN: &KnownSession = &KnownSession {
            open: false,
            revision: Revision::ZERO,
            owner: None,
        };
        let clients = unsaved.sessions.iter();
        let sessions = clients.map(|client| (client, self.session(*client).unwrap_or(FORGOTTEN)));
        self.export_with(sessions, unsaved.has_others)
    }

    fn export_with<'a>(
        &self,
        sessions: impl Iterator<Item = (&'a ClientId, &'a KnownSession)> + Clone,
        with_others: bool,
    ) -> CachedTables {
        let tables = CachedTables {
            recovery: self.recovery,
            revision: self.revision,
            sessions: sessions.clone().map(|(c, s)| (*c, s.open)).collect(),
            owners: sessions
                .filter_map(|(c, s)| Some((*c, s.owner.clone()?)))
                .collect(),
            registration_floor_ms: self.registration_floor_ms,
            ..CachedTables::default()
        };
        if !with_others {
            return tables;
        }
        let manager = |name: &String| name.strip_prefix(MANAGER_BINDINGS)?.parse().ok();
        CachedTables {
            settings: Some(self.settings.clone()),
            nodes: self.nodes.values().cloned().collect(),
            namespaces: self.by_id.values().map(|n| Namespace::clone(n)).collect(),
            shards: self
                .shards()
                .map(|(shard, row)| (shard, row.clone()))
                .collect(),
            managers: self.managers.keys().filter_map(manager).collect(),
            access: Some(self.access.clone()),
            ..tables
        }
    }

    /// Returns the tables that are needed to restore a namespace with this one shard. Any reader of the namespace may
    /// see them, so they have no grants and no open sessions. The ended sessions keep old requests from running again.
    pub fn saved_tables(&self, shard: ShardId) -> Option<SavedTables> {
        let ended = self.sessions.iter().filter(|(_, session)| !session.open);
        Some(SavedTables {
            revision: self.revision,
            feature_level: self.settings.feature_level,
            namespaces: vec![Namespace::clone(self.namespace_of(shard)?)],
            shards: vec![(shard, self.shard(shard)?.clone())],
            sessions: ended.map(|(client, _)| (*client, false)).collect(),
            registration_floor_ms: self.registration_floor_ms,
            ..SavedTables::default()
        })
    }

    /// Replaces the cache with a snapshot of the tables. Returns all shards in the snapshot, and those that it removed.
    pub fn replace(&mut self, tables: &Tables) -> Vec<ShardId> {
        self.unsaved = None;
        let version = tables.version();
        (self.recovery, self.revision) = (version.recovery, version.revision);
        let namespaces = tables
            .namespaces()
            .map(|n| (n.name.clone(), Arc::new(n.clone())));
        self.by_name = namespaces.collect();
        self.switched_at
            .retain(|id, _| tables.namespace(*id).is_some());
        for namespace in tables.namespaces() {
            let switch = namespace.earlier.last();
            if switch.is_some_and(|it| tables.clock_ms() < it.ended_ms + OLD_SWITCH_MS) {
                let at = self.switched_at.entry(namespace.id);
                at.or_insert_with(Instant::now);
            }
        }
        let namespaces = self.by_name.values();
        self.by_id = namespaces.map(|n| (n.id, n.clone())).collect();
        let removed: Vec<ShardId> = self
            .shards
            .keys()
            .filter(|shard| tables.shard(**shard).is_none())
            .copied()
            .collect();
        self.shards = tables.shards().clone();
        let reservations = tables.pending_restores().map(|it| it.reservation.clone());
        self.reservations = reservations
            .map(|it| (it.namespace.id, Arc::new(it)))
            .collect();
        self.managers.clear();
        self.level_cap = tables.feature_level_max();
        self.log_holds.clear();
        for prefix in [MANAGER_BINDINGS, HOLD_BINDINGS] {
            for (name, binding) in tables.bindings(prefix.trim_end_matches('/')) {
                self.on_binding(name.to_string(), Some(binding));
            }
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
        self.route_changes.send_replace(());
        self.table_changes.send_replace(());
        self.shards.keys().copied().chain(removed).collect()
    }

    /// Applies one change. Returns the shard whose row changed, if any.
    pub fn apply(&mut self, change: TableChange) -> Option<ShardId> {
        self.revision = self.revision.max(change.revision);
        match &change.what {
            Changed::Session(client, _) => {
                if let Some(unsaved) = &mut self.unsaved {
                    unsaved.sessions.push(*client);
                }
            }
            Changed::Bound(name, _) | Changed::Unbound(name)
                if !name.starts_with(MANAGER_BINDINGS) => {}
            _ => {
                if let Some(unsaved) = &mut self.unsaved {
                    unsaved.has_others = true;
                }
                self.table_changes.send_replace(());
            }
        }
        match change.what {
            Changed::Shard(shard, entry) => {
                if self.primary(shard) != entry.primary.map(|primary| primary.node) {
                    self.route_changes.send_replace(());
                }
                self.shards.insert(shard, *entry);
                return Some(shard);
            }
            Changed::ShardDeleted(shard) => {
                self.shards.remove(&shard);
                self.route_changes.send_replace(());
                return Some(shard);
            }
            Changed::Node(node) => {
                self.nodes.insert(node.id, *node);
            }
            Changed::Namespace(namespace) => {
                let namespace = Arc::new(*namespace);
                let known = self.by_id.insert(namespace.id, namespace.clone());
                if known.is_none() && !namespace.earlier.is_empty() {
                    self.switched_at.insert(namespace.id, Instant::now());
                }
                self.by_name.insert(namespace.name.clone(), namespace);
            }
            Changed::NamespaceDeleted(id) => {
                self.by_id.remove(&id);
                self.switched_at.remove(&id);
                self.by_name.retain(|_, namespace| namespace.id != id);
                self.route_changes.send_replace(());
            }
            Changed::Restore(id, Some(reservation)) => {
                self.reservations.insert(id, reservation.into());
            }
            Changed::Restore(id, None) => {
                self.reservations.remove(&id);
            }
            Changed::Session(client, session) => {
                self.sessions.insert(client, session.into());
            }
            Changed::Bound(name, binding) => self.on_binding(name, Some(&binding)),
            Changed::Unbound(name) => self.on_binding(name, None),
            Changed::Settings(settings) => self.settings = *settings,
            Changed::Access(update) => self.access.apply(&update, change.revision),
        }
        None
    }

    /// Returns the shard's assignment from the viewpoint of replica `me`.
    pub fn assignment(&self, shard: ShardId, me: ReplicaId) -> Option<Assignment> {
        Some(self.shards.get(&shard)?.assignment(me))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ended_session_is_dropped_once_below_the_registration_floor() {
        let floor_ms = FORGET_SESSIONS_EVERY_MS;
        let [open, ended] = [1, 2].map(|n| ClientId::from_parts(floor_ms, n));
        let ended_above = ClientId::from_parts(floor_ms + 1, 3);
        let mut directory = Directory::default();
        for (client, open) in [(open, true), (ended, false), (ended_above, false)] {
            let session = KnownSession {
                revision: Revision::ZERO,
                open,
                owner: None,
            };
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
