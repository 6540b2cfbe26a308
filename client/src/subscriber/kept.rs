//! An object as a subscriber has it: in memory, or, if it is large, in the cache's file. One that names a large file holds that, too.

use super::entries;
use super::files::{Content, Files};
use super::relay::Versioned;
use crate::object::{Object, Value, wire_pair, wire_value};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use understudy_proto::v1::cache_entry::Kind;
use understudy_proto::{LogPosition, v1};

/// Larger entries stay on the disk.
const IN_MEMORY_BYTES_MAX: usize = 64 * 1024;

/// One object. Clones share it.
#[derive(Clone, Debug)]
pub enum Kept {
    /// With the large file that it names.
    Here(Arc<Object>, Option<Arc<Content>>),
    /// As an entry of that file.
    OnDisk {
        file: Arc<File>,
        at: u64,
        length: usize,
        pair: LogPosition,
    },
}

impl Kept {
    /// The object is, or will be, such an entry of the file.
    pub fn new(object: v1::Object, file: &Arc<File>, at: u64, length: usize) -> Kept {
        match length > IN_MEMORY_BYTES_MAX {
            true => Kept::OnDisk {
                file: file.clone(),
                at,
                length,
                pair: crate::object::pair(object.pair),
            },
            false => Kept::in_memory(object),
        }
    }

    /// Of a subscriber without a cache.
    pub fn in_memory(object: v1::Object) -> Kept {
        Kept::Here(Arc::new(Object::from(object)), None)
    }

    /// With the large file that it names, if it does.
    pub fn with_file(self, files: &Files) -> Kept {
        match self {
            Kept::Here(object, None) => {
                let file = object.large_file().map(|file| files.of(file));
                Kept::Here(object, file)
            }
            other => other,
        }
    }

    /// The same, of the same object that is kept elsewhere.
    pub fn with_file_of(self, other: &Kept) -> Kept {
        match self {
            Kept::Here(object, None) => Kept::Here(object, other.file().cloned()),
            itself => itself,
        }
    }

    /// The large file that it names.
    pub fn file(&self) -> Option<&Arc<Content>> {
        match self {
            Kept::Here(_, file) => file.as_ref(),
            Kept::OnDisk { .. } => None,
        }
    }

    /// Whether it names a large file of which something is missing.
    pub fn lacks_file(&self) -> bool {
        self.file().is_some_and(|file| !file.is_whole())
    }

    /// What an open update would make of an object: as that is when the update took effect with this record.
    pub fn written_by(&self, record: LogPosition) -> Kept {
        match self {
            Kept::Here(object, file) => {
                if let Some(file) = file {
                    file.mark_used();
                }
                Kept::Here(Arc::new(written_by(object, record)), file.clone())
            }
            Kept::OnDisk {
                file, at, length, ..
            } => Kept::OnDisk {
                file: file.clone(),
                at: *at,
                length: *length,
                pair: record,
            },
        }
    }

    /// The record that wrote it last.
    pub fn pair(&self) -> LogPosition {
        match self {
            Kept::Here(object, _) => object.pair,
            Kept::OnDisk { pair, .. } => *pair,
        }
    }

    /// How long its entry is, about.
    pub fn bytes(&self) -> u64 {
        let value = |value: &Value| match value {
            Value::Data(data) => data.len(),
            Value::Counter(_) => 8,
        };
        match self {
            Kept::Here(object, _) => {
                let components = object.components.iter();
                let bytes = components.map(|it| 32 + it.name.len() + value(&it.value));
                32 + bytes.sum::<usize>() as u64
            }
            Kept::OnDisk { length, .. } => *length as u64,
        }
    }

    /// Whether both are the same version of an object of one key.
    pub fn same(&self, other: &Kept) -> bool {
        self.pair() == other.pair()
    }

    /// Reads it from the disk if need be.
    pub fn load(&self) -> io::Result<Arc<Object>> {
        match self {
            Kept::Here(object, _) => Ok(object.clone()),
            Kept::OnDisk {
                file,
                at,
                length,
                pair,
            } => {
                let mut entry = vec![0; *length];
                file.read_exact_at(&mut entry, *at)?;
                let Some(Kind::Object(object)) = entries::decode_in_place(entry) else {
                    return Err(io::Error::other("the cache is damaged there"));
                };
                let object = Object::from(object);
                Ok(Arc::new(match object.pair == *pair {
                    true => object,
                    false => written_by(&object, *pair),
                }))
            }
        }
    }

    pub fn wire(&self) -> io::Result<v1::Object> {
        let object = self.load()?;
        let components = object.components.iter().map(|component| v1::Component {
            name: component.name.clone(),
            value: Some(wire_value(match &component.value {
                Value::Data(data) => Value::Data(data.clone()),
                Value::Counter(counter) => Value::Counter(*counter),
            })),
            pair: Some(wire_pair(component.pair)),
        });
        Ok(v1::Object {
            key: object.key.clone(),
            pair: Some(wire_pair(object.pair)),
            components: components.collect(),
        })
    }
}

fn written_by(object: &Object, record: LogPosition) -> Object {
    let mut object = object.clone();
    object.pair = record;
    for component in &mut object.components {
        component.pair = record;
    }
    object
}

impl Versioned for Kept {
    fn written_at(&self) -> LogPosition {
        self.pair()
    }

    fn size_bytes(&self) -> u64 {
        self.bytes()
    }
}

impl PartialEq for Kept {
    fn eq(&self, other: &Kept) -> bool {
        self.same(other)
    }
}
