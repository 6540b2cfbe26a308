//! Renders updates that wait for the consent of subscribers, and handles the form that cancels one.
//!
//! This process sends the cancellation on the visitor's behalf. Only the primary knows which keys an update changes, so the visitor needs
//! the right to write the entire namespace.

use super::frame::{Tab, render_with_status};
use super::guard::Visitor;
use super::html::{UrlEncoded, alert, command_in, count, data, hidden_input};
use super::{NO_ENDPOINT, Page, login};
use axum::extract::{Form, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};
use serde::Deserialize;
use std::time::Duration;
use understudy_client::object::request_id;
use understudy_client::proto::shell::namespace_flag;
use understudy_client::v1::OpenUpdate;
use understudy_client::{Class, Client, Error, RequestId};
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::tables::access::Right;
use understudy_runtime::access::audit::Outcome;
use understudy_runtime::access::{Resource, Rights, status_of};

/// The maximum number of subscribers listed as not having accepted an update.
const NAMED_MAX: usize = 20;

/// The actions that a visitor may take on the updates of a namespace.
pub(super) enum Permission<'v> {
    /// The visitor may cancel, with this CSRF token.
    Cancel(&'v str),
    /// The visitor has the right to cancel, but not over this connection, for this reason.
    CancelElsewhere(&'static str),
    ReadOnly,
}

fn all_keys(namespace: &str) -> Resource<'_> {
    Resource::Keys {
        namespace,
        prefix: b"",
    }
}

impl Permission<'_> {
    pub fn of<'v>(
        visitor: &'v Visitor,
        rights: &Result<Rights, Failure>,
        namespace: &str,
    ) -> Permission<'v> {
        let all = all_keys(namespace);
        match (rights, visitor.read_only_reason()) {
            (Ok(rights), why) if rights.covers(Right::Write, all) => why.map_or(
                Permission::Cancel(&visitor.csrf),
                Permission::CancelElsewhere,
            ),
            _ => Permission::ReadOnly,
        }
    }
}

