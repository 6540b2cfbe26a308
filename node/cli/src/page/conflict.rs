//! The page of one conflict. It shows the orphan (which the page calls the *cut-off* write), the current
//! objects, and the form that chooses between them.

use super::conflicts::reason_text;
use super::frame::{Tab, render, render_with_status};
use super::guard::Visitor;
use super::html::{alert, command_in, data, hidden_input, prose, timestamp};
use super::{NO_ENDPOINT, Page, login};
use crate::expiry_change::expiry_change_text;
use crate::half_applied::{Evidence, Part, fates_text, unevaluated_ops};
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Html, html};
use serde::Deserialize;
use std::time::Duration;
use understudy_client::v1::{ComponentChange, GetConflictRequest, ObjectChange, value::Kind};
use understudy_client::{Class, Conflict, ConflictId, CurrentObject, Error, RequestId, Value, v1};
use understudy_runtime::access::status_of;

/// The timeout for reading the cluster's time, which is part of new request ids.
const CLOCK_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Deserialize)]
pub(super) struct ConflictParams {
    pub namespace: String,
    pub id: String,
}

pub(super) async fn show(
    State(page): State<Page>,
    visitor: Visitor,
    Query(params): Query<ConflictParams>,
) -> Result<Response, Response> {
    visitor.authorize(&page)?;
    let (id, conflict) = find(&page, &visitor, &params).await?;
    let conflict = conflict.map_err(|error| client_error_page(&page, &error))?;
    let (request, evidence) = match &page.cluster {
        Some(cluster) => {
            let namespace = cluster.client.namespace(&params.namespace);
            let part = Part::of(&namespace, &conflict).await;
            let evidence = match part.map_err(|error| client_error_page(&page, &error))? {
                Some(part) => Some(Evidence::collect(&namespace, &conflict, part).await),
                None => None,
            };
            // After a timeout the id has this machine's time, which is nearly always close enough.
            let (session, _) = cluster.client.new_session_dated(CLOCK_TIMEOUT).await;
            (session.next_request_id(), evidence)
        }
        None => (id.request_id, None),
    };
    Ok(render(
        &page.process,
        Tab::Conflicts,
        "Conflict",
        &body(
            &page,
            &visitor,
            &params.namespace,
            &conflict,
            evidence.as_ref(),
            request,
        ),
    ))
}

/// Checks the visitor's permission, and fetches the conflict.
pub(super) async fn find(
    page: &Page,
    visitor: &Visitor,
    params: &ConflictParams,
) -> Result<(ConflictId, Result<Conflict, Error>), Response> {
    let id: ConflictId = params
        .id
        .parse()
        .map_err(|why: String| error_page(page, StatusCode::BAD_REQUEST, &why))?;
    let who = visitor.authorize(page)?;
    let probe = GetConflictRequest {
        namespace: params.namespace.clone(),
        ..GetConflictRequest::default()
    };
    who.check(&probe)
        .map_err(|failure| login::denied_page(page, visitor, &failure))?;
    let Some(cluster) = &page.cluster else {
        return Err(error_page(
            page,
            StatusCode::SERVICE_UNAVAILABLE,
            NO_ENDPOINT,
        ));
    };
    Ok((
        id,
        cluster
            .client
            .namespace(&params.namespace)
            .conflict(id)
            .await,
    ))
}

pub(super) fn error_page(page: &Page, status: StatusCode, message: &str) -> Response {
    let body = html! { (alert(message)) p { a href="conflicts" { "All conflicts" } } };
    render_with_status(status, &page.process, Tab::Conflicts, "Conflict", &body)
}

/// Returns the page for a failed request to the cluster.
pub(super) fn client_error_page(page: &Page, error: &Error) -> Response {
    match error.class() {
        Class::NotFound => error_page(
            page,
            StatusCode::NOT_FOUND,
            "Somebody has already decided this conflict.",
        ),
        _ => {
            let status = error
                .failure()
                .map_or(StatusCode::SERVICE_UNAVAILABLE, status_of);
            error_page(page, status, &error.to_string())
        }
    }
}

