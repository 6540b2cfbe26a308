//! [`Principal`]: the authenticated caller of a call, with the checks of its rights. The module `authentication`
//! identifies it.

use super::audit::{Entry, Event, Outcome};
use super::authentication::caller_header;
use super::rights::{Privileges, Resource, Rights, Table};
use super::{Access, NeedsRights};
use crate::client_limits::Call;
use crate::clock;
use crate::memory::pool::Borrower;
use parking_lot::Mutex;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::access::{Right, token_id};

/// The authenticated caller of one call. Services find it in the request's extensions. Clones share the state.
#[derive(Clone)]
pub struct Principal {
    inner: Arc<Inner>,
}

struct Inner {
    access: Access,
    name: Arc<str>,
    kind: CallerKind,
    address: Option<SocketAddr>,
    /// The path of the call.
    call: String,
    /// Whether the service has checked the caller's rights.
    checked: AtomicBool,
    /// Whether the etcd API has authenticated a caller of the kind `EtcdUser`.
    confirmed: AtomicBool,
    /// Whether a member calls on behalf of this client.
    is_forwarded: AtomicBool,
    /// The request whose rights have to hold for as long as the response is streamed.
    stream_request: Mutex<Option<Arc<dyn NeedsRights>>>,
    /// The admin command in progress, kept until its outcome is known.
    command: Mutex<Option<String>>,
    /// Counts the call against its client's limits, for as long as any work for the call continues.
    counted: OnceLock<Call>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallerKind {
    /// A process of the cluster on its own behalf, with the most powerful of its roles.
    Member(Member),
    /// An admin by certificate.
    Admin,
    /// A client. `token` is the hash of the token that it presented, if any.
    Client { token: Option<[u8; 32]> },
    /// A TLS caller of the etcd API without a certificate or a token. It has no rights until that API has confirmed it.
    EtcdUser,
    /// A plaintext caller, whose identity is unknown.
    Anonymous,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Member {
    Node,
    Manager,
    Agent,
}

/// Returns the caller of a request. Fails if the request bypassed the guard of its port.
pub fn principal_of<T>(request: &Request<T>) -> Result<Principal, Failure> {
    let principal = request.extensions().get::<Principal>().cloned();
    principal.ok_or_else(|| {
        Failure::no(
            Reason::Internal,
            "the caller of this request was not authenticated",
        )
    })
}

impl Access {
    pub(super) fn new_principal(
        &self,
        name: Arc<str>,
        kind: CallerKind,
        address: Option<SocketAddr>,
        call: &str,
    ) -> Principal {
        Principal {
            inner: Arc::new(Inner {
                access: self.clone(),
                name,
                kind,
                address,
                call: call.to_string(),
                checked: AtomicBool::new(false),
                confirmed: AtomicBool::new(false),
                is_forwarded: AtomicBool::new(false),
                stream_request: Mutex::default(),
                command: Mutex::default(),
                counted: OnceLock::new(),
            }),
        }
    }

    /// Returns the principal for work that this node does on its own behalf.
    pub fn own_principal(&self) -> Principal {
        self.new_principal("".into(), CallerKind::Member(Member::Node), None, "")
    }

    /// Returns a client with this name, for benchmarks and tests.
    pub fn client(&self, name: &str) -> Principal {
        let kind = CallerKind::Client { token: None };
        self.new_principal(name.into(), kind, None, "")
    }
}

/// Audits a pending command as unknown: the call was abandoned, but the command may still take effect.
impl Drop for Inner {
    fn drop(&mut self) {
        self.end_command(|| {
            Outcome::Unknown("the call ended before the outcome was known".to_string())
        });
    }
}

impl Inner {
    fn end_command(&self, outcome: impl FnOnce() -> Outcome) {
        let command = self.command.lock().take();
        if let Some(command) = command {
            let outcome = outcome();
            self.audit(Event::Command { command, outcome });
        }
    }

    fn audit(&self, event: Event) {
        if let Some(audit) = self.access.audit() {
            audit.record(&Entry {
                caller: self.to_string(),
                address: self.address.map(|address| address.to_string()),
                call: self.call.clone(),
                event,
            });
        }
    }
}

impl Principal {
    /// The name as in certificates and grants. Empty for an anonymous caller.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns `None` if the port has no per-client limits, or the process works on its own behalf.
    #[inline]
    pub fn call(&self) -> Option<&Call> {
        self.inner.counted.get()
    }

    #[inline]
    pub(crate) fn set_call(&self, call: Call) {
        let _ = self.inner.counted.set(call);
    }

    /// Returns the handle with which the call borrows memory.
    pub fn memory(&self) -> Borrower {
        (self.call()).map_or_else(Borrower::own, |call| call.memory().clone())
    }

    pub(super) fn kind(&self) -> &CallerKind {
        &self.inner.kind
    }

    pub fn is_authenticated(&self) -> bool {
        self.inner.kind != CallerKind::Anonymous
    }

    /// Whether the caller can be authenticated only by the password of an etcd user.
    pub fn is_etcd_user(&self) -> bool {
        matches!(self.inner.kind, CallerKind::EtcdUser)
    }

    /// Gives such a caller its rights for this call.
    pub fn confirm_etcd_user(&self) {
        self.inner.confirmed.store(true, Relaxed);
    }

    /// Whether the caller's certificate has the admin role.
    pub fn is_certified_admin(&self) -> bool {
        self.inner.kind == CallerKind::Admin
    }

    /// Whether the caller is a process of the cluster, acting on its own behalf.
    pub fn is_member(&self) -> bool {
        matches!(self.inner.kind, CallerKind::Member(_))
    }

    /// Whether the caller is a manager or a node (not an agent), acting on its own behalf.
    pub fn is_server(&self) -> bool {
        matches!(
            self.inner.kind,
            CallerKind::Member(Member::Node | Member::Manager)
        )
    }

    /// The owner of a session that this caller opens. `None`: the session has no owner.
    pub fn owner(&self) -> Option<&str> {
        (self.is_authenticated() && !self.is_member()).then(|| self.name())
    }

    /// Whether the caller may use a session with this owner.
    pub fn may_use(&self, owner: Option<&str>) -> bool {
        let grants_on = || self.inner.access.table().is_on();
        owner.is_none_or(|owner| owner == self.name()) || self.is_member() || !grants_on()
    }

    /// Like `may_use`, but returns and audits a refusal.
    pub fn check_session(&self, owner: Option<&str>) -> Result<(), Failure> {
        if self.may_use(owner) {
            return Ok(());
        }
        let why = "this client id belongs to another caller: use an id of your own";
        let refused = Failure::no(Reason::PermissionDenied, why);
        self.audit_refusal(Err(refused), || "the session of a client".to_string())
    }

    /// Returns the caller's current rights. Call this once for a message with many keys, or for a batch of messages.
    pub fn rights(&self) -> Result<Rights, Failure> {
        self.inner.checked.store(true, Relaxed);
        let access = &self.inner.access;
        match self.inner.kind {
            // A member's certificate gives it its built-in rights, even before the tables have arrived.
            CallerKind::Member(member) if !access.is_loaded() => Ok(Rights {
                name: self.inner.name.clone(),
                privileges: Privileges::of_member(member, Arc::default()),
            }),
            CallerKind::Admin | CallerKind::Member(_) => self.rights_from(&access.table()),
            _ => self.rights_from(&*access.current()?),
        }
    }

    fn rights_from(&self, table: &Table) -> Result<Rights, Failure> {
        if let CallerKind::Client {
            token: Some(sha256),
        } = &self.inner.kind
        {
            self.inner.access.token_owner(sha256)?;
        }
        let granted = || table.grants_of(self.name()).unwrap_or_default();
        let privileges = match &self.inner.kind {
            CallerKind::EtcdUser if !self.inner.confirmed.load(Relaxed) => {
                return Err(Failure::no(
                    Reason::Unauthenticated,
                    "the caller has not logged in as an etcd user",
                ));
            }
            CallerKind::EtcdUser => Privileges::Granted(granted()),
            _ if !table.is_on() => Privileges::Everything,
            CallerKind::Admin => Privileges::Everything,
            CallerKind::Member(member) => Privileges::of_member(*member, granted()),
            CallerKind::Client { .. } => match *self.inner.access.inner.etcd_roles.read() {
                Some(false) => Privileges::Granted(granted()),
                // The first node has checked a forwarded call, which may be a part of an etcd call.
                _ if self.inner.is_forwarded.load(Relaxed)
                    || super::calls::is_etcd(&self.inner.call) =>
                {
                    Privileges::Granted(granted())
                }
                roles => Privileges::OutsideEtcd {
                    grants: granted(),
                    is_certain: roles.is_some(),
                },
            },
            CallerKind::Anonymous => {
                let why = "this cluster enforces grants, and a plain text caller cannot be identified: use TLS, with a certificate (--tls-cert) \
                           or a token";
                return Err(Failure::no(Reason::Unauthenticated, why));
            }
        };
        let name = self.inner.name.clone();
        Ok(Rights { name, privileges })
    }

    /// Checks that the caller has the rights that the message needs. Refusals and admin commands are audited.
    pub fn check(&self, message: &impl NeedsRights) -> Result<(), Failure> {
        self.check_with(&self.rights(), message)
    }

    /// Like `check`, with rights that were looked up once for several messages.
    pub fn check_with(
        &self,
        rights: &Result<Rights, Failure>,
        message: &impl NeedsRights,
    ) -> Result<(), Failure> {
        let result = match rights {
            Ok(rights) => message.check(rights),
            Err(refused) => Err(refused.clone()),
        };
        self.audit_refusal(result, || message.on())?;
        if let Some(command) = message.command() {
            self.begin_command(|| command);
        }
        Ok(())
    }

    pub fn require(&self, right: Right, resource: Resource<'_>) -> Result<(), Failure> {
        let result = self
            .rights()
            .and_then(|rights| rights.require(right, resource));
        self.audit_refusal(result, || resource.to_string())
    }

    /// Like `check`, for a streamed response, which ends when the caller loses the rights.
    pub fn check_while_open(&self, message: impl NeedsRights + 'static) -> Result<(), Failure> {
        self.check(&message)?;
        *self.inner.stream_request.lock() = Some(Arc::new(message));
        Ok(())
    }

    /// Rechecks the rights of a streamed response. Returns how long they stay valid if the table does not change;
    /// `None` means indefinitely.
    pub(super) fn recheck(&self) -> Result<Option<Duration>, Failure> {
        let (request, access) = (self.inner.stream_request.lock().clone(), &self.inner.access);
        let token = match &self.inner.kind {
            CallerKind::Client { token } => token.as_ref(),
            _ => None,
        };
        if request.is_none() && token.is_none() {
            return Ok(None);
        }
        let rights = self.rights()?;
        request.map_or(Ok(()), |request| request.check(&rights))?;
        let table = access.table();
        let token = token.and_then(|sha256| table.token(sha256));
        let token = token.map(|token| token.until_ms.saturating_sub(clock::unix_ms()));
        let fresh_us = access.age_of(&table);
        let fresh_us = fresh_us.map(|(fresh_us, age_max)| age_max.0.saturating_sub(fresh_us.0));
        let remaining = [
            token.map(Duration::from_millis),
            fresh_us.map(Duration::from_micros),
        ];
        Ok(remaining.into_iter().flatten().min())
    }

    /// Whether the call came from a process whose certificate has the node role.
    pub fn comes_from_node(&self) -> bool {
        self.inner.is_forwarded.load(Relaxed)
    }

    pub(super) fn mark_forwarded(&self) {
        self.inner.is_forwarded.store(true, Relaxed);
    }

    /// Subscribes to changes of the access table.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.inner.access.changes()
    }

    /// Marks the call as checked, because the service checks each message separately or there is nothing to check.
    pub fn mark_checked(&self) {
        self.inner.checked.store(true, Relaxed);
    }

    pub fn was_checked(&self) -> bool {
        self.inner.checked.load(Relaxed)
    }

    /// Writes a refusal to the audit log, and passes the result through.
    pub fn audit_refusal<T>(
        &self,
        result: Result<T, Failure>,
        resource: impl FnOnce() -> String,
    ) -> Result<T, Failure> {
        result.inspect_err(|refused| {
            if self.inner.access.audit().is_some() {
                let why = refused.message.clone();
                self.inner.audit(Event::Refused {
                    resource: resource(),
                    why,
                });
            }
        })
    }

    /// Notes the start of an admin command, which is audited when its outcome is known. A second call replaces the
    /// description.
    pub fn begin_command(&self, command: impl FnOnce() -> String) {
        if self.inner.access.audit().is_some() {
            *self.inner.command.lock() = Some(command());
        }
    }

    /// Audits the pending admin command, if any, with its outcome.
    pub fn end_command(&self, outcome: impl FnOnce() -> Outcome) {
        self.inner.end_command(outcome);
    }

    /// Wraps a message in a request that a node forwards on this caller's behalf.
    pub fn forwarded<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if !self.is_member() {
            let (header, value) = caller_header(self);
            let value = AsciiMetadataValue::try_from(value);
            let value = value.expect("base64 is valid in a header");
            request.metadata_mut().insert(header, value);
        }
        request
    }
}