/// Renders an update with the subscribers that block it. `age` is the time since `open` was fetched.
pub(super) fn open_update(
    namespace: &str,
    open: &OpenUpdate,
    age: Duration,
    permission: &Permission<'_>,
) -> Html {
    let Some(id) = open.request_id.as_ref().and_then(request_id) else {
        return Html::default();
    };
    let left = Duration::from_millis(open.left_ms.into()).saturating_sub(age);
    let named = open.missing.iter().take(NAMED_MAX);
    let more = open.asked.saturating_sub(open.accepted);
    let more = more.saturating_sub(named.len() as u32);
    html! {
        div.note.warn {
            p {
                "Update " bdi { (id) } " waits for consent: " (count(open.accepted.into())) " of " (count(open.asked.into()))
                " subscribers accepted it, " (left.as_secs_f64().ceil()) " s are left."
                @if open.willing { " One that accepts it is enough." }
            }
            ul {
                @for refusal in named {
                    li {
                        (data(refusal.name.as_bytes()))
                        @if refusal.reason.is_empty() { " has not answered" }
                        @else { " refuses: " (data(refusal.reason.as_bytes())) }
                    }
                }
                @if more > 0 { li { "and " (count(more.into())) " more" } }
            }
            @match permission {
                Permission::Cancel(csrf) => {
                    form method="post" action="subscribers" {
                        (hidden_input("namespace", namespace))
                        (hidden_input("request", &id.to_string()))
                        (hidden_input("word", csrf))
                        button { "Cancel this update" }
                    }
                }
                Permission::CancelElsewhere(reason) => {
                    p { "You cannot cancel it here: " (reason) " " (command_in(namespace, &format!("understudy request {id} --cancel"))) "." }
                }
                Permission::ReadOnly => {}
            }
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Cancellation {
    namespace: String,
    request: String,
    #[serde(rename = "word")]
    csrf: String,
}

pub(super) async fn cancel(
    State(page): State<Page>,
    visitor: Visitor,
    Form(form): Form<Cancellation>,
) -> Result<Response, Response> {
    visitor.check_form(&form.csrf)?;
    let who = visitor.authorize(&page)?;
    let namespace = form.namespace.as_str();
    who.require(Right::Write, all_keys(namespace))
        .map_err(|failure| login::denied_page(&page, &visitor, &failure))?;
    let id = form.request.parse::<RequestId>();
    let id = id.map_err(|why| error_page(&page, StatusCode::BAD_REQUEST, &why.to_string()))?;
    let Some(cluster) = &page.cluster else {
        return Err(error_page(
            &page,
            StatusCode::SERVICE_UNAVAILABLE,
            NO_ENDPOINT,
        ));
    };
    who.begin_command(|| format!("cancel update {id} of namespace {namespace}"));
    let cancelled = cluster.client.namespace(namespace).cancel(id).await;
    who.end_command(|| outcome(&cancelled));
    match cancelled {
        Ok(()) => {
            tracing::info!(namespace, request = %id, by = %who, "admin page: update cancelled");
        }
        Err(Error::NotFound(failure)) if failure.reason == Reason::NotFound => {
            // The update no longer waits. Either this form was sent before, or the update ended in another way.
            if !was_declined(&cluster.client, namespace, id).await {
                let why = &format!(
                    "It no longer waits for consent, and was not cancelled. `understudy request {id} {namespace}` shows its outcome.",
                    namespace = namespace_flag(namespace)
                );
                return Err(error_page(&page, StatusCode::CONFLICT, why));
            }
        }
        Err(error) => return Err(failure_page(&page, &error)),
    }
    let location = format!("subscribers?cancelled={}", UrlEncoded(&id.to_string()));
    Ok(Redirect::to(&location).into_response())
}

fn outcome(cancelled: &Result<(), Error>) -> Outcome {
    match cancelled {
        Ok(()) => Outcome::Done,
        Err(error) if error.class() == Class::Unknown => Outcome::Unknown(error.to_string()),
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

async fn was_declined(client: &Client, namespace: &str, id: RequestId) -> bool {
    let lookup = client.namespace(namespace).outcome(id).look_only().await;
    lookup.is_ok_and(|lookup| lookup.found.iter().any(|trace| trace.declined.is_some()))
}

fn failure_page(page: &Page, error: &Error) -> Response {
    match error.class() {
        Class::Unknown => {
            let why = "Whether it was cancelled is not known yet. Load this page again: it sends the same request once more.";
            error_page(page, StatusCode::GATEWAY_TIMEOUT, why)
        }
        _ => {
            let failure = error.failure();
            let status = failure.map_or(StatusCode::SERVICE_UNAVAILABLE, status_of);
            error_page(page, status, &error.to_string())
        }
    }
}

fn error_page(page: &Page, status: StatusCode, message: &str) -> Response {
    let body = html! { (alert(message)) p { a href="subscribers" { "All subscribers" } } };
    render_with_status(
        status,
        &page.process,
        Tab::Subscribers,
        "Subscribers",
        &body,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_client::ClientId;
    use understudy_client::object::wire_request_id;
    use understudy_client::v1::Refusal;

    #[test]
    fn an_update_lists_its_blockers_and_has_a_form_only_with_permission() {
        let refusal = |name: &str, reason: &str| Refusal {
            name: name.to_string(),
            reason: reason.to_string(),
            ..Refusal::default()
        };
        let id = format!("{}:7", ClientId::from_parts(1, 2));
        let open = OpenUpdate {
            request_id: id.parse().ok().map(wire_request_id),
            left_ms: 9_500,
            asked: 2_000,
            accepted: 1_900,
            missing: [refusal("a", "<i>port"), refusal("b", "")]
                .into_iter()
                .cycle()
                .take(100)
                .collect(),
            ..OpenUpdate::default()
        };
        let render = |permission| {
            let age = Duration::from_secs(2);
            open_update("<b>", &open, age, &permission).into_string()
        };
        let text = render(Permission::Cancel("word"));
        for part in [
            "1,900 of 2,000 subscribers accepted it, 8 s are left.",
            "<li><bdi>a</bdi> refuses: <bdi>&lt;i&gt;port</bdi></li><li><bdi>b</bdi> has not answered</li>",
            "<li>and 80 more</li>",
            "name=\"namespace\" value=\"&lt;b&gt;\"",
            &format!("name=\"request\" value=\"{id}\""),
            "name=\"word\" value=\"word\"",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        for permission in [Permission::ReadOnly, Permission::CancelElsewhere("use TLS")] {
            assert!(!render(permission).contains("<form"));
        }
    }
}
