//! [`Who`]: who makes a call, and what he may do. `shown` finds out who it is.

use super::audit::{Entry, Event, Outcome};
use super::rights::{Extent, On, Rights, Table};
use super::shown::on_behalf;
use super::{Access, Asks};
use crate::clock;
use parking_lot::Mutex;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::access::{Right, token_id};

/// Who makes a call. Services find it among the extensions of a request. Clones are the same.
#[derive(Clone)]
pub struct Who {
    inner: Arc<Inner>,
}

struct Inner {
    access: Access,
    name: Arc<str>,
    standing: CallerKind,
    address: Option<SocketAddr>,
    /// The path of the call.
    call: String,
    /// Whether the service has asked what the caller may do.
    asked: AtomicBool,
    /// What has to be allowed for as long as the answer goes on.
    open: Mutex<Option<Arc<dyn Asks>>>,
    /// What an admin does, until it is known what came of it.
    command: Mutex<Option<String>>,
}

/// As what somebody calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallerKind {
    /// A process of the cluster, for itself: the one of its roles with which it may do most.
    Member(Member),
    /// By certificate.
    Admin,
    /// `token`: the hash of the one that it showed.
    Client { token: Option<[u8; 32]> },
    /// In plain text nobody knows who calls.
    Nobody,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Member {
    Node,
    Manager,
    Agent,
}

/// Who makes this call. An error: it came round the guard of its port.
pub fn who<T>(request: &Request<T>) -> Result<Who, Failure> {
    let who = request.extensions().get::<Who>().cloned();
    who.ok_or_else(|| Failure::no(Reason::Internal, "nobody asked who makes this call"))
}

impl Access {
    pub(super) fn named(
        &self,
        name: Arc<str>,
        standing: CallerKind,
        address: Option<SocketAddr>,
        call: &str,
    ) -> Who {
        Who {
            inner: Arc::new(Inner {
                access: self.clone(),
                name,
                standing,
                address,
                call: call.to_string(),
                asked: AtomicBool::new(false),
                open: Mutex::default(),
                command: Mutex::default(),
            }),
        }
    }

    /// This node, for what it does by itself.
    pub fn itself(&self) -> Who {
        self.named("".into(), CallerKind::Member(Member::Node), None, "")
    }

    /// A client of that name, for measurements and tests.
    pub fn client(&self, name: &str) -> Who {
        let standing = CallerKind::Client { token: None };
        self.named(name.into(), standing, None, "")
    }
}

/// Nobody waits for the call any more, and it may go on.
impl Drop for Inner {
    fn drop(&mut self) {
        self.ended(|| Outcome::Unknown("nobody waited for its answer".to_string()));
    }
}

impl Inner {
    fn ended(&self, outcome: impl FnOnce() -> Outcome) {
        let command = self.command.lock().take();
        if let Some(command) = command {
            let outcome = outcome();
            self.tell(Event::Command { command, outcome });
        }
    }

    fn tell(&self, event: Event) {
        if let Some(audit) = self.access.audit() {
            audit.tell(&Entry {
                who: self.to_string(),
                address: self.address.map(|address| address.to_string()),
                call: self.call.clone(),
                event,
            });
        }
    }
}

