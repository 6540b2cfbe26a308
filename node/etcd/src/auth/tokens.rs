//! Auth tokens. A token is valid at every node, also after a failover, until it has been unused for five to ten
//! minutes.
//!
//! etcd's tokens expire after five minutes without use. Recording every use would turn each read into a write, so a
//! call extends the token only when less than five minutes are left.
//!
//! `Shown` holds the credentials that the caller presented. `Token::given` is the count of auth changes when the token
//! was issued. A token whose count is below `tokens_from` is invalid.

use super::users;
use crate::messages::{AuthState, Login, Password, Shown, Token, User};
use crate::namespace::NamedKind;
use crate::refusal::{self, Abort};
use crate::state::Overlay;
use prost::Message;
use understudy_protocol::request::Op;

const IDLE_TTL_S: u64 = 300;
/// The number of tokens that a login checks, and deletes if they have expired. This keeps the fraction of expired
/// tokens in the store at about one in this many.
const SWEEP_COUNT: usize = 16;

/// Returns the hashed password of a user who can log in.
pub fn password_of(
    state: &mut Overlay<'_>,
    auth: &AuthState,
    name: &str,
) -> Result<Password, Abort> {
    if !auth.is_on {
        return Err(refusal::AUTH_NOT_ENABLED.into());
    }
    let password = users::find(state, name)?.and_then(|user| user.password);
    Ok(password.ok_or(refusal::AUTH_FAILED)?)
}

pub fn login(
    state: &mut Overlay<'_>,
    auth: &AuthState,
    request: &Login,
    now_s: u64,
) -> Result<(), Abort> {
    if Some(password_of(state, auth, &request.name)?) != request.password {
        return Err(refusal::AUTH_FAILED.into());
    }
    let key = NamedKind::Token.key(&request.token);
    // Token hashes are random, so each login sweeps a different range.
    let (others, _) = state.first_keys(
        &key,
        &NamedKind::Token.key_range().1,
        SWEEP_COUNT,
        usize::MAX,
    )?;
    for key in others {
        if state
            .read_message::<Token>(&key)?
            .is_some_and(|token| token.until_s <= now_s)
        {
            state.write_internal(Op::Delete { key });
        }
    }
    let token = Token {
        user: request.name.clone(),
        given: auth.changes,
        until_s: now_s.saturating_add(2 * IDLE_TTL_S),
    };
    state.write_message(key, &token);
    Ok(())
}

/// The user that a token belongs to.
pub struct Owner {
    pub name: String,
    pub user: User,
    /// The operation that extends the token, if that is due.
    pub renewal: Option<Op>,
}

pub fn owner(
    state: &mut Overlay<'_>,
    auth: &AuthState,
    credentials: &Shown,
) -> Result<Owner, Abort> {
    let key = NamedKind::Token.key(&credentials.token);
    let mut token: Token = state.read_message(&key)?.ok_or(refusal::INVALID_TOKEN)?;
    let user = users::find(state, &token.user)?.ok_or(refusal::INVALID_TOKEN)?;
    if token.until_s <= credentials.now_s || token.given < auth.tokens_from.max(user.tokens_from) {
        return Err(refusal::INVALID_TOKEN.into());
    }
    let renewal = (token.until_s - credentials.now_s < IDLE_TTL_S).then(|| {
        token.until_s = credentials.now_s.saturating_add(2 * IDLE_TTL_S);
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
