//! The thread of a subscription (the *keeper*). It receives the stream's messages, drives the state machine, runs the
//! application's check and writes the cache. These steps may be slow, and block neither the stream nor readers of the
//! values.
//!
//! A *state* is the set of subscribed objects at one log position. For each new state the machine returns three actions
//! in turn: `Check` runs the application's check, `Keep` commits the state to the cache, and `Show` makes it the state
//! that the application uses. The keeper reports back with `checked`, and with `kept` or `not_kept`. A `Kept` is one
//! object in the cache.
//!
//! - A state is *held back* until its large files are downloaded (see `large_files`).
//! - An *open update*, or `Offer`, is a write that waits for the subscribers' consent. `Settled` is its outcome (see
//!   `consent`).
//! - `Say` is a message to the server, and `Has` the position from which the subscriber resumes.

mod check;
mod consent;
mod large_files;
mod progress;

pub use check::{Check, Verdict};

use super::cache::Opened;
use super::cached_object::Kept;
use super::fetching::Fetching;
use super::files::Files;
use super::machine::{Action, Machine, Part, State};
use super::relaying::Relaying;
use super::status::{FreshAt, Status};
use super::store::Store;
use super::values::Values;
use crate::object::{pair, wire_pair};
use std::io;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{mpsc, oneshot, watch};
use understudy_proto::limits::REFUSAL_BYTES_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_request::{Has, Kind as Say};
use understudy_proto::v1::subscribe_response::{Begun, FilePart, Offer, Settled, Update};
use understudy_proto::{LogPosition, v1};

/// The reason why the keeper abandons a stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Stop {
    /// The stream's messages are invalid or cannot be stored. Another server may work.
    Failed(String),
    /// Some messages were skipped. A new stream resends the changes since the newest local state.
    Resubscribe,
}

impl From<String> for Stop {
    fn from(why: String) -> Stop {
        Stop::Failed(why)
    }
}

/// An event for the keeper, usually from the stream.
pub enum StreamEvent {
    /// A new stream is starting. The keeper sends its position to `reply`, and later sends to `stop` if it abandons the
    /// stream.
    Connecting {
        reply: oneshot::Sender<Option<Has>>,
        stop: oneshot::Sender<Stop>,
        /// Messages to the server, which are sent after the first one.
        outbox: mpsc::Sender<Say>,
    },
    /// The server has accepted the stream, and names its cluster and namespace.
    Begun(Begun),
    /// A part of a newer state.
    Update(Update),
    /// An open update.
    Offer(Offer),
    /// The outcome of an open update.
    Settled(Settled),
    /// A part of a requested large file.
    FilePart(FilePart),
    /// Nothing else has changed up to `through`. `fresh` is the time at which that position was current.
    Progress {
        through: LogPosition,
        fresh: Option<Instant>,
    },
    /// Retry a check that a local problem prevented.
    Recheck,
}

pub struct Keeper {
    namespace: String,
    scope: Arc<Scope>,
    machine: Machine<Kept>,
    store: Store,
    files: Files,
    fetching: Fetching,
    /// Whether the server reported that the previous state is no longer in its log, because a forced promotion
    /// discarded that part of the log. Cleared when the incoming state is complete.
    is_forked: bool,
    /// Whether newer states arrived on this stream and were skipped.
    skipped: bool,
    check: Option<Check>,
    /// Whether a local problem prevented the check of the newest state.
    check_blocked: bool,
    /// The callbacks of a relay, if this is a relay's subscription.
    relaying: Option<Arc<dyn Relaying>>,
    status: Arc<watch::Sender<Status>>,
    /// Stops the current stream. `None` if there is none, or it was abandoned.
    stop: Option<oneshot::Sender<Stop>>,
    /// The time at which the state's freshness was last recorded in the cache.
    fresh_recorded: Option<Instant>,
}

