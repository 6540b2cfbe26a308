//! Per-client limits at a port. Each address, and with TLS also each certificate, has a *share*: a limit on its
//! connections, pending requests and their bytes. A client that exceeds its share is refused, and other clients are
//! unaffected.
//!
//! Members of the cluster have no such limits, because they work for all clients. But everybody has accounts in the
//! [pool](crate::memory::pool) of memory. Counters are updated once per connection,
//! call and stream message, not for each request in a stream, and only connections of the same client share them.

mod call;

pub use call::{Call, Relayed, Unsent};

use crate::admin::LimitUsage;
use crate::config::PerClient;
use crate::memory::pool::{Accounts, Borrower};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use understudy_proto::failure::{Failure, Reason};

/// The `user-agent` prefix that identifies a member of the cluster in plaintext. With TLS, the certificate identifies
/// it.
pub const MEMBER: &str = "understudy-member";

/// The metadata key of a refusal that names the limit which the client has reached.
pub const BOUND: &str = "bound";

/// The header with which a member asks for a response only if it is small. The refusal of another one has the size under the same
/// key in its metadata.
pub const SMALL_RESPONSE: &str = "understudy-small-response";

/// The header with which a member says that its caller [holds much memory](Call::is_heavy).
pub const HEAVY_CLIENT: &str = "understudy-heavy-client";

/// A limited resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Limit {
    Connections,
    Requests,
    Bytes,
}

impl Limit {
    const ALL: [Limit; 3] = [Limit::Connections, Limit::Requests, Limit::Bytes];

    /// The name of the limit, which is also the name of its setting.
    fn name(self) -> &'static str {
        match self {
            Limit::Connections => "connections",
            Limit::Requests => "requests",
            Limit::Bytes => "bytes",
        }
    }

    fn description(self) -> &'static str {
        match self {
            Limit::Connections => "connections",
            Limit::Requests => "requests without an answer",
            Limit::Bytes => "bytes of requests without an answer, or of answers not sent yet",
        }
    }
}

/// The refusal counters of a process, by limit. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Refusals(Family<Vec<(&'static str, &'static str)>, Counter>);

impl Refusals {
    pub fn register(&self, registry: &mut Registry) {
        for bound in Limit::ALL {
            self.count(bound, 0);
        }
        registry.register(
            "client_refusals",
            "Connections, calls and stream messages that were refused because their client had reached a per-client limit",
            self.0.clone(),
        );
    }

    fn count(&self, bound: Limit, amount: u64) {
        let counter = self.0.get_or_create(&vec![("bound", bound.name())]);
        counter.inc_by(amount);
    }
}

/// The shares of one port.
#[derive(Debug)]
pub struct Shares {
    limits: PerClient,
    refusals: Refusals,
    table: Mutex<ShareTable>,
}

#[derive(Debug, Default)]
struct ShareTable {
    /// The shares by address or certificate name. A share is dropped with its last connection and request.
    shares: HashMap<String, Weak<Share>>,
    /// The table size at which dropped shares are removed.
    prune_at: usize,
}

/// The current usage of one client.
#[derive(Debug)]
struct Share {
    client: String,
    /// All open connections, including those whose calls are all refused.
    open_connections: AtomicU64,
    used: [AtomicU64; Limit::ALL.len()],
    /// Whether a refusal of this client was logged.
    warned: AtomicBool,
    accounts: Arc<Accounts>,
}

impl Shares {
    /// `connections_max` is the port's total limit. One client never gets more than three quarters of it.
    pub fn new(settings: &PerClient, connections_max: usize, refusals: &Refusals) -> Arc<Shares> {
        let limits = PerClient {
            connections: settings.connections.min(connections_max as u64 * 3 / 4),
            ..settings.clone()
        };
        Arc::new(Shares {
            limits,
            refusals: refusals.clone(),
            table: Mutex::default(),
        })
    }

    /// Returns the open connections of all clients, and those of the client that has the most.
    pub fn connections(&self, connections_max: usize) -> Vec<LimitUsage> {
        let (mut all, mut most) = (0, 0);
        for share in self.table.lock().shares.values().filter_map(Weak::upgrade) {
            all += share.open_connections.load(Relaxed) as usize;
            most = most.max(share.used[Limit::Connections as usize].load(Relaxed) as usize);
        }
        vec![
            ("connections", all, connections_max),
            ("client_connections", most, self.limits.connections as usize),
        ]
    }

