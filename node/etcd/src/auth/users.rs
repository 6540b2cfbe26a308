//! Users, and whether anybody has to be one.

use crate::messages::{AuthState, NewPassword, User};
use crate::namespace::{AUTH, Named};
use crate::refusal::{self, Stop};
use crate::state::Working;
use bytes::Bytes;
use prost::Message;
use understudy_proto::failure::Failure;
use understudy_protocol::request::Op;

/// The user, and the role, that may do everything.
pub const ROOT: &str = "root";

/// With these three, one request can look at all users and write them, as the deletion of a role does.
const USERS_MAX: usize = 1_000;
const ROLES_OF_USER_MAX: usize = 24;
const NAME_BYTES_MAX: usize = 128;

/// By the value under [`AUTH`]. What cannot be read keeps everybody out.
pub fn is_on(value: &Bytes) -> bool {
    AuthState::decode(value.clone()).map_or(true, |state| state.is_on)
}

pub fn auth_state(state: &mut Working<'_>) -> Result<AuthState, Stop> {
    Ok(state
        .own_message(&Bytes::from_static(AUTH))?
        .unwrap_or_default())
}

pub fn within(what: &str, size: usize, limit: usize) -> Result<(), Stop> {
    match size > limit {
        true => Err(Failure::too_large(what, size, limit).into()),
        false => Ok(()),
    }
}

pub fn check_name(name: &str) -> Result<(), Stop> {
    within("the name", name.len(), NAME_BYTES_MAX)
}

pub fn find(state: &mut Working<'_>, name: &str) -> Result<Option<User>, Stop> {
    check_name(name)?;
    state.own_message(&Named::User.key(name))
}

pub fn get(state: &mut Working<'_>, name: &str) -> Result<User, Stop> {
    Ok(find(state, name)?.ok_or(refusal::USER_NOT_FOUND)?)
}

/// Of all users, or all roles, in their order.
pub fn names(state: &mut Working<'_>, of: Named) -> Result<Vec<String>, Stop> {
    let (from, to) = of.all();
    let found = state.own_range(&from, &to)?.into_iter();
    Ok(found
        .map(|(key, _)| String::from_utf8_lossy(&key[from.len()..]).into_owned())
        .collect())
}

/// `change`: the number of this one. The tokens of an earlier user of that name do not count.
pub fn add(state: &mut Working<'_>, asked: &NewPassword, change: u64) -> Result<(), Stop> {
    if asked.name.is_empty() {
        return Err(refusal::USER_EMPTY.into());
    }
    if find(state, &asked.name)?.is_some() {
        return Err(refusal::USER_EXISTS.into());
    }
    within("users", names(state, Named::User)?.len() + 1, USERS_MAX)?;
    let user = User {
        no_password: asked.no_password,
        ..User::default()
    };
    write_password(state, user, asked, change);
    Ok(())
}

/// His tokens end.
pub fn change_password(
    state: &mut Working<'_>,
    asked: &NewPassword,
    change: u64,
) -> Result<(), Stop> {
    let user = get(state, &asked.name)?;
    write_password(state, user, asked, change);
    Ok(())
}

fn write_password(state: &mut Working<'_>, mut user: User, asked: &NewPassword, change: u64) {
    user.password = asked.password.clone().filter(|_| !user.no_password);
    user.tokens_from = change;
    state.write_message(Named::User.key(&asked.name), &user);
}

pub fn delete(state: &mut Working<'_>, name: &str) -> Result<(), Stop> {
    get(state, name)?;
    let key = Named::User.key(name);
    state.write_own(Op::Delete { key });
    Ok(())
}

pub fn give_role(state: &mut Working<'_>, name: &str, role: &String) -> Result<(), Stop> {
    let mut user = get(state, name)?;
    check_name(role)?;
    if role != ROOT && state.own(&Named::Role.key(role))?.is_none() {
        return Err(refusal::ROLE_NOT_FOUND.into());
    }
    if let Err(place) = user.roles.binary_search(role) {
        user.roles.insert(place, role.clone());
        within("the user's roles", user.roles.len(), ROLES_OF_USER_MAX)?;
        state.write_message(Named::User.key(name), &user);
    }
    Ok(())
}

/// False: he does not have it.
pub fn take_role(state: &mut Working<'_>, name: &str, role: &String) -> Result<bool, Stop> {
    let mut user = get(state, name)?;
    let Ok(place) = user.roles.binary_search(role) else {
        return Ok(false);
    };
    user.roles.remove(place);
    state.write_message(Named::User.key(name), &user);
    Ok(true)
}
