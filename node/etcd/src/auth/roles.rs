//! Roles: which ranges of keys their users may read and write.

use super::users::{self, check_name, names, within};
use crate::messages::Role;
use crate::messages::authpb::Permission;
use crate::namespace::Named;
use crate::refusal::{self, Stop};
use crate::state::Working;
use prost::Message;
use understudy_protocol::request::Op;

/// With these two, one request can look at all roles.
const ROLES_MAX: usize = 500;
const ROLE_BYTES_MAX: usize = 16_000;

pub fn find(state: &mut Working<'_>, name: &str) -> Result<Option<Role>, Stop> {
    check_name(name)?;
    state.own_message(&Named::Role.key(name))
}

pub fn get(state: &mut Working<'_>, name: &str) -> Result<Role, Stop> {
    Ok(find(state, name)?.ok_or(refusal::ROLE_NOT_FOUND)?)
}

pub fn add(state: &mut Working<'_>, name: &str) -> Result<(), Stop> {
    if name.is_empty() {
        return Err(refusal::ROLE_EMPTY.into());
    }
    if find(state, name)?.is_some() {
        return Err(refusal::ROLE_EXISTS.into());
    }
    within("roles", names(state, Named::Role)?.len() + 1, ROLES_MAX)?;
    state.write_message(Named::Role.key(name), &Role::default());
    Ok(())
}

/// Its users lose it, so that a later role of that name gives them nothing.
pub fn delete(state: &mut Working<'_>, name: &String) -> Result<(), Stop> {
    get(state, name)?;
    for user in names(state, Named::User)? {
        users::take_role(state, &user, name)?;
    }
    let key = Named::Role.key(name);
    state.write_own(Op::Delete { key });
    Ok(())
}

/// It takes the place of one for the same keys.
pub fn grant(state: &mut Working<'_>, name: &str, new: Option<&Permission>) -> Result<(), Stop> {
    let new = new.ok_or(refusal::PERMISSION_NOT_GIVEN)?;
    let has_end = !matches!(new.range_end[..], [] | [0]);
    if new.key.is_empty() || (has_end && new.key >= new.range_end) {
        return Err(refusal::INVALID_AUTH_MANAGEMENT.into());
    }
    let mut role = get(state, name)?;
    let mut all = role.permissions.iter_mut();
    match all.find(|old| old.key == new.key && old.range_end == new.range_end) {
        Some(old) => old.perm_type = new.perm_type,
        None => role.permissions.push(new.clone()),
    }
    role.permissions
        .sort_by(|one, other| one.key.cmp(&other.key));
    within("the role's permissions", role.encoded_len(), ROLE_BYTES_MAX)?;
    state.write_message(Named::Role.key(name), &role);
    Ok(())
}

pub fn revoke(
    state: &mut Working<'_>,
    name: &str,
    key: &[u8],
    range_end: &[u8],
) -> Result<(), Stop> {
    let mut role = get(state, name)?;
    let mut all = role.permissions.iter();
    let place = all.position(|old| old.key == key && old.range_end == range_end);
    role.permissions
        .remove(place.ok_or(refusal::PERMISSION_NOT_GRANTED)?);
    state.write_message(Named::Role.key(name), &role);
    Ok(())
}
