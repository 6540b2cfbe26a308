//! Login with an access token, for browsers without a client certificate.
//!
//! The token stays in this process, and the browser gets a cookie with a random login id. The token is checked on every request, so a
//! login ends when its token does.

use super::Page;
use super::frame::{Tab, render_with_status};
use super::guard::{Visitor, is_same_secret, refused, secret};
use super::html::{alert, hidden_input};
use axum::extract::{Form, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};
use parking_lot::Mutex;
use serde::Deserialize;
use std::collections::VecDeque;
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits::PAGE_LOGINS_MAX;
use understudy_runtime::access::status_of;

pub(super) struct Logins {
    /// The name of the cookie. It includes the port, because a browser sends a host's cookies to all of its ports.
    cookie: String,
    /// The active logins with their ids, oldest first.
    active: Mutex<VecDeque<(String, Login)>>,
}

#[derive(Clone)]
pub(super) struct Login {
    /// The token, as the value of an `authorization` header.
    pub token: HeaderValue,
    /// The CSRF token in this login's forms.
    pub csrf: String,
}

impl Logins {
    /// `port` is the admin port.
    pub fn new(port: u16) -> Logins {
        Logins {
            cookie: format!("__Host-understudy-{port}"),
            active: Mutex::default(),
        }
    }

    pub fn find(&self, headers: &HeaderMap) -> Option<Login> {
        let id = self.login_id(headers)?;
        let active = self.active.lock();
        let found = active.iter().find(|(known, _)| is_same_secret(known, &id));
        found.map(|(_, login)| login.clone())
    }

    fn login_id(&self, headers: &HeaderMap) -> Option<String> {
        let cookies = headers.get_all(header::COOKIE).iter();
        let mut cookies = cookies
            .filter_map(|cookies| cookies.to_str().ok())
            .flat_map(|all| all.split(';'));
        let value =
            cookies.find_map(|cookie| cookie.trim().strip_prefix(&self.cookie)?.strip_prefix('='));
        value.map(str::to_string)
    }

    /// Starts a login and returns its cookie. At the limit, the oldest login is evicted.
    fn begin(&self, token: HeaderValue) -> HeaderValue {
        let id = secret();
        let login = Login {
            token,
            csrf: secret(),
        };
        let mut active = self.active.lock();
        active.push_back((id.clone(), login));
        if active.len() > PAGE_LOGINS_MAX {
            active.pop_front();
        }
        self.cookie(&id, "")
    }

    fn end(&self, headers: &HeaderMap) -> HeaderValue {
        let id = self.login_id(headers).unwrap_or_default();
        self.active
            .lock()
            .retain(|(known, _)| !is_same_secret(known, &id));
        self.cookie("", "; Max-Age=0")
    }

    fn cookie(&self, value: &str, expiry: &str) -> HeaderValue {
        let cookie = &self.cookie;
        let text = format!("{cookie}={value}; Path=/; Secure; HttpOnly; SameSite=Strict{expiry}");
        HeaderValue::from_str(&text).expect("the cookie is ASCII")
    }
}

/// Returns the page for a visitor who is denied access. A visitor who presented no credentials sees no error message.
pub(super) fn denied_page(page: &Page, visitor: &Visitor, failure: &Failure) -> Response {
    login_page(page, visitor, failure, !visitor.is_anonymous)
}

fn login_page(page: &Page, visitor: &Visitor, failure: &Failure, show_error: bool) -> Response {
    let body = html! {
        @if show_error { (alert(&failure.message)) }
        @if failure.reason == Reason::Unauthenticated && visitor.is_encrypted() {
            p {
                "Show a token, as " code { "understudy token create NAME" }
                " gives it, or let the browser show a certificate of the cluster."
            }
            form.search method="post" action="login" {
                label { "Token" input type="password" name="token" required autocomplete="off" autofocus; }
                (hidden_input("word", &visitor.csrf))
                button.main { "Log in" }
            }
        }
        (logout_form(visitor))
    };
    let status = status_of(failure);
    render_with_status(status, &page.process, Tab::Overview, "Log in", &body)
}

pub(super) fn logout_form(visitor: &Visitor) -> Html {
    html! {
        @if visitor.logged_in {
            form method="post" action="logout" { (hidden_input("word", &visitor.csrf)) button { "Log out" } }
        }
    }
}

#[derive(Deserialize)]
pub(super) struct LoginForm {
    #[serde(default)]
    token: String,
    #[serde(rename = "word")]
    csrf: String,
}

pub(super) async fn log_in(
    State(page): State<Page>,
    visitor: Visitor,
    headers: HeaderMap,
    Form(form): Form<LoginForm>,
) -> Result<Response, Response> {
    visitor.check_form(&form.csrf)?;
    if !visitor.is_encrypted() {
        let why = "tokens are accepted only over TLS, so that they cannot be intercepted";
        return Err(refused(StatusCode::FORBIDDEN, why));
    }
    let token = HeaderValue::from_str(&format!("Bearer {}", form.token.trim()));
    let token = token.map_err(|_| {
        refused(
            StatusCode::BAD_REQUEST,
            "the token contains invalid characters",
        )
    })?;
    let mut credentials = headers.clone();
    credentials.insert(header::AUTHORIZATION, token.clone());
    let who = page
        .access
        .authenticate(visitor.caller(), &credentials, "page /login");
    who.map_err(|failure| login_page(&page, &visitor, &failure, true))?;
    page.logins.end(&headers);
    let cookie = page.logins.begin(token);
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to("./")).into_response())
}

pub(super) async fn log_out(
    State(page): State<Page>,
    visitor: Visitor,
    headers: HeaderMap,
    Form(form): Form<LoginForm>,
) -> Result<Response, Response> {
    visitor.check_form(&form.csrf)?;
    let cookie = page.logins.end(&headers);
    Ok(([(header::SET_COOKIE, cookie)], Redirect::to("./")).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(cookie: &HeaderValue) -> HeaderMap {
        let pair = cookie.to_str().unwrap().split(';').next().unwrap();
        let all = format!("other=1; {pair}");
        HeaderMap::from_iter([(header::COOKIE, all.parse().unwrap())])
    }

    #[test]
    fn a_cookie_finds_its_login_until_logout_or_eviction() {
        let logins = Logins::new(7422);
        let token = HeaderValue::from_static("Bearer x");
        let first = logins.begin(token.clone());
        for part in ["; Secure", "; HttpOnly", "; SameSite=Strict"] {
            assert!(first.to_str().unwrap().contains(part), "{first:?}");
        }
        assert_eq!(logins.find(&with(&first)).unwrap().token, token);
        assert!(Logins::new(7432).find(&with(&first)).is_none());
        let others: Vec<HeaderValue> = (0..PAGE_LOGINS_MAX)
            .map(|_| logins.begin(token.clone()))
            .collect();
        assert!(logins.find(&with(&first)).is_none());
        logins.end(&with(&others[7]));
        assert!(logins.find(&with(&others[7])).is_none());
        assert!(logins.find(&with(&others[8])).is_some());
        assert!(logins.find(&HeaderMap::new()).is_none());
    }
}
