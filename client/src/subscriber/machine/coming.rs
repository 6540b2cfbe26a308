//! A newer state while it comes: in parts, and behind others that were held back and are no more than parts of it.

use super::states::{Breach, Part, State};
use crate::subscriber::contents::Contents;
use bytes::Bytes;
use std::collections::BTreeSet;

#[derive(Debug)]
pub struct Coming<V> {
    pub state: State<V>,
    /// All parts came, and it is not to be used yet.
    pub is_held_back: bool,
    /// So many objects came for it.
    pub put: usize,
    /// The objects as they were told before: what a whole state calls unchanged.
    told: Contents<V>,
    whole: bool,
    /// Whether the parts that come at the moment are those of a whole state.
    in_whole_parts: bool,
    /// Keys that the cache may have, and this state may not.
    removed: BTreeSet<Bytes>,
}

impl<V: Clone> Coming<V> {
    /// What begins with this part. `held_back`: what was told before and is not kept.
    pub fn behind(held_back: Option<Coming<V>>, part: &Part<V>, newest: &State<V>) -> Coming<V> {
        let whole = part.whole || held_back.as_ref().is_some_and(|held| held.whole);
        let (told, mut removed, put) = match held_back {
            Some(held) => (held.state.objects, held.removed, held.put),
            None => (newest.objects.clone(), BTreeSet::new(), 0),
        };
        if part.whole {
            let new = |key: &Bytes| newest.objects.get(key).is_none();
            let keys = told.iter().map(|(key, _)| key);
            removed.extend(keys.filter(|key| new(key)).cloned());
        }
        Coming {
            state: State {
                at: part.through,
                objects: match part.whole {
                    true => Contents::default(),
                    false => told.clone(),
                },
            },
            is_held_back: false,
            put,
            told,
            whole,
            in_whole_parts: part.whole,
            removed,
        }
    }

    pub fn add(&mut self, part: Part<V>) -> Result<(), Breach> {
        if (self.state.at, self.in_whole_parts) != (part.through, part.whole) {
            let (at, among) = (part.through, self.state.at);
            return Err(Breach(format!(
                "a part of {at} came among those of {among}"
            )));
        }
        self.put += part.objects.len();
        let objects = &mut self.state.objects;
        for (key, value) in part.objects {
            objects.insert(key, value);
        }
        for key in part.unchanged {
            let Some(value) = self.told.get(&key) else {
                let why = "an object that is not here is called unchanged";
                return Err(Breach(why.to_string()));
            };
            objects.insert(key, value.clone());
        }
        for key in part.deleted {
            if objects.remove(&key) {
                self.removed.insert(key);
            }
        }
        Ok(())
    }

    /// Whether the previous state lacks one of these keys.
    pub fn lacks_any(&self, keys: &[Bytes]) -> bool {
        keys.iter().any(|key| self.told.get(key).is_none())
    }

    /// All of it came: what the cache has and the state has not.
    pub fn removed(&self, newest: &State<V>) -> Vec<Bytes> {
        let gone = |key: &&Bytes| self.state.objects.get(key).is_none();
        // One may have been made again since.
        let mut removed: BTreeSet<&Bytes> = self.removed.iter().filter(gone).collect();
        if self.whole {
            removed.extend(newest.objects.iter().map(|(key, _)| key).filter(gone));
        }
        removed.into_iter().cloned().collect()
    }
}