    fn limit(&self, bound: Limit) -> u64 {
        match bound {
            Limit::Connections => self.limits.connections,
            Limit::Requests => self.limits.requests,
            Limit::Bytes => self.limits.bytes,
        }
    }

    /// The number of connections beyond the limit that stay open, so that they can be sent an error or turn out to
    /// belong to a member.
    fn overflow_max(&self) -> u64 {
        (self.limits.connections / 8).max(1)
    }

    /// Registers a new connection. Returns `None` if it must be closed at once, because even the overflow is used up.
    pub fn connect(self: &Arc<Shares>, from: IpAddr) -> Option<Arc<ConnectionSlot>> {
        let address = self.share_of(network(from).to_string(), false);
        let open_count = address.open_connections.fetch_add(1, Relaxed);
        if open_count >= self.limits.connections + self.overflow_max() {
            address.open_connections.fetch_sub(1, Relaxed);
            self.refuse(&address, Limit::Connections);
            return None;
        }
        Some(Arc::new(ConnectionSlot {
            shares: self.clone(),
            address,
            caller: OnceLock::new(),
            admitted: Mutex::new(false),
            memory: OnceLock::new(),
        }))
    }

    fn share_of(&self, client: String, is_member: bool) -> Arc<Share> {
        let mut table = self.table.lock();
        if let Some(share) = table.shares.get(&client).and_then(Weak::upgrade) {
            return share;
        }
        if table.shares.len() >= table.prune_at {
            table.shares.retain(|_, share| share.strong_count() > 0);
            table.prune_at = 2 * table.shares.len() + 64;
        }
        let share = Arc::new(Share {
            client: client.clone(),
            open_connections: AtomicU64::new(0),
            used: Default::default(),
            warned: AtomicBool::new(false),
            accounts: Accounts::new(is_member),
        });
        table.shares.insert(client, Arc::downgrade(&share));
        share
    }

    fn refuse(&self, share: &Share, bound: Limit) -> Failure {
        self.refusals.count(bound, 1);
        let (who, most) = (&share.client, self.limit(bound));
        let (name, what) = (bound.name(), bound.description());
        if !share.warned.swap(true, Relaxed) {
            tracing::warn!(
                who,
                bound = name,
                most,
                "per-client limit reached: refusing requests"
            );
        }
        let why = format!(
            "{who} has {most} {what} here, which is the limit for one client (per_client.{name}): retry later"
        );
        let failure = Failure::no(Reason::Overloaded, why);
        failure.with(BOUND, name).with("limit", most.to_string())
    }
}

/// Maps an IPv6 address to its /64 network, because one machine can own all of its addresses.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => {
            let network = u128::from(address) & !u128::from(u64::MAX);
            IpAddr::V6(Ipv6Addr::from(network))
        }
    }
}

/// The kind of process at the other end of a connection.
#[derive(Debug)]
pub enum PeerKind {
    /// A manager, a node or an agent.
    Member,
    /// A client, with the name in its certificate if it presented one.
    Client(Option<String>),
}

#[derive(Debug)]
enum CallerShare {
    /// A member, with the share that has its accounts.
    Member(Arc<Share>),
    /// A client, with the share of its certificate.
    Client(Option<Arc<Share>>),
}

/// The accounting of one connection. It lives until the connection and its last request have ended.
#[derive(Debug)]
pub struct ConnectionSlot {
    shares: Arc<Shares>,
    address: Arc<Share>,
    /// Determined at the first call.
    caller: OnceLock<CallerShare>,
    /// Whether the connection is within its client's connection limit. If it is not, each call tries again to admit it.
    admitted: Mutex<bool>,
    memory: OnceLock<Borrower>,
}

