//! States and open updates wait until the large files that they name are here.

use super::consent::read_id;
use super::{Keeper, Stop, cache_failed};
use crate::object::pair;
use crate::subscriber::files::Content;
use crate::subscriber::kept::Kept;
use crate::subscriber::machine::State;
use bytes::Bytes;
use std::sync::Arc;
use understudy_proto::large_file::LargeFile;
use understudy_proto::v1::subscribe_response::FilePart;

impl Keeper {
    /// Goes on with what waited for a file: the state that is held back, then open updates in their order. If one is missing still, it is
    /// asked for.
    pub(super) fn go_on(&mut self) -> Result<(), Stop> {
        while !self.machine.is_in_parts() {
            if let Some(state) = self.machine.held_back() {
                if let Some((key, file)) = self.missing_file(state) {
                    self.fetching.ask_for_state(&key, &file);
                    break;
                }
                let next = self.machine.release();
                self.carry_out(next)?;
                self.is_there()?;
            } else if let Some((key, file)) = self.offer_lacks() {
                self.fetching.ask(&key, &file);
                break;
            } else if let Some((offer, _files)) = self.fetching.take_offer() {
                self.offered(offer)?;
            } else {
                // One that was damaged since comes again.
                let damaged = match self.files.all_whole() {
                    true => None,
                    false => self.missing_file(&self.machine.saved().newest),
                };
                match damaged {
                    Some((key, file)) => self.fetching.ask(&key, &file),
                    None => self.fetching.rest(),
                }
                break;
            }
        }
        self.tell_fetching();
        Ok(())
    }

    /// Whether the state that waits for its files is shown before anything newer is taken. Over a slow connection each would else be
    /// replaced by the next one, and none ever be shown.
    pub(super) fn finishes_first(&mut self) -> bool {
        self.left_out |= self.machine.held_back().is_some() && self.fetching.is_overdue();
        self.left_out
    }

    /// A file that an object of the state names, and that is not here; first the one that is on its way.
    fn missing_file(&self, state: &State<Kept>) -> Option<(Bytes, Arc<Content>)> {
        let files = state.objects.iter();
        let files = files.filter_map(|(key, kept)| Some((key, kept.file()?)));
        let mut missing = files.filter(|(_, file)| !file.is_whole()).peekable();
        let first = missing.peek().copied();
        let coming = missing.find(|(_, file)| self.fetching.is_asked(file));
        let (key, file) = coming.or(first)?;
        Some((key.clone(), file.clone()))
    }

    /// A file of the next open update that is not here.
    fn offer_lacks(&mut self) -> Option<(Bytes, Arc<Content>)> {
        let objects = self.fetching.first_offer()?.objects.iter();
        let named = objects.filter_map(|object| Some((object.key.clone(), LargeFile::of(object)?)));
        let files: Vec<_> = named
            .map(|(key, file)| (key, self.files.of(file)))
            .collect();
        for (_, file) in &files {
            self.fetching.hold(file);
        }
        files.into_iter().find(|(_, file)| !file.is_whole())
    }

    pub(super) fn file_part(&mut self, part: &FilePart) -> Result<(), Stop> {
        let taken = self.fetching.take(part);
        self.status.send_modify(|status| status.parts += 1);
        match taken {
            Ok(true) => self.go_on(),
            Ok(false) => {
                self.tell_fetching();
                self.hopes()
            }
            // A relay has no say in what it cannot pass on: who is behind it goes elsewhere.
            Err(error) if self.relaying.is_some() || self.machine.is_coming() => {
                Err(cache_failed(error).into())
            }
            Err(error) => {
                // A full disk: the others need not wait for it.
                if let Some((offer, _)) = self.fetching.take_offer() {
                    let update = read_id(offer.update.as_ref())?;
                    let refusal = Some(cache_failed(error));
                    self.answer(update, pair(offer.opened), refusal)?;
                }
                self.go_on()
            }
        }
    }

    /// The server may not have the files any more for which newer states were left out.
    pub(super) fn hopes(&self) -> Result<(), Stop> {
        match self.left_out && self.fetching.is_stuck() {
            true => Err(Stop::Anew),
            false => Ok(()),
        }
    }

