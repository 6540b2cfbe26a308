//! Tokens: one counts at every node, also after a failover, until it was not used for five to ten minutes.
//!
//! etcd's end after five. To write that with each call would make every read a write, so a call writes it when less than that is left.

use super::users;
use crate::messages::{AuthState, Login, Password, Shown, Token, User};
use crate::namespace::Named;
use crate::refusal::{self, Stop};
use crate::state::Working;
use prost::Message;
use understudy_protocol::request::Op;

const UNUSED_S: u64 = 300;
/// Tokens that a login looks at, to delete those that have ended. So about one in so many is such a one.
const SWEPT: usize = 16;

/// Of a user who can log in.
pub fn password_of(
    state: &mut Working<'_>,
    auth: &AuthState,
    name: &str,
) -> Result<Password, Stop> {
    if !auth.is_on {
        return Err(refusal::AUTH_NOT_ENABLED.into());
    }
    let password = users::find(state, name)?.and_then(|user| user.password);
    Ok(password.ok_or(refusal::AUTH_FAILED)?)
}

pub fn login(
    state: &mut Working<'_>,
    auth: &AuthState,
    asked: &Login,
    now_s: u64,
) -> Result<(), Stop> {
    if Some(password_of(state, auth, &asked.name)?) != asked.password {
        return Err(refusal::AUTH_FAILED.into());
    }
    let key = Named::Token.key(&asked.token);
    // Hashes are random, so each login looks at another place.
    let (others, _) = state.own_first(&key, &Named::Token.all().1, SWEPT, usize::MAX)?;
    for key in others {
        if state
            .own_message::<Token>(&key)?
            .is_some_and(|token| token.until_s <= now_s)
        {
            state.write_own(Op::Delete { key });
        }
    }
    let token = Token {
        user: asked.name.clone(),
        given: auth.changes,
        until_s: now_s.saturating_add(2 * UNUSED_S),
    };
    state.write_message(key, &token);
    Ok(())
}

/// Whose a token is.
pub struct Owner {
    pub name: String,
    pub user: User,
    /// What makes the token last longer, if it is time for that.
    pub renewal: Option<Op>,
}

pub fn owner(state: &mut Working<'_>, auth: &AuthState, shown: &Shown) -> Result<Owner, Stop> {
    let key = Named::Token.key(&shown.token);
    let mut token: Token = state.own_message(&key)?.ok_or(refusal::INVALID_TOKEN)?;
    let user = users::find(state, &token.user)?.ok_or(refusal::INVALID_TOKEN)?;
    if token.until_s <= shown.now_s || token.given < auth.tokens_from.max(user.tokens_from) {
        return Err(refusal::INVALID_TOKEN.into());
    }
    let renewal = (token.until_s - shown.now_s < UNUSED_S).then(|| {
        token.until_s = shown.now_s.saturating_add(2 * UNUSED_S);
        let value = token.encode_to_vec().into();
        Op::Put { key, value }
    });
    let name = token.user;
    Ok(Owner {
        name,
        user,
        renewal,
    })
}
