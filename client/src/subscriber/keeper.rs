//! The thread of a subscription: it drives the state machine, asks the application and writes the cache. All of that may take its time,
//! and holds up neither the stream nor whoever reads values. `consent` has what it does about open updates, `large_files` what it does
//! about files that are not here yet.

mod consent;
mod large_files;

use super::cache::Opened;
use super::fetching::Fetching;
use super::files::Files;
use super::kept::Kept;
use super::machine::{Action, Machine, Part, State};
use super::relaying::Relaying;
use super::status::{FreshAt, Status};
use super::store::Store;
use super::values::Values;
use crate::object::{pair, wire_pair};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use understudy_proto::limits::REFUSAL_BYTES_MAX;
use understudy_proto::scope::Scope;
use understudy_proto::v1::subscribe_request::{Has, Kind as Say};
use understudy_proto::v1::subscribe_response::{Begun, FilePart, Offer, Settled, Update};
use understudy_proto::{LogPosition, v1};

/// What an application says of a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It can be used.
    Good,
    /// This application cannot use it: the last good one stays, and the next one is tried all the same.
    Refused(String),
    /// Something on this machine kept it from being looked at, such as a full disk: it is asked again every few seconds. An open update
    /// is declined, for the others do not wait.
    Hindered(String),
}

impl From<Result<(), String>> for Verdict {
    fn from(verdict: Result<(), String>) -> Verdict {
        match verdict {
            Ok(()) => Verdict::Good,
            Err(why) => Verdict::Refused(why),
        }
    }
}

impl Verdict {
    /// The error: why it is not used now.
    fn usable(self) -> Result<(), String> {
        match self {
            Verdict::Good => Ok(()),
            Verdict::Refused(why) | Verdict::Hindered(why) => Err(why),
        }
    }
}

/// Asks the application.
pub type Check = Box<dyn Fn(&Values) -> Verdict + Send>;

/// How often it is noted in the cache that nothing is new.
const NOTE_EVERY: Duration = Duration::from_secs(60);

/// Why a stream is heard no more.
#[derive(Debug, PartialEq, Eq)]
pub enum Stop {
    /// What it tells cannot be taken: another server may do better.
    Failed(String),
    /// Not all that it told was taken: another stream tells what is new since the newest state that is here.
    Anew,
}

impl From<String> for Stop {
    fn from(why: String) -> Stop {
        Stop::Failed(why)
    }
}

/// What the stream tells.
pub enum StreamEvent {
    /// A stream begins. What there is goes to `reply`; `broken` is told why it cannot go on.
    Begin {
        reply: oneshot::Sender<Option<Has>>,
        broken: oneshot::Sender<Stop>,
        /// To the server, behind the first message.
        say: mpsc::Sender<Say>,
    },
    Begun(Begun),
    Update(Update),
    Offer(Offer),
    Settled(Settled),
    /// Of a large file that was asked for.
    FilePart(FilePart),
    /// Nothing else is new up to there; the time since when that was so.
    Standing {
        through: LogPosition,
        fresh: Option<Instant>,
    },
    /// What the application was kept from looking at may be looked at now.
    Again,
}

pub struct Keeper {
    namespace: String,
    scope: Arc<Scope>,
    machine: Machine<Kept>,
    store: Store,
    files: Files,
    fetching: Fetching,
    /// The state that is held back is not on the branch of the one before.
    cut_off: bool,
    /// Newer states were told on this stream, and not taken.
    left_out: bool,
    check: Option<Check>,
    /// The application could not look at the newest state.
    hindered: bool,
    /// Of a relay.
    relaying: Option<Arc<dyn Relaying>>,
    status: Arc<watch::Sender<Status>>,
    /// Of the stream that is heard.
    broken: Option<oneshot::Sender<Stop>>,
    /// When it was noted in the cache how fresh it is.
    noted: Option<Instant>,
}

