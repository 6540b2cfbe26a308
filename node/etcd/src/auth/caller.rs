//! Who asks, and which keys he may read and write.

use super::users::{self, ROOT, auth_state};
use super::{roles, tokens};
use crate::messages::Shown;
use crate::messages::authpb::Permission;
use crate::messages::authpb::permission::Type;
use crate::namespace::Keys;
use crate::refusal::{self, Stop};
use crate::state::Working;
use bytes::Bytes;
use understudy_protocol::request::Op;

/// A user who is no root.
#[derive(Debug)]
pub struct Limited {
    pub name: String,
    pub roles: Vec<String>,
    pub reads: Ranges,
    pub writes: Ranges,
}

#[derive(Debug, Default)]
pub struct Caller {
    /// `None`: he may do everything, as root or because nobody has to be a user.
    pub limited: Option<Limited>,
    /// To be written with what he asks, so that his token lasts.
    pub renewal: Option<Op>,
}

impl Caller {
    pub fn find(state: &mut Working<'_>, shown: &Shown) -> Result<Caller, Stop> {
        let auth = auth_state(state)?;
        if !auth.is_on {
            return Ok(Caller::default());
        }
        let (name, user, renewal) = if !shown.token.is_empty() {
            let owner = tokens::owner(state, &auth, shown)?;
            (owner.name, owner.user, owner.renewal)
        } else if !shown.name.is_empty() {
            let user = users::find(state, &shown.name)?;
            (
                shown.name.clone(),
                user.ok_or(refusal::PERMISSION_DENIED)?,
                None,
            )
        } else {
            return Err(refusal::USER_EMPTY.into());
        };
        let limited = match user.roles.iter().any(|role| role == ROOT) {
            true => None,
            false => Some(Limited::new(state, name, user.roles)?),
        };
        Ok(Caller { limited, renewal })
    }
}

impl Limited {
    fn new(state: &mut Working<'_>, name: String, roles: Vec<String>) -> Result<Limited, Stop> {
        let mut all = Vec::new();
        for role in &roles {
            all.extend(roles::find(state, role)?.unwrap_or_default().permissions);
        }
        Ok(Limited {
            name,
            roles,
            reads: Ranges::of(&all, Type::Read),
            writes: Ranges::of(&all, Type::Write),
        })
    }
}

/// Keys of the shard: ranges in their order, of which no two touch. So a range is covered if it is inside one.
#[derive(Debug)]
pub struct Ranges(Vec<(Bytes, Bytes)>);

impl Ranges {
    fn of(all: &[Permission], kind: Type) -> Ranges {
        let kinds = [kind as i32, Type::Readwrite as i32];
        let given = all.iter().filter(|each| kinds.contains(&each.perm_type));
        let mut given: Vec<_> = given
            .map(|each| Keys::new(&each.key, &each.range_end).bounds())
            .collect();
        given.sort_unstable();
        let mut joined: Vec<(Bytes, Bytes)> = Vec::new();
        for (from, to) in given {
            match joined.last_mut() {
                Some((_, end)) if from <= *end => *end = to.max(end.clone()),
                _ => joined.push((from, to)),
            }
        }
        Ranges(joined)
    }

    pub fn cover(&self, keys: &Keys) -> bool {
        self.end_of(keys).is_some()
    }

    /// The end of the range that covers the keys. `None`: no range does.
    pub fn end_of(&self, keys: &Keys) -> Option<&Bytes> {
        let (from, to) = keys.bounds();
        let after = self.0.partition_point(|(first, _)| *first <= from);
        let (_, end) = self.0[..after].last()?;
        (from < *end && to <= *end).then_some(end)
    }
}
