//! The feature level of the store, which is its format number: up to it the store may hold what came since the first release,
//! and a program that knows less leaves it alone.
//!
//! It rises with the next round of the writer, so that nothing newer is ever on the disk before it.
//!
//! docs/storage.md lists the formats.

use super::changes::Changes;
use super::keys::{self, Family, StoreKey};
use super::open::{Database, OpenError};
use bytes::Bytes;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use understudy_protocol::features::FeatureLevel;

#[derive(Debug, Default)]
pub(super) struct StoredLevel {
    /// On the disk.
    kept: AtomicU32,
    /// Allowed by the managers.
    wanted: AtomicU32,
}

impl StoredLevel {
    pub(super) fn kept(&self) -> FeatureLevel {
        FeatureLevel::told(self.kept.load(SeqCst))
    }
}

impl Database {
    /// The cluster has risen to that level. What is submitted from now on is on the disk no sooner than the level is; it is used
    /// once [`understudy_protocol::store::Stored::feature_level`] says so.
    pub fn raise_feature_level(&self, to: FeatureLevel) {
        // Nothing newer than this version is written by it.
        let to = to.min(FeatureLevel::KNOWN);
        self.level.wanted.fetch_max(to.0, SeqCst);
    }

    /// Puts the level into the round, if it has risen.
    pub(super) fn put_level(&self, out: &mut Changes) -> Option<FeatureLevel> {
        let wanted = FeatureLevel(self.level.wanted.load(SeqCst));
        let risen = Some(wanted).filter(|wanted| *wanted > self.level.kept())?;
        let key = keys::store(StoreKey::Format);
        let level = Bytes::copy_from_slice(&risen.0.to_be_bytes());
        out.put(Family::Meta, &key, level);
        Some(risen)
    }

    /// The round with it is durable.
    pub(super) fn level_is_kept(&self, risen: FeatureLevel) {
        self.level.kept.store(risen.0, SeqCst);
    }

    pub(super) fn take_up_level(&self, found: u32) -> Result<(), OpenError> {
        if found == 0 || found > FeatureLevel::KNOWN.0 {
            return Err(OpenError::Format { found });
        }
        self.level_is_kept(FeatureLevel(found));
        Ok(())
    }
}
