//! Files that are kept in parts, as the objects of a copy have them: which file an object names, and what its parts hold.

use super::keys::{self, Family};
use super::open::Database;
use super::reader::{Frozen, corrupt, read_object};
use bytes::Bytes;
use ring::digest::{SHA256, digest};
use understudy_proto::ShardId;
use understudy_proto::large_file::{COMPONENT, FileHash, LargeFile};
use understudy_protocol::consent::{OPEN_PREFIX, OpenUpdate};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::store::StoreError;

/// Updates that wait for consent are read so many bytes at a time.
const PAGE_BYTES: usize = 64 * 1024;

impl Database {
    /// The file of that hash, if the object names it, or will when an update that waits for consent takes effect. Also if it did: who is slow
    /// may still get what was replaced meanwhile, as long as its parts are there.
    pub fn file_named(
        &self,
        shard: ShardId,
        key: &[u8],
        hash: FileHash,
    ) -> Result<Option<LargeFile>, StoreError> {
        let frozen = self.frozen(shard, &[Family::Meta, Family::Objects]);
        let object = frozen.object(key)?;
        let components = object.iter().flat_map(|object| &object.components);
        let named = named_by(components.map(|component| (&component.name, &component.value)));
        match named.filter(|file| file.hash == hash) {
            Some(file) => Ok(Some(file)),
            None => match frozen.file_offered(key, hash)? {
                Some(file) => Ok(Some(file)),
                None => frozen.file_replaced(key, hash),
            },
        }
    }

    /// What a part holds; `None`: it is not there.
    pub fn file_part(
        &self,
        shard: ShardId,
        hash: FileHash,
        number: u32,
    ) -> Result<Option<Bytes>, StoreError> {
        let object = self
            .frozen(shard, &[Family::Meta, Family::Objects])
            .object(&hash.part_key(number))?;
        let value = object.and_then(|object| object.components.into_iter().next());
        Ok(value.and_then(|component| match component.value {
            Value::Data(data) => Some(data),
            Value::Counter(_) => None,
        }))
    }
}

impl Frozen<'_> {
    fn object(&self, key: &[u8]) -> Result<Option<Object>, StoreError> {
        let at = keys::object(self.shard(), self.meta()?.live.generation, key);
        let found = self.get(Family::Objects, &at)?.map(Object::decode);
        found
            .transpose()
            .map_err(|malformed| corrupt(Family::Objects, &at, malformed))
    }

    fn file_offered(&self, key: &[u8], hash: FileHash) -> Result<Option<LargeFile>, StoreError> {
        let generation = self.meta()?.live.generation;
        let open = keys::starting_with(&keys::object(self.shard(), generation, OPEN_PREFIX));
        let (mut found, mut wrong) = (None, None);
        self.pages(Family::Objects, &open, PAGE_BYTES, read_object, |updates| {
            for (name, object) in updates {
                match OpenUpdate::of_object(&name, &object) {
                    Ok((_, update)) => found = found.or(offers(&update, key, hash)),
                    Err(malformed) => {
                        wrong = Some(corrupt(Family::Objects, &name, malformed));
                    }
                }
            }
            found.is_none() && wrong.is_none()
        })?;
        match (found, wrong) {
            (None, Some(error)) => Err(error),
            (found, _) => Ok(found),
        }
    }

    /// The file, if the object named it: whoever publishes notes who names a file, and what it is.
    fn file_replaced(&self, key: &[u8], hash: FileHash) -> Result<Option<LargeFile>, StoreError> {
        let of = FileHash::from_slice(digest(&SHA256, key).as_ref());
        let of = of.expect("SHA-256 has 32 bytes");
        if self.object(&hash.use_key(of))?.is_none() {
            return Ok(None);
        }
        let known = self.object(&hash.key())?;
        let components = known.iter().flat_map(|known| &known.components);
        let file = components.filter(|component| component.name == COMPONENT);
        Ok(named_by(file.map(|file| (&file.name, &file.value))))
    }
}

fn offers(update: &OpenUpdate, key: &[u8], hash: FileHash) -> Option<LargeFile> {
    let mut objects = update.objects.iter();
    let (_, state) = objects.find(|(other, _)| other[..] == *key)?;
    let components = state.iter().flatten();
    let named = named_by(components.map(|(name, value)| (name, value)));
    named.filter(|file| file.hash == hash)
}

fn named_by<'a>(components: impl Iterator<Item = (&'a Bytes, &'a Value)>) -> Option<LargeFile> {
    LargeFile::named_by(components.map(|(name, value)| {
        let data = match value {
            Value::Data(data) => Some(&data[..]),
            Value::Counter(_) => None,
        };
        (&name[..], data)
    }))
}