impl Keeper {
    /// `opened` is the cache, if there is one.
    pub fn new(
        namespace: &str,
        scope: Scope,
        opened: Option<Opened>,
        check: Option<Check>,
        relaying: Option<Arc<dyn Relaying>>,
        status: Arc<watch::Sender<Status>>,
    ) -> Keeper {
        let files = opened.as_ref().map(|opened| opened.files.clone());
        let (store, saved, fresh_ms) = match opened {
            Some(opened) => (Store::Dir(opened.cache), opened.saved, opened.fresh_ms),
            None => (Store::Memory(None), Default::default(), 0),
        };
        let keeper = Keeper {
            namespace: namespace.to_string(),
            machine: Machine::new(scope.clone(), saved),
            scope: Arc::new(scope),
            store,
            files: files.unwrap_or_default(),
            fetching: Fetching::default(),
            is_forked: false,
            skipped: false,
            check,
            check_blocked: false,
            relaying,
            status,
            stop: None,
            fresh_recorded: None,
        };
        let fresh = FreshAt {
            instant: None,
            unix_ms: fresh_ms,
        };
        keeper.status.send_modify(|status| {
            status.fresh = Some(fresh).filter(|fresh| fresh.unix_ms > 0);
        });
        if let Some(state) = keeper.machine.shown() {
            keeper.show(state.clone());
        }
        keeper
    }

    /// Handles events until all senders are dropped.
    pub fn run(mut self, mut events: mpsc::Receiver<StreamEvent>) {
        // A state with a missing file is checked once the file is downloaded.
        let recheck = match self.files.all_whole() {
            true => self.machine.try_again(),
            false => None,
        };
        if let Err(why) = self.run_actions(recheck) {
            self.stop_stream(why.into());
        }
        self.publish_status(false);
        while let Some(event) = events.blocking_recv() {
            if let Err(why) = self.on_event(event) {
                self.stop_stream(why);
            }
        }
        self.record_fresh();
    }