impl Keeper {
    /// `opened`: the cache, if there is one.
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
            Some(opened) => (Store::Folder(opened.cache), opened.saved, opened.fresh_ms),
            None => (Store::Memory(None), Default::default(), 0),
        };
        let keeper = Keeper {
            namespace: namespace.to_string(),
            machine: Machine::new(scope.clone(), saved),
            scope: Arc::new(scope),
            store,
            files: files.unwrap_or_default(),
            fetching: Fetching::default(),
            cut_off: false,
            left_out: false,
            check,
            hindered: false,
            relaying,
            status,
            broken: None,
            noted: None,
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

    /// Until nobody tells anything any more.
    pub fn run(mut self, mut told: mpsc::Receiver<StreamEvent>) {
        // What lacks a file is tried when that is here.
        let again = match self.files.all_whole() {
            true => self.machine.try_again(),
            false => None,
        };
        if let Err(why) = self.carry_out(again) {
            self.give_up(why.into());
        }
        self.tell(false);
        while let Some(told) = told.blocking_recv() {
            if let Err(why) = self.take(told) {
                self.give_up(why);
            }
        }
        self.note_fresh();
    }

    fn give_up(&mut self, why: Stop) {
        if let Some(broken) = self.broken.take() {
            let _ = broken.send(why);
        }
    }

    fn take(&mut self, told: StreamEvent) -> Result<(), Stop> {
        match told {
            StreamEvent::Begin { reply, broken, say } => {
                self.machine.disconnected();
                // What is still open is offered again.
                self.status.send_modify(|status| status.answers.clear());
                self.store.forget().map_err(cache_failed)?;
                self.broken = Some(broken);
                self.fetching.begin(say.clone());
                (self.cut_off, self.left_out) = (false, false);
                if let Some(relaying) = &self.relaying {
                    relaying.begins(say);
                }
                let _ = reply.send(self.has());
                Ok(())
            }
            StreamEvent::Again => Ok(self.look_again()?),
            // Of a stream that was given up.
            _ if self.broken.is_none() => Ok(()),
            StreamEvent::Update(_) | StreamEvent::Offer(_) | StreamEvent::Settled(_)
                if self.finishes_first() =>
            {
                Ok(())
            }
            StreamEvent::Begun(begun) => {
                if let Some(relaying) = &self.relaying {
                    relaying.begun(&begun)?;
                }
                let (cluster, id) = (begun.cluster_id, begun.namespace_id);
                let begun = self.store.begin(&self.namespace, cluster, id);
                Ok(begun.map_err(cache_failed)?)
            }
            StreamEvent::Update(update) => self.update(update),
            StreamEvent::Offer(offer) => {
                self.fetching.queue(offer)?;
                self.go_on()
            }
            StreamEvent::Settled(settled) => self.settled(&settled),
            StreamEvent::FilePart(part) => self.file_part(&part),
            StreamEvent::Standing { through, fresh } => {
                self.stands(through, fresh);
                self.hopes()?;
                self.go_on()?;
                // The application may have let go of old values.
                self.files.remove_unneeded();
                Ok(())
            }
        }
    }

    /// What a server needs to know to send only the rest.
    fn has(&self) -> Option<Has> {
        let (cluster_id, namespace_id) = self.store.of()?;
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

    fn update(&mut self, update: Update) -> Result<(), Stop> {
        if update.whole {
            self.fetching.clear_offers();
        }
        let mut objects = Vec::with_capacity(update.objects.len());
        for object in update.objects {
            let key = object.key.clone();
            objects.push((key, self.put(object).map_err(cache_failed)?));
        }
        if !objects.is_empty() {
            self.fetching.try_again();
        }
        // Whether a file is missing shows when all of the state is there.
        let is_held_back = !update.more && !self.files.all_whole();
        let part = Part {
            through: pair(update.through),
            objects,
            deleted: update.deleted,
            unchanged: update.unchanged,
            whole: update.whole,
            more: update.more || is_held_back,
        };
        self.cut_off |= update.cut_off;
        let next = self.machine.told(part).map_err(|breach| breach.0)?;
        self.carry_out(next)?;
        if is_held_back {
            self.machine.hold_back();
            return self.go_on();
        }
        if update.more {
            return Ok(());
        }
        self.is_there()?;
        self.go_on()
    }

    /// All of a state came, and was checked.
    fn is_there(&mut self) -> Result<(), Stop> {
        self.fetching.waits_since = None;
        // What was rejected is known before anybody takes the subscription to be in step.
        let cut_off = std::mem::take(&mut self.cut_off);
        self.tell(cut_off);
        if !self.files.is_empty() {
            let objects = self.machine.saved().newest.objects.iter();
            for file in objects.filter_map(|(_, kept)| kept.file()) {
                file.mark_used();
            }
        }
        if self.left_out {
            return Err(Stop::Anew);
        }
        self.status.send_modify(|status| status.in_step = true);
        self.rewrite_if_old()?;
        self.files.remove_unneeded();
        Ok(())
    }

    // ---- what the machine wants

    fn carry_out(&mut self, mut next: Option<Action<Kept>>) -> Result<(), String> {
        while let Some(action) = next {
            next = match action {
                Action::Check(state) => {
                    let verdict = self.ask(&Values::new(state, self.scope.clone()));
                    self.hindered = matches!(verdict, Verdict::Hindered(_));
                    Some(self.machine.checked(verdict.usable()))
                }
                Action::Keep(mark) => match self.store.mark(&mark) {
                    Ok(()) => self.machine.kept(),
                    Err(error) => {
                        let why = cache_failed(error);
                        let refused = self.machine.not_kept(&why);
                        Some(refused.ok_or(why)?)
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
                    self.answer(update, opened, declined)?;
                    None
                }
            };
        }
        Ok(())
    }

    fn ask(&self, values: &Values) -> Verdict {
        let Some(check) = &self.check else {
            return Verdict::Good;
        };
        let verdict = catch_unwind(AssertUnwindSafe(|| check(values)));
        let panicked = |_| Verdict::Refused("the application's check panicked".to_string());
        match verdict.unwrap_or_else(panicked) {
            Verdict::Good => Verdict::Good,
            Verdict::Refused(why) => Verdict::Refused(shortened(&why)),
            Verdict::Hindered(why) => Verdict::Hindered(shortened(&why)),
        }
    }

    /// Asks once more about the newest state, if the application could not look at it. As long as it cannot, nothing is written: the disk
    /// may be full.
    fn look_again(&mut self) -> Result<(), String> {
        // One that could not be kept, either, is told again.
        let is_kept = !self.machine.is_coming() && !self.machine.shows_newest();
        if !self.hindered || !is_kept {
            return Ok(());
        }
        let newest = self.machine.saved().newest.clone();
        let verdict = self.ask(&Values::new(newest, self.scope.clone()));
        if matches!(verdict, Verdict::Hindered(_)) {
            return Ok(());
        }
        self.hindered = false;
        if self.machine.try_again().is_some() {
            let next = self.machine.checked(verdict.usable());
            self.carry_out(Some(next))?;
        }
        self.tell(false);
        Ok(())
    }

    fn show(&self, state: State<Kept>) {
        let values = Values::new(state, self.scope.clone());
        self.status.send_modify(|status| {
            status.values = Some(values);
            status.shown += 1;
        });
    }

    // ---- how it stands

    fn stands(&mut self, through: LogPosition, fresh: Option<Instant>) {
        // A newer state may be told and not be here.
        let fresh = fresh.filter(|_| !self.machine.is_coming());
        self.machine.passed(through);
        if let (Some(relaying), Some(fresh)) = (&self.relaying, fresh) {
            relaying.fresh(fresh);
        }
        if let Some(fresh) = fresh.filter(|_| self.machine.shows_newest()) {
            let fresh = Some(FreshAt::new(fresh));
            self.status.send_modify(|status| status.fresh = fresh);
        }
        self.tell(false);
        // A relay is not to be behind its subscribers after a start.
        let is_due = |noted: Instant| self.relaying.is_some() || noted.elapsed() >= NOTE_EVERY;
        if self.noted.is_none_or(is_due) {
            self.note_fresh();
        }
    }

    /// What the handle, the next report and a relay say.
    fn tell(&self, cut_off: bool) {
        let machine = &self.machine;
        let came = machine.saved().scope.is_some();
        if let Some(relaying) = self.relaying.as_ref().filter(|_| came) {
            relaying.has(machine.saved(), cut_off);
        }
        let (newest, unused) = (machine.saved().newest.at, machine.rejected());
        let unused = unused.map(str::to_string);
        let (rejected, hindered) = match self.hindered {
            true => (None, unused),
            false => (unused, None),
        };
        let shown = machine.shown().map(|state| state.at);
        self.status.send_if_modified(|status| {
            if let (Some(values), Some(at)) = (&mut status.values, shown) {
                values.passed(at);
            }
            let changed = status.newest != newest
                || (&status.rejected, &status.hindered) != (&rejected, &hindered);
            status.newest = newest;
            (status.rejected, status.hindered) = (rejected, hindered);
            changed
        });
    }

    /// How old the state is has to be known after a start, too.
    fn note_fresh(&mut self) {
        let fresh = self.status.borrow().fresh;
        if let (Some(fresh), true) = (fresh, self.machine.shows_newest()) {
            self.noted = Some(Instant::now());
            let at = self.machine.saved().newest.at;
            // Without the note the state only seems older than it is.
            let _ = self.store.fresh(fresh.unix_ms, at);
        }
    }

    fn rewrite_if_old(&mut self) -> Result<(), String> {
        let Store::Folder(cache) = &mut self.store else {
            return Ok(());
        };
        // What was put for a state that is still coming would not be in the new file.
        if !cache.is_old() || self.machine.is_coming() {
            return Ok(());
        }
        let fresh_ms = self.status.borrow().fresh.map_or(0, |fresh| fresh.unix_ms);
        let accepted: Vec<_> = self.machine.accepted().cloned().collect();
        let moved = cache.rewrite(self.machine.saved(), &accepted, fresh_ms);
        let (saved, accepted) = moved.map_err(cache_failed)?;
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

fn cache_failed(error: io::Error) -> String {
    format!("the cache cannot be written: {error}")
}

/// In one line, as it is sent and shown.
fn shortened(why: &str) -> String {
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
    fn an_application_that_could_not_look_is_asked_again_and_has_refused_nothing() {
        const VERDICTS: [Verdict; 3] = [
            Verdict::Hindered(String::new()),
            Verdict::Refused(String::new()),
            Verdict::Good,
        ];
        let says = Arc::new(AtomicU8::new(0));
        let said = says.clone();
        let status = Arc::new(watch::Sender::new(Status::default()));
        let mut keeper = Keeper::new(
            "config",
            Scope::new([Bytes::new()]).unwrap(),
            None,
            Some(Box::new(move |_| {
                VERDICTS[said.load(SeqCst) as usize].clone()
            })),
            None,
            status.clone(),
        );
        let (reply, _has) = oneshot::channel();
        let (broken, _why) = oneshot::channel();
        let (say, _said) = mpsc::channel(9);
        let update = Update {
            through: Some(wire_pair(LogPosition::new(1, 1))),
            whole: true,
            ..Update::default()
        };
        for told in [
            StreamEvent::Begin { reply, broken, say },
            StreamEvent::Begun(Begun::default()),
            StreamEvent::Update(update),
            StreamEvent::Again,
        ] {
            keeper.take(told).unwrap();
        }
        let stands = || {
            let status = status.borrow();
            let (rejected, hindered) = (status.rejected.is_some(), status.hindered.is_some());
            (rejected, hindered, status.values.is_some())
        };
        assert_eq!(stands(), (false, true, false));
        says.store(1, SeqCst);
        keeper.take(StreamEvent::Again).unwrap();
        assert_eq!(stands(), (true, false, false));
        // That was a verdict: only a newer state is looked at.
        says.store(2, SeqCst);
        keeper.take(StreamEvent::Again).unwrap();
        assert_eq!(stands(), (true, false, false));
        let newer = Update {
            through: Some(wire_pair(LogPosition::new(1, 2))),
            objects: vec![v1::Object {
                key: "a".into(),
                ..v1::Object::default()
            }],
            ..Update::default()
        };
        says.store(0, SeqCst);
        keeper.take(StreamEvent::Update(newer)).unwrap();
        says.store(2, SeqCst);
        keeper.take(StreamEvent::Again).unwrap();
        assert_eq!(stands(), (false, false, true));
    }

    #[test]
    fn after_damage_no_start_shows_what_may_be_old() {
        let folder = tempfile::tempdir().unwrap();
        let objects = folder.path().join("objects");
        let scope = Scope::new([Bytes::new()]).unwrap();
        let open = || Cache::open(folder.path(), "config").unwrap();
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
            // Nobody tells anything: no server answers.
            let (_, told) = mpsc::channel(1);
            keeper.run(told);
            let values = status.borrow().values.clone();
            values.map(|values| values.version())
        };
        let mut cache = open().cache;
        cache.begin("config", &vec![3; 16].into(), 9).unwrap();
        let mut ends = Vec::new();
        for version in 1..=2 {
            let at = LogPosition::new(1, version);
            let object = v1::Object {
                key: "a".into(),
                pair: Some(wire_pair(at)),
                components: Vec::new(),
            };
            cache.put(object).unwrap();
            let mark = Mark::State {
                at,
                scope: scope.clone(),
                put: 1,
                removed: Vec::new(),
                shown: true,
            };
            cache.mark(&mark).unwrap();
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