impl ConnectionSlot {
    /// Begins a call. `identify` runs only for the connection's first call.
    pub fn call(
        self: &Arc<ConnectionSlot>,
        identify: impl FnOnce() -> PeerKind,
    ) -> Result<Call, Failure> {
        self.caller.get_or_init(|| self.classify(identify()));
        let mut admitted = self.admitted.lock();
        if !*admitted {
            self.acquire(Limit::Connections, 1)?;
            *admitted = true;
        }
        drop(admitted);
        self.acquire(Limit::Requests, 1)?;
        Ok(Call::new(self.clone()))
    }

    fn classify(&self, peer: PeerKind) -> CallerShare {
        let share_of = |name, is_member| self.shares.share_of(name, is_member);
        match peer {
            PeerKind::Member => {
                self.address.open_connections.fetch_sub(1, Relaxed);
                CallerShare::Member(share_of(format!("member {}", self.address.client), true))
            }
            PeerKind::Client(name) => {
                CallerShare::Client(name.map(|name| share_of(format!("client {name}"), false)))
            }
        }
    }

    /// Calls `visit` with the shares whose limits apply, until it fails.
    #[inline]
    fn each_share<E>(&self, visit: impl Fn(&Share) -> Result<(), E>) -> Result<(), E> {
        let Some(CallerShare::Client(certificate)) = self.caller.get() else {
            return Ok(());
        };
        visit(&self.address)?;
        certificate.as_deref().map_or(Ok(()), visit)
    }

    fn accounts(&self) -> &Arc<Accounts> {
        match self.caller.get() {
            Some(CallerShare::Member(share) | CallerShare::Client(Some(share))) => &share.accounts,
            _ => &self.address.accounts,
        }
    }

    /// Takes the amount from all shares of the connection, or from none if one would exceed its limit.
    fn acquire(&self, bound: Limit, amount: u64) -> Result<(), Failure> {
        self.add(bound, amount);
        let result = self.check_within(bound, 1);
        result.inspect_err(|_| self.release(bound, amount))
    }

    fn add(&self, bound: Limit, amount: u64) {
        let Ok(()) = self.each_share(|share| {
            share.used[bound as usize].fetch_add(amount, Relaxed);
            Ok::<(), Infallible>(())
        });
    }

    fn release(&self, bound: Limit, amount: u64) {
        self.add(bound, amount.wrapping_neg());
    }