    fn stop_stream(&mut self, why: Stop) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(why);
        }
    }

    fn on_event(&mut self, event: StreamEvent) -> Result<(), Stop> {
        match event {
            StreamEvent::Connecting {
                reply,
                stop,
                outbox,
            } => {
                self.machine.disconnected();
                // The new stream offers all open updates again.
                self.status.send_modify(|status| status.votes.clear());
                self.store.rollback().map_err(cache_error)?;
                self.stop = Some(stop);
                self.fetching.restart(outbox.clone());
                (self.is_forked, self.skipped) = (false, false);
                if let Some(relaying) = &self.relaying {
                    relaying.begins(outbox);
                }
                let _ = reply.send(self.resume_point());
                Ok(())
            }
            StreamEvent::Recheck => Ok(self.recheck()?),
            // Ignore the remaining events of an abandoned stream.
            _ if self.stop.is_none() => Ok(()),
            StreamEvent::Update(_) | StreamEvent::Offer(_) | StreamEvent::Settled(_)
                if self.skip_if_overdue() =>
            {
                Ok(())
            }
            StreamEvent::Begun(begun) => {
                if let Some(relaying) = &self.relaying {
                    relaying.begun(&begun)?;
                }
                let (cluster, id) = (begun.cluster_id, begun.namespace_id);
                let bound = self.store.bind(&self.namespace, cluster, id);
                Ok(bound.map_err(cache_error)?)
            }
            StreamEvent::Update(update) => self.on_update(update),
            StreamEvent::Offer(offer) => {
                self.fetching.queue(offer)?;
                self.process_waiting()
            }
            StreamEvent::Settled(settled) => self.on_settled(&settled),
            StreamEvent::FilePart(part) => self.on_file_part(&part),
            StreamEvent::Progress { through, fresh } => {
                self.on_progress(through, fresh);
                self.resubscribe_if_stuck()?;
                self.process_waiting()?;
                // The application may have dropped old snapshots.
                self.files.remove_unneeded();
                Ok(())
            }
        }
    }

    /// Returns the local position and scope, so that a server sends only the difference.
    fn resume_point(&self) -> Option<Has> {
        let (cluster_id, namespace_id) = self.store.ids()?;
        let (at, scope) = self.machine.has()?;
        Some(Has {
            cluster_id,
            namespace_id,
            at: Some(wire_pair(at)),
            scope: scope.prefixes().to_vec(),
        })
    }

    fn put(&mut self, object: v1::Object) -> io::Result<Kept> {
        Ok(self.store.put(object)?.with_file(&self.files))
    }

    fn on_update(&mut self, update: Update) -> Result<(), Stop> {
        if update.whole {
            self.fetching.clear_offers();
        }
        let mut objects = Vec::with_capacity(update.objects.len());
        for object in update.objects {
            let key = object.key.clone();
            objects.push((key, self.put(object).map_err(cache_error)?));
        }
        if !objects.is_empty() {
            self.fetching.clear_failure();
        }
        // Missing files are known only once all parts of the state have arrived.
        let is_held_back = !update.more && !self.files.all_whole();
        let part = Part {
            through: pair(update.through),
            objects,
            deleted: update.deleted,
            unchanged: update.unchanged,
            whole: update.whole,
            more: update.more || is_held_back,
        };
        self.is_forked |= update.cut_off;
        // `told` passes the part to the machine, and fails if the server has violated the protocol.
        let next = self.machine.told(part).map_err(|violation| violation.0)?;
        self.run_actions(next)?;
        if is_held_back {
            self.machine.hold_back();
            return self.process_waiting();
        }
        if update.more {
            return Ok(());
        }
        self.on_state_complete()?;
        self.process_waiting()
    }

    /// Finishes a state that was completely received and checked.
    fn on_state_complete(&mut self) -> Result<(), Stop> {
        self.fetching.waiting_since = None;
        // Publish a rejection before `caught_up` is set, so that no reader sees the one without the other.
        let is_forked = std::mem::take(&mut self.is_forked);
        self.publish_status(is_forked);
        if !self.files.is_empty() {
            let objects = self.machine.saved().newest.objects.iter();
            for file in objects.filter_map(|(_, cached)| cached.file()) {
                file.mark_used();
            }
        }
        if self.skipped {
            return Err(Stop::Resubscribe);
        }
        self.status.send_modify(|status| status.caught_up = true);
        self.rewrite_if_needed()?;
        self.files.remove_unneeded();
        Ok(())
    }

    fn run_actions(&mut self, mut next: Option<Action<Kept>>) -> Result<(), String> {
        while let Some(action) = next {
            next = match action {
                Action::Check(state) => {
                    let verdict = self.run_check(&Values::new(state, self.scope.clone()));
                    self.check_blocked = matches!(verdict, Verdict::Hindered(_));
                    Some(self.machine.checked(verdict.into_result()))
                }
                Action::Keep(mark) => match self.store.commit(&mark) {
                    Ok(()) => self.machine.kept(),
                    Err(error) => {
                        let why = cache_error(error);
                        let vote = self.machine.not_kept(&why);
                        Some(vote.ok_or(why)?)
                    }
                },
                Action::Show(state) => {
                    self.show(state);
                    None
                }
                Action::Answer {
                    update,
                    opened,
                    declined,
                } => {
                    self.record_vote(update, opened, declined)?;
                    None
                }
            };
        }
        Ok(())
    }

    fn show(&self, state: State<Kept>) {
        let values = Values::new(state, self.scope.clone());
        self.status.send_modify(|status| {
            status.values = Some(values);
            status.generation += 1;
        });
    }

    fn rewrite_if_needed(&mut self) -> Result<(), String> {
        let Store::Dir(cache) = &mut self.store else {
            return Ok(());
        };
        // A rewrite would lose the objects of a partly received state.
        if !cache.needs_rewrite() || self.machine.is_coming() {
            return Ok(());
        }
        let fresh_ms = self.status.borrow().fresh.map_or(0, |fresh| fresh.unix_ms);
        let accepted: Vec<_> = self.machine.accepted().cloned().collect();
        let rewritten = cache.rewrite(self.machine.saved(), &accepted, fresh_ms);
        let (saved, accepted) = rewritten.map_err(cache_error)?;
        // The objects now have other offsets, so the machine needs the new handles.
        self.machine.moved(saved, accepted);
        if let Some(state) = self.machine.shown() {
            let values = Values::new(state.clone(), self.scope.clone());
            self.status.send_if_modified(|status| {
                status.values = Some(values);
                false
            });
        }
        Ok(())
    }
}

fn cache_error(error: io::Error) -> String {
    format!("the cache cannot be written: {error}")
}

/// Reduces a reason to one line of limited length, for reports and display.
fn one_line(why: &str) -> String {
    let mut line = why.split_whitespace().collect::<Vec<_>>().join(" ");
    if line.len() > REFUSAL_BYTES_MAX {
        let end = (0..=REFUSAL_BYTES_MAX)
            .rev()
            .find(|at| line.is_char_boundary(*at));
        line.truncate(end.unwrap_or_default());
    }
    line
}

