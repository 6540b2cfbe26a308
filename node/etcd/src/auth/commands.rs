//! The calls of the service `Auth`, for a caller who may make them.

use super::users::{self, ROOT, auth_state};
use super::{roles, tokens};
use crate::messages::auth_command::Kind;
use crate::messages::{AuthAnswer, AuthCommand, AuthState};
use crate::namespace::{AUTH, Named};
use crate::refusal::{self, Stop};
use crate::state::Working;
use bytes::Bytes;
use understudy_proto::failure::Failure;

pub fn run(state: &mut Working<'_>, asked: &AuthCommand, now_s: u64) -> Result<AuthAnswer, Stop> {
    let unknown = || {
        Failure::field(
            "call.input",
            "this node has an older version; ask another one",
        )
    };
    let asked = asked.kind.as_ref().ok_or_else(unknown)?;
    let auth = auth_state(state)?;
    let mut answer = AuthAnswer::default();
    match asked {
        Kind::Check(_) => {}
        Kind::Status(_) => answer.state = Some(auth),
        Kind::PasswordOf(name) => answer.password = Some(tokens::password_of(state, &auth, name)?),
        Kind::Login(asked) => tokens::login(state, &auth, asked, now_s)?,
        Kind::UserGet(asked) => answer.names = users::get(state, &asked.name)?.roles,
        Kind::UserList(_) => answer.names = users::names(state, Named::User)?,
        Kind::RoleGet(asked) => answer.permissions = roles::get(state, &asked.role)?.permissions,
        Kind::RoleList(_) => answer.names = users::names(state, Named::Role)?,
        Kind::Enable(_) => enable(state, auth)?,
        Kind::Disable(_) => disable(state, auth),
        _ if auth.is_on && locks_root_out(asked) => {
            return Err(refusal::INVALID_AUTH_MANAGEMENT.into());
        }
        _ => change(state, auth, asked)?,
    }
    Ok(answer)
}

fn enable(state: &mut Working<'_>, auth: AuthState) -> Result<(), Stop> {
    let root = users::find(state, ROOT)?.ok_or(refusal::NO_ROOT_USER)?;
    if !root.roles.iter().any(|role| role == ROOT) {
        return Err(refusal::NO_ROOT_ROLE.into());
    }
    write(
        state,
        AuthState {
            is_on: true,
            ..auth
        },
    );
    Ok(())
}

/// All tokens end.
fn disable(state: &mut Working<'_>, auth: AuthState) {
    if auth.is_on {
        let changes = auth.changes + 1;
        write(
            state,
            AuthState {
                is_on: false,
                changes,
                tokens_from: changes,
            },
        );
    }
}

fn locks_root_out(asked: &Kind) -> bool {
    match asked {
        Kind::UserDelete(asked) => asked.name == ROOT,
        Kind::UserRevokeRole(asked) => asked.name == ROOT && asked.role == ROOT,
        Kind::RoleDelete(asked) => asked.role == ROOT,
        _ => false,
    }
}

/// Of a user or a role.
fn change(state: &mut Working<'_>, auth: AuthState, asked: &Kind) -> Result<(), Stop> {
    let changes = auth.changes + 1;
    match asked {
        Kind::UserAdd(asked) => users::add(state, asked, changes)?,
        Kind::UserChangePassword(asked) => users::change_password(state, asked, changes)?,
        Kind::UserDelete(asked) => users::delete(state, &asked.name)?,
        Kind::UserGrantRole(asked) => users::give_role(state, &asked.user, &asked.role)?,
        Kind::UserRevokeRole(asked) => {
            let had_it = users::take_role(state, &asked.name, &asked.role)?;
            had_it.then_some(()).ok_or(refusal::ROLE_NOT_GRANTED)?;
        }
        Kind::RoleAdd(asked) => roles::add(state, &asked.name)?,
        Kind::RoleDelete(asked) => roles::delete(state, &asked.role)?,
        Kind::RoleGrantPermission(asked) => roles::grant(state, &asked.name, asked.perm.as_ref())?,
        Kind::RoleRevokePermission(asked) => {
            roles::revoke(state, &asked.role, &asked.key, &asked.range_end)?
        }
        _ => {}
    }
    if state.has_written() {
        write(state, AuthState { changes, ..auth });
    }
    Ok(())
}

fn write(state: &mut Working<'_>, auth: AuthState) {
    state.write_message(Bytes::from_static(AUTH), &auth);
}