impl Who {
    /// As certificates and grants have it; empty: nobody knows.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    pub(super) fn standing(&self) -> &CallerKind {
        &self.inner.standing
    }

    pub fn is_authenticated(&self) -> bool {
        self.inner.standing != CallerKind::Nobody
    }

    /// Whether its certificate says that it may do everything.
    pub fn is_certified_admin(&self) -> bool {
        self.inner.standing == CallerKind::Admin
    }

    /// Whether it may administrate the cluster, by certificate or grant.
    pub fn is_admin(&self) -> bool {
        let granted = || {
            let grants = self.inner.access.table().grants_of(self.name());
            let extent = Extent::Granted(grants.unwrap_or_default());
            let name = self.inner.name.clone();
            Rights { name, extent }.covers(Right::Admin, On::Cluster)
        };
        let is_client = matches!(self.inner.standing, CallerKind::Client { .. });
        self.is_certified_admin() || (is_client && granted())
    }

    /// Whether a process of the cluster asks for itself.
    pub fn is_member(&self) -> bool {
        matches!(self.inner.standing, CallerKind::Member(_))
    }

    /// Whether a manager or a node asks for itself, and not an agent.
    pub fn is_server(&self) -> bool {
        matches!(
            self.inner.standing,
            CallerKind::Member(Member::Node | Member::Manager)
        )
    }

    /// Whom a session belongs to that it opens. `None`: to nobody.
    pub fn owner(&self) -> Option<&str> {
        (self.is_authenticated() && !self.is_member()).then(|| self.name())
    }

    /// Whether it may use what belongs to that owner.
    pub fn may_use(&self, owner: Option<&str>) -> bool {
        let holds = || self.inner.access.table().is_on();
        owner.is_none_or(|owner| owner == self.name()) || self.is_member() || !holds()
    }

    /// The same, with the refusal.
    pub fn check_session(&self, owner: Option<&str>) -> Result<(), Failure> {
        if self.may_use(owner) {
            return Ok(());
        }
        let why = "this client id belongs to somebody else: use an id of your own";
        let refused = Failure::no(Reason::PermissionDenied, why);
        self.tell(Err(refused), || "the session of a client".to_string())
    }

    /// What it may do now. For a message with many keys, or many messages, once for all of them.
    pub fn rights(&self) -> Result<Rights, Failure> {
        self.inner.asked.store(true, Relaxed);
        let access = &self.inner.access;
        match self.inner.standing {
            // Their certificates say it, also where nothing else is known.
            CallerKind::Member(member) if !access.is_known() => Ok(Rights {
                name: self.inner.name.clone(),
                extent: Extent::of_member(member, Arc::default()),
            }),
            CallerKind::Admin | CallerKind::Member(_) => self.rights_by(&access.table()),
            _ => self.rights_by(&*access.current()?),
        }
    }

    fn rights_by(&self, table: &Table) -> Result<Rights, Failure> {
        if let CallerKind::Client {
            token: Some(sha256),
        } = &self.inner.standing
        {
            self.inner.access.owner(sha256)?;
        }
        let granted = || table.grants_of(self.name()).unwrap_or_default();
        let extent = match &self.inner.standing {
            _ if !table.is_on() => Extent::Everything,
            CallerKind::Admin => Extent::Everything,
            CallerKind::Member(member) => Extent::of_member(*member, granted()),
            CallerKind::Client { .. } => Extent::Granted(granted()),
            CallerKind::Nobody => {
                let why = "in plain text nobody knows who calls, and this cluster goes by grants: use TLS, with a certificate (--tls-cert) \
                           or a token";
                return Err(Failure::no(Reason::Unauthenticated, why));
            }
        };
        let name = self.inner.name.clone();
        Ok(Rights { name, extent })
    }

    /// Whether it may have what the message asks for. A refusal is in the audit log, and so is what admins do.
    pub fn check(&self, asked: &impl Asks) -> Result<(), Failure> {
        self.check_by(&self.rights(), asked)
    }

    /// The same by rights that were found for several messages at once.
    pub fn check_by(
        &self,
        rights: &Result<Rights, Failure>,
        asked: &impl Asks,
    ) -> Result<(), Failure> {
        let checked = match rights {
            Ok(rights) => asked.check(rights),
            Err(refused) => Err(refused.clone()),
        };
        self.tell(checked, || asked.on())?;
        if let Some(command) = asked.command() {
            self.begins(|| command);
        }
        Ok(())
    }

    pub fn may(&self, right: Right, on: On<'_>) -> Result<(), Failure> {
        let checked = self.rights().and_then(|rights| rights.may(right, on));
        self.tell(checked, || on.to_string())
    }

    /// The same for an answer that goes on: it ends when that is no longer allowed.
    pub fn check_while_open(&self, asked: impl Asks + 'static) -> Result<(), Failure> {
        self.check(&asked)?;
        *self.inner.open.lock() = Some(Arc::new(asked));
        Ok(())
    }

    /// Whether what was allowed at the beginning still is, and for how long as long as the tables stay the same. `None`: for good.
    pub(super) fn still(&self) -> Result<Option<Duration>, Failure> {
        let (open, access) = (self.inner.open.lock().clone(), &self.inner.access);
        let token = match &self.inner.standing {
            CallerKind::Client { token } => token.as_ref(),
            _ => None,
        };
        if open.is_none() && token.is_none() {
            return Ok(None);
        }
        let rights = self.rights()?;
        open.map_or(Ok(()), |open| open.check(&rights))?;
        let table = access.table();
        let token = token.and_then(|sha256| table.token(sha256));
        let token = token.map(|token| token.until_ms.saturating_sub(clock::unix_ms()));
        let age = access.age_of(&table);
        let age = age.map(|(age, age_max)| age_max.0.saturating_sub(age.0));
        let ends = [
            token.map(Duration::from_millis),
            age.map(Duration::from_micros),
        ];
        Ok(ends.into_iter().flatten().min())
    }

    /// Hears of every other table from now on.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.inner.access.changes()
    }

    /// The service asks for each part of what comes, or there is nothing to ask for.
    pub fn asks_for_each(&self) {
        self.inner.asked.store(true, Relaxed);
    }

    pub fn was_asked(&self) -> bool {
        self.inner.asked.load(Relaxed)
    }

    /// Notes what was refused.
    pub fn tell<T>(
        &self,
        checked: Result<T, Failure>,
        on: impl FnOnce() -> String,
    ) -> Result<T, Failure> {
        checked.inspect_err(|refused| {
            if self.inner.access.audit().is_some() {
                let why = refused.message.clone();
                self.inner.tell(Event::Refused { on: on(), why });
            }
        })
    }

    /// An admin's command begins; the audit log has it when it is known what came of it. Said again, it takes the place of what was said.
    pub fn begins(&self, command: impl FnOnce() -> String) {
        if self.inner.access.audit().is_some() {
            *self.inner.command.lock() = Some(command());
        }
    }

    /// The command has ended, if there was one.
    pub fn ended(&self, outcome: impl FnOnce() -> Outcome) {
        self.inner.ended(outcome);
    }

    /// The message as a node passes it on: with whom it is from.
    pub fn asks<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if !self.is_member() {
            let (header, said) = on_behalf(self);
            let said = AsciiMetadataValue::try_from(said);
            let said = said.expect("base64 has no letters that a header may not have");
            request.metadata_mut().insert(header, said);
        }
        request
    }
}