/// Renders the conflict. The decision runs under the id `request`, and so only once, however often the form is sent.
fn body(
    page: &Page,
    visitor: &Visitor,
    namespace: &str,
    conflict: &Conflict,
    evidence: Option<&Evidence>,
    request: RequestId,
) -> Html {
    let record = &conflict.cut_off;
    let part = evidence.map(|it| it.part);
    let can_take = conflict.cut_off_ops().is_some() && part != Some(Part::Lost);
    let take_hint = match can_take {
        true => "Its puts replace what is here, its additions are added.",
        false if part == Some(Part::Lost) => {
            "Its operations are lost, so there is nothing to take."
        }
        false if conflict.decided().is_some() => {
            "It decided another conflict. If that one is open again, decide there."
        }
        false => "It changed nothing, so there is nothing to take.",
    };
    let resolve = |choice| {
        command_in(
            namespace,
            &format!("understudy conflicts resolve {} {choice}", conflict.id),
        )
    };
    html! {
        @match evidence {
            Some(evidence) => {
                div.note.warn { p { (prose(&evidence.advice_text())) "." } p { "Parts: " (fates_text(&evidence.fates)) "." } }
                @for op in unevaluated_ops(conflict) { p { "Operation: " (data(op.as_bytes())) } }
            }
            None => { p { "A failover cut off this write, and " (reason_text(&conflict.reason)) "." } }
        }
        p.soft {
            "Namespace " bdi { (namespace) } ", conflict " bdi { (conflict.id) } ", written " (timestamp(record.primary_time_ms))
        }
        @for (change, current) in record.changes.iter().zip(&conflict.here) { (both_sides(change, current)) }
        @if let Some(reason) = visitor.read_only_reason() {
            div.note.warn { p { "You cannot decide here: " (reason) " " (resolve("--keep")) @if can_take { " or " (resolve("--take")) } "." } }
        } @else {
            form method="post" action="conflict" {
                (hidden_input("namespace", namespace))
                (hidden_input("id", &conflict.id.to_string()))
                (hidden_input("shown", &conflict.state()))
                (hidden_input("request", &page.signer.sign(&visitor.csrf, request)))
                (hidden_input("word", &visitor.csrf))
                div.choices {
                    div { button name="choice" value="take" disabled[!can_take] { "Take what was cut off" } p { (take_hint) } }
                    div { button name="choice" value="keep" { "Keep what is here" } p { "What was cut off is discarded." } }
                }
            }
            p.soft {
                "Either decides for good, and only while everything is as it is shown. For another result: "
                (resolve("--write-lines FILE"))
            }
        }
    }
}

/// Renders the orphan's change of one object beside the object's current state.
fn both_sides(change: &ObjectChange, current: &CurrentObject) -> Html {
    let expiry = expiry_change_text(change);
    html! {
        h2 { (data(&current.key)) }
        div.sides {
            div {
                h3 { "Cut off" }
                @if change.components.is_empty() && expiry.is_none() { p.soft { "Only read." } }
                @for component in &change.components { (component_change(component)) }
                @if let Some(text) = &expiry { p.soft { "The object " (text) "." } }
            }
            div {
                h3 { "Here now" }
                @match &current.object {
                    None => { p.soft { "Absent." } }
                    Some(_) if current.left_out => { p.soft { "Too large to show." } }
                    Some(object) => {
                        @for component in &object.components {
                            p {
                                (component_name(&component.name))
                                @match &component.value {
                                    Value::Data(bytes) => { (data(bytes)) }
                                    Value::Counter(counter) => { (counter) }
                                }
                            }
                        }
                        p.soft { "Last written at " (object.pair) }
                    }
                }
            }
        }
    }
}

fn component_change(change: &ComponentChange) -> Html {
    html! {
        p {
            (component_name(&change.name))
            @if let Some(added) = change.added {
                (format!("added {added:+}"))
            } @else if change.appended_at.is_some() {
                "appended " (value(change.new.as_ref()))
            } @else {
                (value(change.new.as_ref())) " " span.soft { "before: " (value(change.old.as_ref())) }
            }
        }
    }
}

/// Renders the name of a component. An object's plain value has the empty name, and gets no label.
fn component_name(name: &[u8]) -> Html {
    html! { @if !name.is_empty() { span.soft { (data(name)) ":" } " " } }
}

fn value(value: Option<&v1::Value>) -> Html {
    match value.and_then(|value| value.kind.as_ref()) {
        Some(Kind::Data(bytes)) => data(bytes),
        Some(Kind::Counter(counter)) => html! { (counter) },
        None => html! { span.soft { "absent" } },
    }
}
