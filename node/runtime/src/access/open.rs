//! Rechecks the rights for a long-running response, such as a watch, so that it ends soon after the caller has lost
//! them.

use super::Principal;
use crate::on_wake::OnWake;
use futures::future::pending;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use understudy_proto::failure::{Applied, Failure};

/// The delay before the first recheck, and the minimum interval between rechecks that no table change triggers.
const RECHECK_MIN: Duration = Duration::from_millis(400);
/// The maximum interval between rechecks of rights that expire, because clocks can be set and machines can sleep.
const RECHECK_MAX: Duration = Duration::from_secs(5);

/// The rights check of one response stream. The sender consults it before each part.
pub struct StreamGuard {
    principal: Principal,
    /// Table changes since the last recheck. `None` before the first recheck; most responses end before that.
    tables: Option<watch::Receiver<()>>,
    /// The time of the next recheck if the table does not change. `None`: never.
    next_check: Option<Instant>,
    /// Completes at the next recheck. Polled while the stream has nothing to send.
    wakeup: Option<OnWake<dyn Future<Output = ()> + Send>>,
}

impl StreamGuard {
    pub fn new(principal: Principal) -> StreamGuard {
        StreamGuard {
            principal,
            tables: None,
            next_check: Some(Instant::now() + RECHECK_MIN),
            wakeup: None,
        }
    }

    /// Rechecks the rights if that is due, and returns a failure if the response has to end. Requests on the stream may
    /// have run, so the outcome is unknown.
    #[inline]
    pub fn recheck(&mut self) -> Option<Failure> {
        let is_due = self.next_check.is_some_and(|next| Instant::now() >= next);
        let tables = self.tables.as_ref();
        let is_changed = tables.is_some_and(|tables| tables.has_changed().unwrap_or(true));
        match is_due || is_changed {
            true => self.recheck_now(),
            false => None,
        }
    }

    #[cold]
    fn recheck_now(&mut self) -> Option<Failure> {
        // Subscribe first, so that any later change triggers another recheck.
        self.tables = Some(self.principal.changes());
        self.wakeup = None;
        match self.principal.recheck() {
            Ok(valid_for) => {
                let delay = valid_for.map(|time| time.clamp(RECHECK_MIN, RECHECK_MAX));
                self.next_check = delay.map(|after| Instant::now() + after);
                None
            }
            Err(failure) => Some(Failure {
                applied: Applied::Unknown,
                ..failure
            }),
        }
    }

    /// Like `recheck`, for an idle stream. Wakes the task for the next recheck.
    #[inline]
    pub fn poll_revoked(&mut self, context: &mut Context<'_>) -> Poll<Failure> {
        loop {
            let (tables, next) = (&self.tables, self.next_check);
            let wakeup = self.wakeup.get_or_insert_with(|| wakeup(tables, next));
            ready!(Pin::new(wakeup).poll(context));
            if let Some(failure) = self.recheck_now() {
                return Poll::Ready(failure);
            }
        }
    }
}

#[cold]
fn wakeup(
    tables: &Option<watch::Receiver<()>>,
    next: Option<Instant>,
) -> OnWake<dyn Future<Output = ()> + Send> {
    OnWake::new(Box::pin(until_due(tables.clone(), next)))
}

async fn until_due(tables: Option<watch::Receiver<()>>, next: Option<Instant>) {
    let changed = async {
        match tables {
            Some(mut tables) => drop(tables.changed().await),
            None => pending().await,
        }
    };
    let due = async {
        match next {
            Some(next) => sleep_until(next).await,
            None => pending().await,
        }
    };
    tokio::select! {
        () = changed => {}
        () = due => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::Access;
    use super::super::principal::CallerKind;
    use super::*;
    use crate::clock;
    use std::future::poll_fn;
    use tokio::time::timeout;
    use understudy_proto::failure::Reason;
    use understudy_proto::ids::Revision;
    use understudy_proto::v1::subscribe_request::Begin;
    use understudy_protocol::tables::access::{
        AccessTable, AccessUpdate, Grant, Right, Scope, TokenRow,
    };

    const LIMIT: Duration = Duration::from_secs(30);

    struct Tables(AccessTable, Access);

    impl Tables {
        /// With a grant for bob.
        fn new() -> Tables {
            let mut tables = Tables(AccessTable::default(), Access::default());
            tables.take(AccessUpdate::Switched(true));
            tables.take(AccessUpdate::Granted(bobs()));
            tables
        }

        fn take(&mut self, update: AccessUpdate) {
            let next = self.0.revision().next();
            self.0.apply(&update, next.max(Revision(1)));
            self.1.update(&self.0);
        }
    }

    fn bobs() -> Grant {
        Grant {
            name: "bob".to_string(),
            right: Right::Read,
            scope: Scope::AllNamespaces,
        }
    }

    fn open(principal: Principal) -> StreamGuard {
        let request = Begin {
            namespace: "config".to_string(),
            ..Begin::default()
        };
        principal.check_while_open(request).unwrap();
        StreamGuard::new(principal)
    }

    async fn end(open: &mut StreamGuard) -> Reason {
        let ended = timeout(LIMIT, poll_fn(|context| open.poll_revoked(context)));
        ended.await.expect("it ends").reason
    }

    #[tokio::test]
    async fn a_stream_is_rechecked_on_table_changes_and_ends_with_its_grant() {
        let mut tables = Tables::new();
        let mut open = open(tables.1.client("bob"));
        let first = timeout(
            2 * RECHECK_MIN,
            poll_fn(|context| open.poll_revoked(context)),
        );
        assert!(first.await.is_err(), "it goes on");
        assert!(open.tables.is_some() && open.next_check.is_none());
        tables.take(AccessUpdate::Revoked(bobs()));
        assert_eq!(end(&mut open).await, Reason::PermissionDenied);
    }

    #[tokio::test]
    async fn a_stream_ends_when_its_token_expires_or_the_tables_go_stale() {
        let mut tables = Tables::new();
        let row = TokenRow {
            name: "bob".to_string(),
            sha256: [7; 32],
            until_ms: clock::unix_ms() + 2_000,
        };
        let token = Some(row.sha256);
        tables.take(AccessUpdate::TokenCreated(row));
        let kind = CallerKind::Client { token };
        let mut by_token = open(tables.1.new_principal("bob".into(), kind, None, ""));
        assert_eq!(end(&mut by_token).await, Reason::Unauthenticated);
        tables.1.expect_tables(Duration::from_secs(2));
        tables.1.update(&tables.0);
        let mut by_name = open(tables.1.client("bob"));
        assert_eq!(end(&mut by_name).await, Reason::NoManager);
    }
}