    /// Fails if any share exceeds its limit multiplied by `factor`.
    fn check_within(&self, bound: Limit, factor: u64) -> Result<(), Failure> {
        let limit = self.shares.limit(bound).saturating_mul(factor);
        self.each_share(
            |share| match share.used[bound as usize].load(Relaxed) > limit {
                true => Err(self.shares.refuse(share, bound)),
                false => Ok(()),
            },
        )
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        if !matches!(self.caller.get(), Some(CallerShare::Member(_))) {
            self.address.open_connections.fetch_sub(1, Relaxed);
        }
        if *self.admitted.get_mut() {
            self.release(Limit::Connections, 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::pool::{LARGE_BYTES, Use};
    use understudy_proto::failure::Applied;

    #[test]
    fn unread_responses_count_towards_the_limit() {
        let large = LARGE_BYTES as u64;
        let shares = shares(10, 100, 2 * large);
        let slot = shares.connect("10.0.0.1".parse().unwrap()).unwrap();
        let stream = slot.call(client).unwrap();
        let first = stream.add_stream_item(LARGE_BYTES).unwrap();
        assert!(first.is_some() && stream.add_stream_item(10).unwrap().is_none());
        let call = slot.call(client).unwrap();
        assert_eq!(bound(call.add_response(LARGE_BYTES, true)), None);
        let refused = stream.add_stream_item(LARGE_BYTES);
        assert_eq!(bound(refused).as_deref(), Some("bytes"));
        drop(first);
        assert_eq!(bound(stream.add_stream_item(LARGE_BYTES)), None);
        drop((stream, call));
        let left = &slot.address.used[Limit::Bytes as usize];
        assert_eq!(left.load(Relaxed), 0);
    }

    fn shares(connections: u64, requests: u64, bytes: u64) -> Arc<Shares> {
        let limits = PerClient {
            connections,
            requests,
            bytes,
        };
        Shares::new(&limits, 1_000, &Refusals::default())
    }

    fn client() -> PeerKind {
        PeerKind::Client(None)
    }

    fn alice() -> PeerKind {
        PeerKind::Client(Some("alice".to_string()))
    }

    fn bound<T>(result: Result<T, Failure>) -> Option<String> {
        let failure = result.err()?;
        assert_eq!(failure.reason, Reason::Overloaded);
        failure.metadata.get("bound").cloned()
    }

    #[test]
    fn a_client_over_its_connection_limit_is_refused_and_others_are_not() {
        let shares = shares(8, 100, 100);
        let from = |text: &str| shares.connect(text.parse().unwrap());
        let mut slots: Vec<_> = (0..9).map_while(|_| from("10.0.0.1")).collect();
        assert_eq!(slots.len(), 9, "one overflow connection stays open");
        assert!(from("10.0.0.1").is_none() && from("::ffff:10.0.0.1").is_none());
        for slot in &slots[..8] {
            assert_eq!(bound(slot.call(client)), None);
        }
        let last = slots.pop().unwrap();
        assert_eq!(bound(last.call(client)).as_deref(), Some("connections"));
        assert_eq!(bound(from("10.0.0.2").unwrap().call(client)), None);
        // Once a slot is free, the same connection is served.
        slots.pop();
        assert_eq!(bound(last.call(client)), None);
        // A member at the same address does not use the client's share.
        let member = from("10.0.0.1").unwrap();
        let call = member.call(|| PeerKind::Member).unwrap();
        assert_eq!(bound(call.receive(LARGE_BYTES as u64, 0)), None);
        assert_eq!(call.memory().held(Use::Request), LARGE_BYTES);
        assert!(from("10.0.0.1").is_some());
        drop((slots, last));
        assert_eq!(
            shares
                .share_of("10.0.0.1".to_string(), false)
                .open_connections
                .load(Relaxed),
            0
        );
    }

    #[test]
    fn a_certificate_has_one_share_across_addresses() {
        let shares = shares(100, 2, 100);
        let from = |text: &str| shares.connect(text.parse().unwrap()).unwrap();
        let (here, there) = (from("2001:db8::1"), from("10.0.0.2"));
        let calls = (here.call(alice).unwrap(), there.call(alice).unwrap());
        assert_eq!(
            bound(from("10.0.0.3").call(alice)).as_deref(),
            Some("requests")
        );
        assert_eq!(bound(from("10.0.0.3").call(client)), None);
        drop(calls);
        assert_eq!(bound(from("10.0.0.3").call(alice)), None);
        let neighbour = from("2001:db8::2");
        assert!(Arc::ptr_eq(&neighbour.address, &here.address));
    }

    #[test]
    fn bytes_count_until_their_request_is_answered() {
        let shares = shares(10, 100, 1_000);
        let slot = shares.connect("10.0.0.1".parse().unwrap()).unwrap();
        let has = |bound: Limit| slot.address.used[bound as usize].load(Relaxed);
        let call = slot.call(client).unwrap();
        assert_eq!(bound(call.receive(600, 0)), None);
        let other = slot.call(client).unwrap();
        assert_eq!(bound(other.receive(401, 0)).as_deref(), Some("bytes"));
        drop(other);
        // A second message releases the first.
        assert_eq!(bound(call.receive(100, 700)), None);
        assert_eq!(bound(call.receive(200, 200)), None);
        assert_eq!(has(Limit::Bytes), 200);
        drop(call);

        let stream = slot.call(client).unwrap();
        stream.begin_stream();
        assert_eq!(bound(stream.receive(900, 900)), None);
        assert_eq!(bound(stream.add_requests(9)), None);
        stream.on_answered(3);
        assert_eq!((has(Limit::Requests), has(Limit::Bytes)), (7, 600));
        assert_eq!(bound(stream.receive(500, 500)), None);
        assert_eq!(bound(stream.add_requests(1)).as_deref(), Some("bytes"));
        let failure = stream.receive(1_000, 0).unwrap_err();
        assert_eq!(failure.applied, Applied::Unknown);
        stream.on_answered(7);
        assert_eq!((has(Limit::Requests), has(Limit::Bytes)), (1, 1_000));
        drop(stream);
        assert_eq!((has(Limit::Requests), has(Limit::Bytes)), (0, 0));
    }
}