#[cfg(test)]
mod tests {
    use super::super::cache::Cache;
    use super::super::machine::Mark;
    use super::*;
    use bytes::Bytes;
    use std::fs;
    use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

    #[test]
    fn a_hindered_check_is_retried_and_is_not_a_rejection() {
        const VERDICTS: [Verdict; 3] = [
            Verdict::Hindered(String::new()),
            Verdict::Refused(String::new()),
            Verdict::Good,
        ];
        let verdict = Arc::new(AtomicU8::new(0));
        let current = verdict.clone();
        let status = Arc::new(watch::Sender::new(Status::default()));
        let mut keeper = Keeper::new(
            "config",
            Scope::new([Bytes::new()]).unwrap(),
            None,
            Some(Box::new(move |_| {
                VERDICTS[current.load(SeqCst) as usize].clone()
            })),
            None,
            status.clone(),
        );
        let (reply, _has) = oneshot::channel();
        let (stop, _why) = oneshot::channel();
        let (outbox, _sent) = mpsc::channel(9);
        let update = Update {
            through: Some(wire_pair(LogPosition::new(1, 1))),
            whole: true,
            ..Update::default()
        };
        for event in [
            StreamEvent::Connecting {
                reply,
                stop,
                outbox,
            },
            StreamEvent::Begun(Begun::default()),
            StreamEvent::Update(update),
            StreamEvent::Recheck,
        ] {
            keeper.on_event(event).unwrap();
        }
        let flags = || {
            let status = status.borrow();
            let (rejected, hindered) = (status.rejected.is_some(), status.check_error.is_some());
            (rejected, hindered, status.values.is_some())
        };
        assert_eq!(flags(), (false, true, false));
        verdict.store(1, SeqCst);
        keeper.on_event(StreamEvent::Recheck).unwrap();
        assert_eq!(flags(), (true, false, false));
        // A refusal is final: only a newer state is checked.
        verdict.store(2, SeqCst);
        keeper.on_event(StreamEvent::Recheck).unwrap();
        assert_eq!(flags(), (true, false, false));
        let newer = Update {
            through: Some(wire_pair(LogPosition::new(1, 2))),
            objects: vec![v1::Object {
                key: "a".into(),
                ..v1::Object::default()
            }],
            ..Update::default()
        };
        verdict.store(0, SeqCst);
        keeper.on_event(StreamEvent::Update(newer)).unwrap();
        verdict.store(2, SeqCst);
        keeper.on_event(StreamEvent::Recheck).unwrap();
        assert_eq!(flags(), (false, false, true));
    }

    #[test]
    fn after_corruption_no_start_shows_a_possibly_stale_state() {
        let dir = tempfile::tempdir().unwrap();
        let objects = dir.path().join("objects");
        let scope = Scope::new([Bytes::new()]).unwrap();
        let open = || Cache::open(dir.path(), "config").unwrap();
        let shown = || {
            let status = Arc::new(watch::Sender::new(Status::default()));
            let keeper = Keeper::new(
                "config",
                scope.clone(),
                Some(open()),
                None,
                None,
                status.clone(),
            );
            // No events arrive, as if no server responded.
            let (_, events) = mpsc::channel(1);
            keeper.run(events);
            let values = status.borrow().values.clone();
            values.map(|values| values.version())
        };
        let mut cache = open().cache;
        cache.bind("config", &vec![3; 16].into(), 9).unwrap();
        let mut ends = Vec::new();
        for version in 1..=2 {
            let at = LogPosition::new(1, version);
            let object = v1::Object {
                key: "a".into(),
                pair: Some(wire_pair(at)),
                components: Vec::new(),
                ..v1::Object::default()
            };
            cache.put(object).unwrap();
            let mark = Mark::State {
                at,
                scope: scope.clone(),
                put: 1,
                removed: Vec::new(),
                shown: true,
            };
            cache.commit(&mark).unwrap();
            ends.push(fs::metadata(&objects).unwrap().len());
        }
        drop(cache);
        assert_eq!(shown(), Some(LogPosition::new(1, 2)));
        let mut damaged = fs::read(&objects).unwrap();
        damaged[ends[0] as usize + 10] ^= 1;
        fs::write(&objects, damaged).unwrap();
        assert_eq!((shown(), shown()), (None, None));
    }
}
