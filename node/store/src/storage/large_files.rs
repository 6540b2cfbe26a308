//! Reads large files, which are split into parts that are stored as objects. An ordinary object refers to a file by its
//! hash. An *open update* is a write to a distribution that waits for the subscribers' consent.

use super::decode::{corrupt, read_object};
use super::keys::{self, Family};
use super::view::ReadView;
use bytes::Bytes;
use ring::digest::{SHA256, digest};
use understudy_proto::large_file::{COMPONENT, FileHash, LargeFile};
use understudy_protocol::consent::{OPEN_PREFIX, OpenUpdate};
use understudy_protocol::object::{Object, Value};
use understudy_protocol::store::StoreError;

/// The page size for reading the updates that wait for consent.
const PAGE_BYTES: usize = 64 * 1024;

impl ReadView<'_> {
    pub(super) fn object(&self, key: &[u8]) -> Result<Option<Object>, StoreError> {
        let at = keys::object(self.shard(), self.meta()?.live.generation, key);
        let object = self.get(Family::Objects, &at)?.map(Object::decode);
        object
            .transpose()
            .map_err(|malformed| corrupt(Family::Objects, &at, malformed))
    }

    pub(super) fn pending_file(
        &self,
        key: &[u8],
        hash: FileHash,
    ) -> Result<Option<LargeFile>, StoreError> {
        let generation = self.meta()?.live.generation;
        let open = keys::starting_with(&keys::object(self.shard(), generation, OPEN_PREFIX));
        let (mut file, mut failure) = (None, None);
        self.pages(Family::Objects, &open, PAGE_BYTES, read_object, |updates| {
            for (name, object) in updates {
                match OpenUpdate::of_object(&name, &object) {
                    Ok((_, update)) => file = file.or(file_in_update(&update, key, hash)),
                    Err(malformed) => {
                        failure = Some(corrupt(Family::Objects, &name, malformed));
                    }
                }
            }
            file.is_none() && failure.is_none()
        })?;
        match (file, failure) {
            (None, Some(error)) => Err(error),
            (found, _) => Ok(found),
        }
    }

    /// Returns the file if the object referred to it earlier. A publisher records each file's description and the
    /// objects that use it.
    pub(super) fn replaced_file(
        &self,
        key: &[u8],
        hash: FileHash,
    ) -> Result<Option<LargeFile>, StoreError> {
        let key_hash = FileHash::from_slice(digest(&SHA256, key).as_ref());
        let key_hash = key_hash.expect("SHA-256 has 32 bytes");
        if self.object(&hash.use_key(key_hash))?.is_none() {
            return Ok(None);
        }
        let description = self.object(&hash.key())?;
        let components = description.iter().flat_map(|known| &known.components);
        let file = components.filter(|component| component.name == COMPONENT);
        Ok(file_of(file.map(|file| (&file.name, &file.value))))
    }
}

/// Returns the file with this hash, if the update would make the object `key` refer to it.
fn file_in_update(update: &OpenUpdate, key: &[u8], hash: FileHash) -> Option<LargeFile> {
    let mut objects = update.objects.iter();
    let (_, state) = objects.find(|(other, _)| other[..] == *key)?;
    let components = state.iter().flatten();
    let referenced = file_of(components.map(|(name, value)| (name, value)));
    referenced.filter(|file| file.hash == hash)
}

pub(super) fn file_of<'a>(
    components: impl Iterator<Item = (&'a Bytes, &'a Value)>,
) -> Option<LargeFile> {
    LargeFile::named_by(components.map(|(name, value)| {
        let data = match value {
            Value::Data(data) => Some(&data[..]),
            Value::Counter(_) => None,
        };
        (&name[..], data)
    }))
}