    pub(super) fn tell_fetching(&self) {
        let (coming, missing) = self.fetching.state().unzip();
        let missing = missing.flatten();
        self.status.send_if_modified(|status| {
            let changed = (&status.coming, &status.missing) != (&coming, &missing);
            (status.coming, status.missing) = (coming, missing);
            changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::StreamEvent;
    use super::*;
    use crate::object::wire_pair;
    use crate::subscriber::cache::Cache;
    use crate::subscriber::fetching::PATIENCE;
    use crate::subscriber::machine::Saved;
    use crate::subscriber::relaying::{Own, Relaying};
    use crate::subscriber::status::Status;
    use ring::digest::{SHA256, digest};
    use std::fs;
    use std::path::Path;
    use std::time::Instant;
    use tokio::sync::{mpsc, oneshot, watch};
    use understudy_proto::large_file::{COMPONENT, FileHash};
    use understudy_proto::scope::Scope;
    use understudy_proto::v1::subscribe_request::Kind as Say;
    use understudy_proto::v1::subscribe_response::{Begun, Offer, Settled, Update};
    use understudy_proto::{LogPosition, v1};

    fn object(version: u64, key: &str, name: &str, value: &str) -> v1::Object {
        let kind = Some(v1::value::Kind::Data(value.to_string().into()));
        v1::Object {
            key: key.to_string().into(),
            pair: Some(wire_pair(LogPosition::new(1, version))),
            components: vec![v1::Component {
                name: name.to_string().into(),
                value: Some(v1::Value { kind }),
                ..v1::Component::default()
            }],
        }
    }

    /// An object that names a file, and all of that.
    fn file(version: u64, content: &'static str) -> (v1::Object, FilePart) {
        let hash = digest(&SHA256, content.as_bytes());
        let hash = FileHash::from_slice(hash.as_ref()).unwrap();
        let file = LargeFile::new(hash, content.len() as u64).unwrap();
        let part = FilePart {
            sha256: hash.to_bytes(),
            data: content.into(),
            ..FilePart::default()
        };
        (object(version, "large", COMPONENT, &file.to_string()), part)
    }

    fn opened(folder: &Path) -> String {
        let saved = Cache::open(folder, "config").unwrap().saved;
        assert_eq!(saved.shown.as_ref(), Some(&saved.newest));
        let objects = saved.newest.objects.iter().map(|(key, kept)| {
            let (key, object) = (String::from_utf8_lossy(key), kept.load().unwrap());
            match object.value() {
                Some(value) => format!("{key}={}", String::from_utf8_lossy(value)),
                None => format!("{key} whole: {}", !kept.lacks_file()),
            }
        });
        objects.collect::<Vec<_>>().join(" ")
    }

    /// On a new stream. Where it can say something is to be kept.
    fn begun(folder: &Path, relaying: Option<Arc<dyn Relaying>>) -> (Keeper, mpsc::Receiver<Say>) {
        let scope = Scope::new([Bytes::new()]).unwrap();
        let cache = Some(Cache::open(folder, "config").unwrap());
        let status = Arc::new(watch::Sender::new(Status::default()));
        let mut keeper = Keeper::new("config", scope, cache, None, relaying, status);
        let (_, said) = begin(&mut keeper);
        (keeper, said)
    }

    /// Gives the position of the state that the server is told.
    fn begin(keeper: &mut Keeper) -> (Option<v1::Pair>, mpsc::Receiver<Say>) {
        let (reply, mut has) = oneshot::channel();
        let (broken, _) = oneshot::channel();
        let (say, said) = mpsc::channel(9);
        let begun = Begun {
            cluster_id: vec![3; 16].into(),
            namespace_id: 9,
            ..Begun::default()
        };
        keeper
            .take(StreamEvent::Begin { reply, broken, say })
            .unwrap();
        keeper.take(StreamEvent::Begun(begun)).unwrap();
        (has.try_recv().unwrap().and_then(|has| has.at), said)
    }

    fn update(version: u64, objects: Vec<v1::Object>) -> Update {
        Update {
            through: Some(wire_pair(LogPosition::new(1, version))),
            objects,
            whole: version == 1,
            ..Update::default()
        }
    }

    fn plain(version: u64, key: &str, value: &str) -> v1::Object {
        object(version, key, "", value)
    }

    fn shown(keeper: &Keeper, name: &str) -> Option<Bytes> {
        let values = keeper.status.borrow().values.clone();
        values.unwrap().get(name).unwrap()
    }

    #[test]
    fn what_comes_while_a_state_waits_for_its_file_is_all_there_afterwards() {
        let folder = tempfile::tempdir().unwrap();
        let (mut keeper, mut said) = begun(folder.path(), None);
        let (first, _) = file(2, "given up");
        let (second, part) = file(4, "the newest");
        let whole = update(1, vec![plain(1, "threads", "4"), plain(1, "motd", "old")]);
        let mut waits = update(2, vec![plain(2, "threads", "8"), plain(2, "x", "1"), first]);
        waits.deleted = vec!["motd".into()];
        // The node was behind this stream: it tells the whole state, and what it told before is unchanged.
        let mut again = update(4, vec![second]);
        (again.whole, again.unchanged) = (true, vec!["threads".into(), "motd".into()]);
        let told = [
            StreamEvent::Update(whole),
            StreamEvent::Update(waits),
            StreamEvent::Update(update(3, vec![plain(3, "motd", "new")])),
            StreamEvent::Standing {
                through: LogPosition::new(1, 3),
                fresh: Some(Instant::now()),
            },
            StreamEvent::Update(again),
        ];
        for told in told {
            keeper.take(told).unwrap();
        }
        let before = (shown(&keeper, "threads").unwrap(), shown(&keeper, "large"));
        assert_eq!(before, ("4".into(), None));
        {
            let status = keeper.status.borrow();
            assert!(status.fresh.is_none(), "what is shown is old");
            assert!(status.coming.is_some() && said.try_recv().is_ok());
        }
        keeper.take(StreamEvent::FilePart(part)).unwrap();
        assert_eq!(shown(&keeper, "large").unwrap(), "the newest");
        let after = (shown(&keeper, "threads").unwrap(), shown(&keeper, "x"));
        assert_eq!(after, ("8".into(), None));
        drop(keeper);
        let expected = "large whole: true motd=new threads=8";
        assert_eq!(opened(folder.path()), expected);
    }

    #[test]
    fn who_waited_for_long_gets_the_state_at_hand_before_a_newer_one() {
        let folder = tempfile::tempdir().unwrap();
        let (mut keeper, _said) = begun(folder.path(), None);
        let (first, part) = file(2, "the first");
        let (second, later) = file(3, "the second");
        let whole = update(1, vec![plain(1, "threads", "4")]);
        keeper.take(StreamEvent::Update(whole)).unwrap();
        keeper
            .take(StreamEvent::Update(update(2, vec![first])))
            .unwrap();
        keeper.fetching.waits_since = Instant::now().checked_sub(PATIENCE);
        let newer = update(3, vec![second.clone(), plain(3, "threads", "8")]);
        keeper.take(StreamEvent::Update(newer)).unwrap();
        assert_eq!(keeper.take(StreamEvent::FilePart(part)), Err(Stop::Anew));
        assert_eq!(shown(&keeper, "large").unwrap(), "the first");
        assert_eq!(shown(&keeper, "threads").unwrap(), "4");

        // What was left out is told again. When its file is gone, too, it waits for the one after it.
        let (has, _said) = begin(&mut keeper);
        assert_eq!(has, Some(wire_pair(LogPosition::new(1, 2))));
        keeper
            .take(StreamEvent::Update(update(3, vec![second])))
            .unwrap();
        keeper.fetching.waits_since = Instant::now().checked_sub(PATIENCE);
        let newest = update(4, vec![plain(4, "threads", "9")]);
        keeper.take(StreamEvent::Update(newest)).unwrap();
        let gone = FilePart {
            missing: "somebody deleted it".to_string(),
            ..later
        };
        assert_eq!(keeper.take(StreamEvent::FilePart(gone)), Err(Stop::Anew));
        assert_eq!(shown(&keeper, "large").unwrap(), "the first");
    }

    #[test]
    fn a_cache_that_grew_keeps_what_came_for_a_state_that_waits() {
        let folder = tempfile::tempdir().unwrap();
        let (mut keeper, _said) = begun(folder.path(), None);
        let (names, part) = file(2, "awaited");
        let long = "x".repeat(200_000);
        let first = [
            update(1, vec![plain(1, "motd", "hello")]),
            update(2, vec![names]),
        ];
        let grows = (3..40).map(|version| update(version, vec![plain(version, "long", &long)]));
        for update in first.into_iter().chain(grows) {
            keeper.take(StreamEvent::Update(update)).unwrap();
        }
        let settled = Settled {
            update: Some(v1::RequestId {
                client_id: vec![7; 16].into(),
                sequence: 1,
            }),
            ..Settled::default()
        };
        keeper.take(StreamEvent::Settled(settled)).unwrap();
        keeper.take(StreamEvent::FilePart(part)).unwrap();
        assert_eq!(shown(&keeper, "long").unwrap(), long);
        drop(keeper);
        let expected = format!("large whole: true long={long} motd=hello");
        assert!(opened(folder.path()) == expected);
    }

    struct Relay;

    impl Relaying for Relay {
        fn begins_with(&self, _: &Own) {}
        fn begins(&self, _: mpsc::Sender<Say>) {}
        fn begun(&self, _: &Begun) -> Result<(), String> {
            Ok(())
        }
        fn offered(&self, _: &Offer) {}
        fn settled(&self, _: &Settled) {}
        fn has(&self, _: &Saved<Kept>, _: bool) {}
        fn fresh(&self, _: Instant) {}
    }

    #[test]
    fn who_cannot_keep_a_file_refuses_the_update_and_a_relay_leaves_its_server() {
        for relaying in [None, Some(Arc::new(Relay) as Arc<dyn Relaying>)] {
            let (folder, relays) = (tempfile::tempdir().unwrap(), relaying.is_some());
            let (mut keeper, _said) = begun(folder.path(), relaying);
            let (names, part) = file(2, "does not fit");
            // Something stands where it belongs.
            let hash = FileHash::from_slice(&part.sha256).unwrap().to_string();
            fs::create_dir_all(folder.path().join("files").join(hash)).unwrap();
            keeper
                .take(StreamEvent::Update(update(1, Vec::new())))
                .unwrap();
            let offer = Offer {
                update: Some(v1::RequestId {
                    client_id: vec![7; 16].into(),
                    sequence: 1,
                }),
                objects: vec![names],
                ..Offer::default()
            };
            keeper.take(StreamEvent::Offer(offer)).unwrap();
            let taken = keeper.take(StreamEvent::FilePart(part));
            let answers = keeper.status.borrow().answers.clone();
            let refusals = answers.iter().filter(|answer| answer.refusal.is_some());
            assert_eq!(
                (taken.is_err(), refusals.count()),
                (relays, usize::from(!relays))
            );
        }
    }
}
