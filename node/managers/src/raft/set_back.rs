//! How a manager that has forgotten votes and entries is taken in again, without a person.
//!
//! It knows that when the leader finds it to lack what it acknowledged (`acknowledged`), when it is called by an id that its folder had
//! later (`lives`), or when its log is gone (`folder`). Then it comes in as a new folder does (`admission`):
//!
//! 1. It draws a new id for its folder, and stores with it that it *sits out*. It refuses every call that does not bear this id, and
//!    tells the id in the refusal. It asks for no vote, and calls nobody as a leader.
//! 2. The leader binds the id in the tables. Whoever has applied that calls the manager by it, and is followed or voted for. Without that
//!    vote the group could stand still for good, if it lost its leader now: the manager catches up from a leader only.
//! 3. When its own tables have the binding, it stores that it takes part, and is a manager like the others.
//!
//! Nothing in the folder is given up for that. An earlier state of a log is the log of a manager that was away, and Raft mends it as such.
//!
//! # Why that is safe
//!
//! The id was drawn after the loss, and the manager acknowledges nothing until the binding is committed. So a majority *without it* took
//! the binding, from a leader of some term T, after everything that it has forgotten.
//!
//! - **Entries.** Whatever was committed with a forgotten acknowledgement is before the binding in that leader's log. So it is on a
//!   majority again. Until the manager has it too, it votes only for who has applied the binding, and so has it. What it acknowledges
//!   meanwhile, it has.
//! - **Votes of terms after T.** They went to candidates that asked before the binding was written, with logs that lack it. Every majority
//!   has another manager that took the binding. That one had not voted after T then, and refuses such a log since. So they elect nobody,
//!   and the manager may vote in those terms again.
//! - **Votes up to T.** Who calls by the new id has the binding, so it leads in T or later, or stands after T. The manager stores the
//!   caller's vote before it answers: it follows no earlier leader, and votes in none of those terms again.
//!
//! Without a majority of others nothing is bound: the manager waits, also across restarts, and the group stands still. With two managers
//! that is always so. And one that went back to when it was the only manager may have elected itself and written another history: it is
//! refused like an emptied one. What holds while nobody knows of the loss is in `outdated`.

use super::admission::{Admission, Loss, Participation, Stored};
use super::group::Group;
use super::lives;
use std::time::Duration;
use understudy_proto::failure::{Failure, Reason};

/// In the metadata of a refusal: the id that the folder has now.
const NEW_FOLDER: &str = "new_folder";

/// The id with which a manager that refused a call asks to be taken in.
pub(super) fn asks_with(refusal: &Failure) -> Option<&str> {
    refusal.metadata.get(NEW_FOLDER).map(String::as_str)
}

impl Stored {
    /// Whether a call for that folder ends this life: the caller knows of one that the folder has forgotten.
    fn is_ended_by(&self, target: &str) -> bool {
        let same = lives::of_one_folder(target, &self.folder);
        match self.loss {
            Some(Loss::Log) => !target.is_empty(),
            _ => same && target != self.folder && !lives::follows(&self.folder, target),
        }
    }
}

impl Admission {
    /// Step 1, if a call for the folder `target` tells of a loss.
    pub(super) fn notice_loss(&self, target: &str) -> Result<(), Failure> {
        if !self.stored().is_ended_by(target) {
            return Ok(());
        }
        if !self.sits_out() && self.is_the_only_voter() {
            return Err(self.replaced());
        }
        let mut news = false;
        let begin_anew = |stored: &mut Stored| {
            // Another call may have come first.
            news = stored.is_ended_by(target);
            if news {
                stored.folder = lives::draw_after(target);
                stored.part = Participation::Late;
                stored.loss = Some(Loss::Known);
            }
        };
        self.change(begin_anew).map_err(not_stored)?;
        if news {
            tracing::warn!(
                folder = self.folder(),
                "this manager's data folder was set back, and lacks what it had acknowledged: it does not vote until it is taken in again"
            );
        }
        Ok(())
    }

    /// It has forgotten something, and is not taken in again yet.
    pub(super) fn sits_out(&self) -> bool {
        self.stored().loss.is_some()
    }

    /// The answer to what a manager that sits out does not do.
    pub(super) fn not_taken_in(&self) -> Failure {
        let why = "this manager was set back, and is not taken in again yet";
        Failure::no(Reason::Starting, why).with(NEW_FOLDER, self.folder())
    }

    /// Step 3. `bound`: its folder in its own tables.
    fn take_part_again(&self, bound: &str) -> Result<(), Failure> {
        if self.folder() != bound {
            return Ok(());
        }
        // The sync covers the log and the vote too.
        let taken_in = |stored: &mut Stored| {
            if stored.folder == bound {
                (stored.part, stored.loss) = (Participation::Member, None);
            }
        };
        self.change(taken_in).map_err(not_stored)
    }
}

fn not_stored(error: std::io::Error) -> Failure {
    let why = format!("whether this folder takes part is not stored: {error}");
    Failure::no(Reason::StorageFailed, why)
}

impl Group {
    /// Lets this manager stand for election, except while it sits out. Ends with the group.
    pub(super) async fn stand_unless_set_back(&self) {
        let admission = self.identity().admission();
        let mut changes = admission.changes();
        loop {
            if admission.sits_out() {
                self.sit_out().await;
            }
            self.raft().runtime_config().elect(!admission.sits_out());
            tokio::select! {
                _ = changes.changed() => {}
                () = self.view().state_machine_ended() => return,
            }
        }
    }

    async fn sit_out(&self) {
        let admission = self.identity().admission();
        self.raft().runtime_config().elect(false);
        admission.waits_for(
            "this manager has lost a part of its log, or all of it, and a majority of the other managers has to take it in again: start \
             them. If they are lost, `understudy cluster managers recover` makes new managers",
        );
        while admission.sits_out() {
            if self.has_stopped() {
                return;
            }
            if let Err(failure) = admission.take_part_again(&admission.folder_of(self.id())) {
                tracing::error!(%failure, "cannot take part");
            }
            self.news_within(Duration::from_millis(50)).await;
        }
        admission.waits_for("");
        tracing::info!("this manager has caught up, and votes again");
    }

    /// Step 2, at the leader and in its turn.
    pub(super) async fn take_in_again(&self) -> Result<(), Failure> {
        for (id, folder) in self.to_take_in() {
            tracing::warn!(
                manager = id,
                "its data folder was set back: it is taken in again, and votes when it has caught up"
            );
            self.bind_folder(id, folder).await?;
        }
        Ok(())
    }

    /// The managers that sit out with an id that is not bound yet.
    pub(super) fn to_take_in(&self) -> Vec<(u64, String)> {
        let admission = self.identity().admission();
        let mut asking = self.links().acknowledged().asking();
        asking.retain(|(id, folder)| lives::follows(folder, &admission.folder_of(*id)));
        asking
    }
}
