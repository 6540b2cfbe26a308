//! The frame around every page: head, navigation and security headers.
//!
//! The style sheet and the script are inline. The content security policy lists their hashes, so the browser runs nothing else.

use super::cache::Latest;
use super::facts::Facts;
use super::html::timestamp;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use maud::{DOCTYPE, Html, html};
use ring::digest::{SHA256, digest};
use std::sync::LazyLock;
use understudy_runtime::clock;

const STYLE: &str = include_str!("page.css");
const SCRIPT: &str = include_str!("page.js");

static POLICY: LazyLock<HeaderValue> = LazyLock::new(|| {
    let hash = |text: &str| STANDARD.encode(digest(&SHA256, text.as_bytes()));
    let policy = format!(
        "default-src 'none'; style-src 'sha256-{}'; script-src 'sha256-{}'; connect-src 'self'; img-src data:; form-action 'self'; \
         base-uri 'none'; frame-ancestors 'none'",
        hash(STYLE),
        hash(SCRIPT)
    );
    HeaderValue::from_str(&policy).expect("the policy is ASCII")
});

/// The pages in the navigation bar. All links are relative, so they also work below a path prefix of a proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tab {
    Overview,
    Load,
    Shards,
    Failovers,
    Conflicts,
    Subscribers,
}

const TABS: [(Tab, &str, &str); 6] = [
    (Tab::Overview, "./", "Overview"),
    (Tab::Load, "load", "Load"),
    (Tab::Shards, "shards", "Shards"),
    (Tab::Failovers, "failovers", "Failovers"),
    (Tab::Conflicts, "conflicts", "Conflicts"),
    (Tab::Subscribers, "subscribers", "Subscribers"),
];

/// Wraps `body` in the frame. `process` is a name like `node n1`.
pub(super) fn render(process: &str, tab: Tab, title: &str, body: &Html) -> Response {
    render_with_status(StatusCode::OK, process, tab, title, body)
}

pub(super) fn render_with_status(
    status: StatusCode,
    process: &str,
    tab: Tab,
    title: &str,
    body: &Html,
) -> Response {
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                link rel="icon" href="data:,";
                title { (title) " – " (process) " – understudy" }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                a.skip href="#main" { "To the content" }
                header {
                    b { "understudy" }
                    span { (process) }
                    nav aria-label="Pages" {
                        @for (target, href, name) in TABS {
                            a href=(href) aria-current=[(target == tab).then_some("page")] { (name) }
                        }
                    }
                }
                main id="main" {
                    h1 { (title) }
                    p.note.bad id="gone" role="alert" hidden {
                        "This process does not answer any more. You see its last answer; the current state is unknown."
                    }
                    (body)
                }
                footer { "Times are in UTC. Commands show more: " code { "understudy cluster --help" } }
                script { (Html::from_already_escaped_const(SCRIPT)) }
            }
        }
    };
    let body = axum::response::Html(document.into_string());
    (status, headers(), body).into_response()
}

/// Returns the security headers. The referrer policy is `same-origin`, because with `no-referrer` browsers also omit the origin of a form.
pub(super) fn headers() -> [(HeaderName, HeaderValue); 5] {
    [
        (header::CONTENT_SECURITY_POLICY, POLICY.clone()),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
        (header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY")),
        (
            header::REFERRER_POLICY,
            HeaderValue::from_static("same-origin"),
        ),
    ]
}

/// Renders a warning if the cluster's state is unknown, old or not confirmed by a majority of the managers.
pub(super) fn staleness_note(latest: &Latest<Facts>) -> Html {
    let warning = match (&latest.value, &latest.error) {
        (None, error) => {
            let error = error.as_deref().unwrap_or("nobody has answered yet");
            Some(format!("The state of the cluster is not known here: {error}"))
        }
        (Some(facts), Some(error)) => {
            let age_s = clock::unix_ms().saturating_sub(facts.at_ms) / 1_000;
            let time = timestamp(facts.at_ms);
            Some(format!("No manager answers. This is what they said at {time}, {age_s} s ago. {error}"))
        }
        (Some(facts), None) => facts.unconfirmed.as_ref().map(|why| {
            format!("No majority of the managers answers, so nothing fails over. This is one manager's copy, and may be old. {why}")
        }),
    };
    html! { @if let Some(warning) = warning { div.note.bad { p { (warning) } } } }
}

/// Renders the latest value with `list`, below a warning if the last refresh failed. `None` means that this process has no client.
pub(super) fn gathered<T>(latest: Option<Latest<T>>, list: impl FnOnce(&T) -> Html) -> Html {
    html! {
        @if let Some(latest) = latest {
            @if let Some(error) = &latest.error { div.note.bad { p { "No server has answered lately: " (error) } } }
            @if let Some(value) = &latest.value { (list(value)) }
        } @else {
            p { "This process knows no public port of the cluster; open the page of a manager or a node." }
        }
    }
}
