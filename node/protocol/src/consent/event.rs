//! Derives consent events from a distribution's log records. An open update is one that waits for its subscribers to
//! accept it.

use super::open_update::{OpenUpdate, is_open_key, parse_open_key};
use crate::codec::Malformed;
use crate::object::Value;
use crate::object::{LastWrite, Object};
use crate::outcome::Outcome;
use crate::record::change::{Change, ObjectChange};
use crate::record::{Body, Record};
use understudy_proto::{LogPosition, RequestId};

/// A change in an update's consent state, caused by one record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ConsentEvent {
    /// The update starts to wait for consent.
    Opened(RequestId, Box<OpenUpdate>),
    /// The update is decided. If `applied`, this record makes the offered changes.
    Decided {
        update: RequestId,
        /// The position of the record that opened the update.
        opened: LogPosition,
        applied: bool,
    },
}

impl ConsentEvent {
    /// Returns the record's event, or `None` if the record neither opens nor decides an update.
    pub fn of(record: &Record) -> Result<Option<ConsentEvent>, Malformed> {
        let Body::Request(body) = &record.body else {
            return Ok(None);
        };
        let mut changes = body.changes.iter();
        let Some(change) = changes.find(|change| change.is_write() && is_open_key(&change.key))
        else {
            return Ok(None);
        };
        if let Some(object) = written_object(change, record.position, body.id) {
            let (id, update) = OpenUpdate::of_object(&change.key, &object)?;
            return Ok(Some(ConsentEvent::Opened(id, Box::new(update))));
        }
        let update = parse_open_key(&change.key).ok_or(Malformed("key of an open update"))?;
        Ok(change.before.map(|before| ConsentEvent::Decided {
            update,
            opened: before.pair,
            applied: matches!(body.outcome, Outcome::Applied(_)),
        }))
    }
}

/// Returns the object that `change` writes, or `None` for a deletion.
fn written_object(
    change: &ObjectChange,
    position: LogPosition,
    request: RequestId,
) -> Option<Object> {
    let values = change.components.iter().map(|component| &component.change);
    let put = values.filter_map(|change| match change {
        Change::Set {
            new: Some(Value::Data(value)),
            ..
        } => Some(value.clone()),
        _ => None,
    });
    let last = LastWrite {
        pair: position,
        request,
    };
    put.last().map(|value| Object::plain(value, last))
}
