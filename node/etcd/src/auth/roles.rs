//! Roles: the key ranges that their users may read and write.

use super::users::{self, check_limit, check_name, names};
use crate::messages::Role;
use crate::messages::authpb::Permission;
use crate::namespace::NamedKind;
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use prost::Message;
use understudy_protocol::request::Op;

/// These two limits ensure that one request can read all roles.
const ROLES_MAX: usize = 500;
const ROLE_BYTES_MAX: usize = 16_000;

pub fn find(state: &mut Overlay<'_>, name: &str) -> Result<Option<Role>, Abort> {
    check_name(name)?;
    state.read_message(&NamedKind::Role.key(name))
}

pub fn get(state: &mut Overlay<'_>, name: &str) -> Result<Role, Abort> {
    Ok(find(state, name)?.ok_or(refusal::ROLE_NOT_FOUND)?)
}

pub fn add(state: &mut Overlay<'_>, name: &str) -> Result<(), Abort> {
    if name.is_empty() {
        return Err(refusal::ROLE_EMPTY.into());
    }
    if find(state, name)?.is_some() {
        return Err(refusal::ROLE_EXISTS.into());
    }
    check_limit("roles", names(state, NamedKind::Role)?.len() + 1, ROLES_MAX)?;
    state.write_message(NamedKind::Role.key(name), &Role::default());
    Ok(())
}

/// Deletes a role and removes it from its users, so that a later role of the same name grants them nothing.
pub fn delete(state: &mut Overlay<'_>, name: &String) -> Result<(), Abort> {
    get(state, name)?;
    for user in names(state, NamedKind::User)? {
        users::revoke_role(state, &user, name)?;
    }
    let key = NamedKind::Role.key(name);
    state.write_internal(Op::Delete { key });
    Ok(())
}

/// Adds a permission to a role, replacing any permission for the same range.
pub fn grant(state: &mut Overlay<'_>, name: &str, new: Option<&Permission>) -> Result<(), Abort> {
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
    check_limit("the role's permissions", role.encoded_len(), ROLE_BYTES_MAX)?;
    state.write_message(NamedKind::Role.key(name), &role);
    Ok(())
}

pub fn revoke(
    state: &mut Overlay<'_>,
    name: &str,
    key: &[u8],
    range_end: &[u8],
) -> Result<(), Abort> {
    let mut role = get(state, name)?;
    let mut all = role.permissions.iter();
    let index = all.position(|old| old.key == key && old.range_end == range_end);
    role.permissions
        .remove(index.ok_or(refusal::PERMISSION_NOT_GRANTED)?);
    state.write_message(NamedKind::Role.key(name), &role);
    Ok(())
}
