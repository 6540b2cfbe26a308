//! The calls of the service `Auth`. The caller's permissions have already been checked.
//!
//! `AuthState::changes` counts the changes of users and roles. A token records that count when it is issued, and is
//! valid only if the count is at least `tokens_from`.

use super::users::{self, ROOT, auth_state};
use super::{roles, tokens};
use crate::messages::auth_command::Kind;
use crate::messages::{AuthAnswer, AuthCommand, AuthState};
use crate::namespace::{AUTH, NamedKind};
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use bytes::Bytes;
use understudy_proto::failure::Failure;

pub fn run(
    state: &mut Overlay<'_>,
    request: &AuthCommand,
    now_s: u64,
) -> Result<AuthAnswer, Abort> {
    let unknown = || {
        Failure::field(
            "call.input",
            "this node has an older version; try another node",
        )
    };
    let request = request.kind.as_ref().ok_or_else(unknown)?;
    let auth = auth_state(state)?;
    let mut response = AuthAnswer::default();
    match request {
        Kind::Check(_) => {}
        Kind::Status(_) => response.state = Some(auth),
        Kind::PasswordOf(name) => {
            response.password = Some(tokens::password_of(state, &auth, name)?)
        }
        Kind::Login(request) => tokens::login(state, &auth, request, now_s)?,
        Kind::UserGet(request) => response.names = users::get(state, &request.name)?.roles,
        Kind::UserList(_) => response.names = users::names(state, NamedKind::User)?,
        Kind::RoleGet(request) => {
            response.permissions = roles::get(state, &request.role)?.permissions
        }
        Kind::RoleList(_) => response.names = users::names(state, NamedKind::Role)?,
        Kind::Enable(_) => enable(state, auth)?,
        Kind::Disable(_) => disable(state, auth),
        _ if auth.is_on && locks_root_out(request) => {
            return Err(refusal::INVALID_AUTH_MANAGEMENT.into());
        }
        _ => change(state, auth, request)?,
    }
    Ok(response)
}

fn enable(state: &mut Overlay<'_>, auth: AuthState) -> Result<(), Abort> {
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

/// Turns authentication off, which invalidates all tokens.
fn disable(state: &mut Overlay<'_>, auth: AuthState) {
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

fn locks_root_out(request: &Kind) -> bool {
    match request {
        Kind::UserDelete(request) => request.name == ROOT,
        Kind::UserRevokeRole(request) => request.name == ROOT && request.role == ROOT,
        Kind::RoleDelete(request) => request.role == ROOT,
        _ => false,
    }
}

/// Changes a user or a role.
fn change(state: &mut Overlay<'_>, auth: AuthState, request: &Kind) -> Result<(), Abort> {
    let changes = auth.changes + 1;
    match request {
        Kind::UserAdd(request) => users::add(state, request, changes)?,
        Kind::UserChangePassword(request) => users::change_password(state, request, changes)?,
        Kind::UserDelete(request) => users::delete(state, &request.name)?,
        Kind::UserGrantRole(request) => users::grant_role(state, &request.user, &request.role)?,
        Kind::UserRevokeRole(request) => {
            let had_role = users::revoke_role(state, &request.name, &request.role)?;
            had_role.then_some(()).ok_or(refusal::ROLE_NOT_GRANTED)?;
        }
        Kind::RoleAdd(request) => roles::add(state, &request.name)?,
        Kind::RoleDelete(request) => roles::delete(state, &request.role)?,
        Kind::RoleGrantPermission(request) => {
            roles::grant(state, &request.name, request.perm.as_ref())?
        }
        Kind::RoleRevokePermission(request) => {
            roles::revoke(state, &request.role, &request.key, &request.range_end)?
        }
        _ => {}
    }
    if state.has_written() {
        write(state, AuthState { changes, ..auth });
    }
    Ok(())
}

fn write(state: &mut Overlay<'_>, auth: AuthState) {
    state.write_message(Bytes::from_static(AUTH), &auth);
}
