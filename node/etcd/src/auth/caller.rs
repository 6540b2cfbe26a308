//! Identifies the caller of a request, and the keys that it may read and write.

use super::users::{self, ROOT, auth_state};
use super::{roles, tokens};
use crate::messages::Shown;
use crate::messages::authpb::Permission;
use crate::messages::authpb::permission::Type;
use crate::namespace::Keys;
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use bytes::Bytes;
use understudy_protocol::request::Op;

/// A user without the root role.
#[derive(Debug)]
pub struct LimitedUser {
    pub name: String,
    pub roles: Vec<String>,
    pub reads: Ranges,
    pub writes: Ranges,
}

#[derive(Debug, Default)]
pub struct Caller {
    /// `None` if the caller may do everything, because it is root or authentication is off.
    pub limited: Option<LimitedUser>,
    /// An operation that extends the caller's token. It is written together with the request.
    pub renewal: Option<Op>,
}

impl Caller {
    pub fn find(state: &mut Overlay<'_>, credentials: &Shown) -> Result<Caller, Abort> {
        let auth = auth_state(state)?;
        if !auth.is_on {
            return Ok(Caller::default());
        }
        let (name, user, renewal) = if !credentials.token.is_empty() {
            let owner = tokens::owner(state, &auth, credentials)?;
            (owner.name, owner.user, owner.renewal)
        } else if !credentials.name.is_empty() {
            let user = users::find(state, &credentials.name)?;
            (
                credentials.name.clone(),
                user.ok_or(refusal::PERMISSION_DENIED)?,
                None,
            )
        } else {
            return Err(refusal::USER_EMPTY.into());
        };
        let limited = match user.roles.iter().any(|role| role == ROOT) {
            true => None,
            false => Some(LimitedUser::new(state, name, user.roles)?),
        };
        Ok(Caller { limited, renewal })
    }
}

impl LimitedUser {
    fn new(
        state: &mut Overlay<'_>,
        name: String,
        roles: Vec<String>,
    ) -> Result<LimitedUser, Abort> {
        let mut all = Vec::new();
        for role in &roles {
            all.extend(roles::find(state, role)?.unwrap_or_default().permissions);
        }
        Ok(LimitedUser {
            name,
            roles,
            reads: Ranges::new(&all, Type::Read),
            writes: Ranges::new(&all, Type::Write),
        })
    }
}

/// Sorted ranges of shard keys that neither overlap nor touch, so a range is covered exactly if it lies inside one of
/// them.
#[derive(Debug)]
pub struct Ranges(Vec<(Bytes, Bytes)>);

impl Ranges {
    fn new(all: &[Permission], kind: Type) -> Ranges {
        let kinds = [kind as i32, Type::Readwrite as i32];
        let ranges = all.iter().filter(|each| kinds.contains(&each.perm_type));
        let mut ranges: Vec<_> = ranges
            .map(|each| Keys::new(&each.key, &each.range_end).bounds())
            .collect();
        ranges.sort_unstable();
        let mut joined: Vec<(Bytes, Bytes)> = Vec::new();
        for (from, to) in ranges {
            match joined.last_mut() {
                Some((_, end)) if from <= *end => *end = to.max(end.clone()),
                _ => joined.push((from, to)),
            }
        }
        Ranges(joined)
    }

    pub fn covers(&self, keys: &Keys) -> bool {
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
