//! Users, and the switch that turns authentication on.

use crate::messages::{AuthState, NewPassword, User};
use crate::namespace::{AUTH, NamedKind};
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use bytes::Bytes;
use prost::Message;
use understudy_proto::failure::Failure;
use understudy_protocol::request::Op;

/// The user, and the role, that may do everything.
pub const ROOT: &str = "root";

/// These three limits ensure that one request can read and write all users, as the deletion of a role does.
const USERS_MAX: usize = 1_000;
const ROLES_OF_USER_MAX: usize = 24;
const NAME_BYTES_MAX: usize = 128;

/// Whether authentication is on, given the value under [`AUTH`]. A malformed value counts as on, which keeps
/// unauthenticated callers out.
pub fn is_on(value: &Bytes) -> bool {
    AuthState::decode(value.clone()).map_or(true, |state| state.is_on)
}

pub fn auth_state(state: &mut Overlay<'_>) -> Result<AuthState, Abort> {
    Ok(state
        .read_message(&Bytes::from_static(AUTH))?
        .unwrap_or_default())
}

pub fn check_limit(what: &str, size: usize, limit: usize) -> Result<(), Abort> {
    match size > limit {
        true => Err(Failure::too_large(what, size, limit).into()),
        false => Ok(()),
    }
}

pub fn check_name(name: &str) -> Result<(), Abort> {
    check_limit("the name", name.len(), NAME_BYTES_MAX)
}

pub fn find(state: &mut Overlay<'_>, name: &str) -> Result<Option<User>, Abort> {
    check_name(name)?;
    state.read_message(&NamedKind::User.key(name))
}

pub fn get(state: &mut Overlay<'_>, name: &str) -> Result<User, Abort> {
    Ok(find(state, name)?.ok_or(refusal::USER_NOT_FOUND)?)
}

/// Returns the sorted names of all users or all roles.
pub fn names(state: &mut Overlay<'_>, kind: NamedKind) -> Result<Vec<String>, Abort> {
    let (from, to) = kind.key_range();
    let found = state.internal_range(&from, &to)?.into_iter();
    Ok(found
        .map(|(key, _)| String::from_utf8_lossy(&key[from.len()..]).into_owned())
        .collect())
}

/// Adds a user. `change` is the number of this auth change. Tokens issued before it are invalid, because they belong to
/// an earlier user with the same name.
pub fn add(state: &mut Overlay<'_>, request: &NewPassword, change: u64) -> Result<(), Abort> {
    if request.name.is_empty() {
        return Err(refusal::USER_EMPTY.into());
    }
    if find(state, &request.name)?.is_some() {
        return Err(refusal::USER_EXISTS.into());
    }
    check_limit("users", names(state, NamedKind::User)?.len() + 1, USERS_MAX)?;
    let user = User {
        no_password: request.no_password,
        ..User::default()
    };
    write_password(state, user, request, change);
    Ok(())
}

/// Changes a password, which invalidates the user's tokens.
pub fn change_password(
    state: &mut Overlay<'_>,
    request: &NewPassword,
    change: u64,
) -> Result<(), Abort> {
    let user = get(state, &request.name)?;
    write_password(state, user, request, change);
    Ok(())
}

fn write_password(state: &mut Overlay<'_>, mut user: User, request: &NewPassword, change: u64) {
    user.password = request.password.clone().filter(|_| !user.no_password);
    user.tokens_from = change;
    state.write_message(NamedKind::User.key(&request.name), &user);
}

pub fn delete(state: &mut Overlay<'_>, name: &str) -> Result<(), Abort> {
    get(state, name)?;
    let key = NamedKind::User.key(name);
    state.write_internal(Op::Delete { key });
    Ok(())
}

pub fn grant_role(state: &mut Overlay<'_>, name: &str, role: &String) -> Result<(), Abort> {
    let mut user = get(state, name)?;
    check_name(role)?;
    if role != ROOT && state.read_internal(&NamedKind::Role.key(role))?.is_none() {
        return Err(refusal::ROLE_NOT_FOUND.into());
    }
    if let Err(index) = user.roles.binary_search(role) {
        user.roles.insert(index, role.clone());
        check_limit("the user's roles", user.roles.len(), ROLES_OF_USER_MAX)?;
        state.write_message(NamedKind::User.key(name), &user);
    }
    Ok(())
}

/// Removes a role from a user. Returns false if the user does not have it.
pub fn revoke_role(state: &mut Overlay<'_>, name: &str, role: &String) -> Result<bool, Abort> {
    let mut user = get(state, name)?;
    let Ok(index) = user.roles.binary_search(role) else {
        return Ok(false);
    };
    user.roles.remove(index);
    state.write_message(NamedKind::User.key(name), &user);
    Ok(true)
}