/// Like `client alice`.
impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl fmt::Display for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match &self.standing {
            CallerKind::Member(_) => write!(f, "member {name}"),
            CallerKind::Admin => write!(f, "admin {name}"),
            CallerKind::Client { token: None } => write!(f, "client {name}"),
            CallerKind::Client {
                token: Some(sha256),
            } => write!(f, "client {name}, by token {}", token_id(sha256)),
            CallerKind::Nobody => f.write_str("somebody in plain text"),
        }
    }
}

impl fmt::Debug for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Who({self})")
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use understudy_proto::ids::Revision;
    use understudy_protocol::tables::access::{AccessTable, AccessUpdate, Grant};

    /// What a process knows after these.
    pub fn access(updates: &[AccessUpdate]) -> Access {
        let mut table = AccessTable::default();
        for (update, revision) in updates.iter().zip(1..) {
            table.take(update, Revision(revision));
        }
        let access = Access::default();
        access.update(&table);
        access
    }

    #[test]
    fn without_tables_a_member_may_do_what_members_do_and_no_more() {
        let access = access(&[]);
        access.wait_for_tables(Duration::ZERO);
        let may = |member, right, on: On<'_>| {
            let member = access.named("n1".into(), CallerKind::Member(member), None, "");
            member.may(right, on).is_ok()
        };
        for member in [Member::Node, Member::Manager, Member::Agent] {
            assert!(may(member, Right::Read, On::Cluster));
            assert!(!may(member, Right::Write, On::Cluster));
        }
        let all = On::AllNamespaces;
        assert!(may(Member::Node, Right::Write, all) && !may(Member::Node, Right::Admin, all));
        for member in [Member::Manager, Member::Agent] {
            assert!(!may(member, Right::Read, all));
        }
    }

    #[test]
    fn grants_hold_once_they_are_switched_on_and_an_admin_is_one_by_either() {
        let mut updates = vec![AccessUpdate::Granted(Grant::of_admin("carol"))];
        let cluster =
            |access: &Access, name: &str| access.client(name).may(Right::Write, On::Cluster);
        assert!(cluster(&access(&updates), "bob").is_ok());
        updates.push(AccessUpdate::Switched(true));
        let access = access(&updates);
        assert!(cluster(&access, "bob").is_err() && cluster(&access, "carol").is_ok());
        assert!(access.client("carol").is_admin() && !access.client("bob").is_admin());
        assert!(!access.client("carol").is_certified_admin());
        let nobody = access.named("".into(), CallerKind::Nobody, None, "");
        assert_eq!(nobody.rights().unwrap_err().reason, Reason::Unauthenticated);
        assert!(access.client("bob").may_use(Some("bob")) && access.client("bob").may_use(None));
        assert!(!access.client("bob").may_use(Some("carol")));
    }
}