/// Like `client alice`.
impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl fmt::Display for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.kind {
            CallerKind::Member(_) => write!(f, "member {name}"),
            CallerKind::Admin => write!(f, "admin {name}"),
            CallerKind::Client { token: None } => write!(f, "client {name}"),
            CallerKind::Client {
                token: Some(sha256),
            } => write!(f, "client {name}, by token {}", token_id(sha256)),
            CallerKind::EtcdUser => f.write_str("etcd client without a certificate"),
            CallerKind::Anonymous => f.write_str("somebody in plain text"),
        }
    }
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Principal({self})")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use understudy_proto::ids::Revision;
    use understudy_protocol::tables::access::{AccessTable, AccessUpdate, Grant};

    /// Returns the state of a process after these updates.
    pub fn access(updates: &[AccessUpdate]) -> Access {
        let mut table = AccessTable::default();
        for (update, revision) in updates.iter().zip(1..) {
            table.apply(update, Revision(revision));
        }
        let access = Access::default();
        access.update(&table);
        access
    }

    #[test]
    fn without_tables_a_member_has_only_its_built_in_rights() {
        let access = access(&[]);
        access.expect_tables(Duration::ZERO);
        let may = |member, right, on: Resource<'_>| {
            let member = access.new_principal("n1".into(), CallerKind::Member(member), None, "");
            member.require(right, on).is_ok()
        };
        for member in [Member::Node, Member::Manager, Member::Agent] {
            assert!(may(member, Right::Read, Resource::Cluster));
            assert!(!may(member, Right::Write, Resource::Cluster));
        }
        let all = Resource::AllNamespaces;
        assert!(may(Member::Node, Right::Write, all) && !may(Member::Node, Right::Admin, all));
        for member in [Member::Manager, Member::Agent] {
            assert!(!may(member, Right::Read, all));
        }
    }

    #[test]
    fn grants_apply_once_switched_on_and_can_make_an_admin() {
        let mut updates = vec![AccessUpdate::Granted(Grant::cluster_admin("carol"))];
        let cluster = |access: &Access, name: &str| {
            access.client(name).require(Right::Write, Resource::Cluster)
        };
        assert!(cluster(&access(&updates), "bob").is_ok());
        updates.push(AccessUpdate::Switched(true));
        let access = access(&updates);
        assert!(cluster(&access, "bob").is_err() && cluster(&access, "carol").is_ok());
        let administrate = |name| access.client(name).require(Right::Admin, Resource::Cluster);
        assert!(administrate("carol").is_ok() && administrate("bob").is_err());
        assert!(!access.client("carol").is_certified_admin());
        let anonymous = access.new_principal("".into(), CallerKind::Anonymous, None, "");
        assert_eq!(
            anonymous.rights().unwrap_err().reason,
            Reason::Unauthenticated
        );
        assert!(access.client("bob").may_use(Some("bob")) && access.client("bob").may_use(None));
        assert!(!access.client("bob").may_use(Some("carol")));
    }
}
