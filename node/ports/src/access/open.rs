//! An answer that goes on for long, such as a watch: it ends soon after its caller may not have it any more.

use super::Who;
use futures::future::{BoxFuture, pending};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use understudy_proto::failure::{Applied, Failure};

/// Until the first look, and at least between two that no change of the tables asks for.
const LOOK_AFTER: Duration = Duration::from_millis(400);
/// What ends with time is looked at so often at least: clocks are set, and machines sleep.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Whoever gives the answer asks this before each part of it.
pub struct Open {
    who: Who,
    /// Changes of the tables since the last look. `None`: there was none yet, and most answers end before it.
    tables: Option<watch::Receiver<()>>,
    /// When it is looked though the tables stay as they are. `None`: never.
    next: Option<Instant>,
    /// Until the next look, while there is nothing to give.
    waits: Option<BoxFuture<'static, ()>>,
}

impl Open {
    pub fn new(who: Who) -> Open {
        Open {
            who,
            tables: None,
            next: Some(Instant::now() + LOOK_AFTER),
            waits: None,
        }
    }

    /// Why the answer has to end, if it has to. What was asked for on a stream may have run.
    pub fn ended(&mut self) -> Option<Failure> {
        let is_due = self.next.is_some_and(|next| Instant::now() >= next);
        let tables = self.tables.as_ref();
        let is_changed = tables.is_some_and(|tables| tables.has_changed().unwrap_or(true));
        if !is_due && !is_changed {
            return None;
        }
        // What changes from here on is looked at again.
        self.tables = Some(self.who.changes());
        self.waits = None;
        match self.who.still() {
            Ok(holds_for) => {
                let after = holds_for.map(|time| time.clamp(LOOK_AFTER, LOOK_EVERY));
                self.next = after.map(|after| Instant::now() + after);
                None
            }
            Err(failure) => Some(Failure {
                applied: Applied::Unknown,
                ..failure
            }),
        }
    }

    /// The same when there is nothing to give; wakes the task for the next look.
    pub fn poll_ended(&mut self, context: &mut Context<'_>) -> Poll<Failure> {
        loop {
            if let Some(failure) = self.ended() {
                return Poll::Ready(failure);
            }
            let (tables, next) = (&self.tables, self.next);
            let waits = self
                .waits
                .get_or_insert_with(|| Box::pin(until_due(tables.clone(), next)));
            ready!(waits.as_mut().poll(context));
            self.waits = None;
        }
    }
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
    use super::super::who::CallerKind;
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
            self.0.take(&update, next.max(Revision(1)));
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

    fn open(who: Who) -> Open {
        let asked = Begin {
            namespace: "config".to_string(),
            ..Begin::default()
        };
        who.check_while_open(asked).unwrap();
        Open::new(who)
    }

    async fn end(open: &mut Open) -> Reason {
        let ended = timeout(LIMIT, poll_fn(|context| open.poll_ended(context)));
        ended.await.expect("it ends").reason
    }

    #[tokio::test]
    async fn nobody_looks_again_before_the_tables_change_and_then_it_ends_with_its_grant() {
        let mut tables = Tables::new();
        let mut open = open(tables.1.client("bob"));
        let first = timeout(2 * LOOK_AFTER, poll_fn(|context| open.poll_ended(context)));
        assert!(first.await.is_err(), "it goes on");
        assert!(open.tables.is_some() && open.next.is_none());
        tables.take(AccessUpdate::Revoked(bobs()));
        assert_eq!(end(&mut open).await, Reason::PermissionDenied);
    }

    #[tokio::test]
    async fn it_ends_with_its_token_and_when_the_tables_are_too_old() {
        let mut tables = Tables::new();
        let row = TokenRow {
            name: "bob".to_string(),
            sha256: [7; 32],
            until_ms: clock::unix_ms() + 2_000,
        };
        let token = Some(row.sha256);
        tables.take(AccessUpdate::TokenCreated(row));
        let standing = CallerKind::Client { token };
        let mut by_token = open(tables.1.named("bob".into(), standing, None, ""));
        assert_eq!(end(&mut by_token).await, Reason::Unauthenticated);
        tables.1.wait_for_tables(Duration::from_secs(2));
        tables.1.update(&tables.0);
        let mut by_name = open(tables.1.client("bob"));
        assert_eq!(end(&mut by_name).await, Reason::NoManager);
    }
}
