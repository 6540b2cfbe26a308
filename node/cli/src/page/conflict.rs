//! One conflict with both sides, and the choice between them.

use super::Page;
use super::conflicts::why;
use super::frame::{Tab, page, page_as};
use super::guard::Visitor;
use super::html::{Html, moment};
use super::login;
use axum::extract::{Query as Asked, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use std::time::Duration;
use understudy_client::v1::{ComponentChange, GetConflictRequest, ObjectChange, value::Kind};
use understudy_client::{
    Class, Conflict, ConflictId, Error, Object, RequestId, Standing, Value, v1,
};
use understudy_ports::access::status_of;

/// For the cluster's time, by which new request ids are dated.
const TIME_LIMIT: Duration = Duration::from_millis(500);

#[derive(Debug, Deserialize)]
pub(super) struct Named {
    pub namespace: String,
    pub id: String,
}

pub(super) async fn show(
    State(this): State<Page>,
    visitor: Visitor,
    Asked(named): Asked<Named>,
) -> Result<Response, Response> {
    visitor.enter(&this)?;
    let (id, conflict) = find(&this, &visitor, &named).await?;
    let conflict = conflict.map_err(|error| without(&this, &error))?;
    let request = match &this.cluster {
        Some(asked) => {
            // Dated by this machine's clock it will do nearly always.
            let (session, _) = asked.client.new_session_dated(TIME_LIMIT).await;
            session.next_request_id()
        }
        None => id.request_id,
    };
    Ok(page(
        &this.process,
        Tab::Conflicts,
        "Conflict",
        &body(&this, &visitor, &named.namespace, &conflict, request),
    ))
}

/// The conflict, for whoever may see it.
pub(super) async fn find(
    this: &Page,
    visitor: &Visitor,
    named: &Named,
) -> Result<(ConflictId, Result<Conflict, Error>), Response> {
    let id: ConflictId = named
        .id
        .parse()
        .map_err(|why: String| told(this, StatusCode::BAD_REQUEST, &why))?;
    let who = visitor.enter(this)?;
    let asked = GetConflictRequest {
        namespace: named.namespace.clone(),
        ..GetConflictRequest::default()
    };
    who.check(&asked)
        .map_err(|failure| login::instead(this, visitor, &failure))?;
    let Some(cluster) = &this.cluster else {
        let why = "this process knows no public port of the cluster; open the page of a manager or a node";
        return Err(told(this, StatusCode::SERVICE_UNAVAILABLE, why));
    };
    Ok((
        id,
        cluster
            .client
            .namespace(&named.namespace)
            .conflict(id)
            .await,
    ))
}

/// A page with one sentence.
pub(super) fn told(this: &Page, status: StatusCode, why: &str) -> Response {
    let mut html = Html::default();
    html.markup("<div class=\"note bad\" role=\"alert\"><p>")
        .text(why);
    html.markup("</p></div><p><a href=\"conflicts\">All conflicts</a></p>");
    page_as(status, &this.process, Tab::Conflicts, "Conflict", &html)
}

pub(super) fn without(this: &Page, error: &Error) -> Response {
    match error.class() {
        Class::NotFound => told(
            this,
            StatusCode::NOT_FOUND,
            "Somebody has already decided this conflict.",
        ),
        _ => {
            let status = error
                .failure()
                .map_or(StatusCode::SERVICE_UNAVAILABLE, status_of);
            told(this, status, &error.to_string())
        }
    }
}

/// `request`: under which the decision runs, once, however often the form is sent.
fn body(
    page: &Page,
    visitor: &Visitor,
    namespace: &str,
    conflict: &Conflict,
    request: RequestId,
) -> Html {
    let mut html = Html::default();
    let record = &conflict.cut_off;
    html.markup("<p>A failover cut off this write, and ")
        .text(why(&conflict.reason))
        .markup(".</p><p class=\"soft\">Namespace <bdi>");
    html.text(namespace)
        .markup("</bdi>, conflict <bdi>")
        .text(conflict.id)
        .markup("</bdi>, written ");
    html.text(moment(record.primary_time_ms)).markup("</p>\n");
    for (change, here) in record.changes.iter().zip(&conflict.here) {
        html.add(&object(change, here));
    }
    let takes = conflict.cut_off_ops().is_some();
    if let Some(why) = visitor.cannot_change() {
        html.markup("<div class=\"note warn\"><p>You cannot decide here: ")
            .text(why);
        html.markup(" <code>understudy conflicts resolve</code>.</p></div>");
        return html;
    }
    html.markup("<form method=\"post\" action=\"conflict\">");
    for (name, value) in [
        ("namespace", namespace),
        ("id", &conflict.id.to_string()),
        ("shown", &conflict.state()),
        ("request", &page.requests.sign(&visitor.word, request)),
        ("word", &visitor.word),
    ] {
        html.markup("<input type=\"hidden\" name=\"")
            .markup(name)
            .markup("\" value=\"")
            .text(value)
            .markup("\">");
    }
    html.markup("<div class=\"choices\"><div><button name=\"choice\" value=\"take\"")
        .markup(if takes { "" } else { " disabled" })
        .markup(">Take what was cut off</button><p>")
        .markup(match takes {
            true => "Its puts replace what is here, its additions are added.",
            false if conflict.decided().is_some() => {
                "It decided another conflict. If that one is open again, decide there."
            }
            false => "It changed nothing, so there is nothing to take.",
        })
        .markup("</p></div><div><button name=\"choice\" value=\"keep\">Keep what is here</button>")
        .markup("<p>What was cut off is discarded.</p></div></div></form>")
        .markup("<p class=\"soft\">Either decides for good, and only while everything is as it is shown. For another result: ")
        .markup("<code>understudy conflicts resolve --write-lines</code></p>");
    html
}

fn object(change: &ObjectChange, here: &Standing) -> Html {
    let mut html = Html::default();
    html.markup("<h2>")
        .data(&here.key)
        .markup("</h2><div class=\"sides\"><div><h3>Cut off</h3>");
    if change.components.is_empty() {
        html.markup("<p class=\"soft\">Only read.</p>");
    }
    for component in &change.components {
        html.add(&changed(component));
    }
    html.markup("</div><div><h3>Here now</h3>");
    match &here.object {
        None => drop(html.markup("<p class=\"soft\">Absent.</p>")),
        Some(_) if here.left_out => drop(html.markup("<p class=\"soft\">Too large to show.</p>")),
        Some(object) => drop(html.add(&standing(object))),
    }
    html.markup("</div></div>\n");
    html
}

fn changed(component: &ComponentChange) -> Html {
    let mut html = Html::default();
    html.markup("<p>");
    name(&mut html, &component.name);
    match (component.added, component.appended_at) {
        (Some(added), _) => drop(html.markup("added ").text(format!("{added:+}"))),
        (None, Some(_)) => {
            html.markup("appended ");
            value(&mut html, component.new.as_ref());
        }
        (None, None) => {
            value(&mut html, component.new.as_ref());
            html.markup(" <span class=\"soft\">before: ");
            value(&mut html, component.old.as_ref());
            html.markup("</span>");
        }
    }
    html.markup("</p>");
    html
}

fn standing(object: &Object) -> Html {
    let mut html = Html::default();
    for component in &object.components {
        html.markup("<p>");
        name(&mut html, &component.name);
        match &component.value {
            Value::Data(data) => html.data(data),
            Value::Counter(counter) => html.text(counter),
        };
        html.markup("</p>");
    }
    html.markup("<p class=\"soft\">Last written at ")
        .text(object.pair)
        .markup("</p>");
    html
}

/// Nothing for the plain value.
fn name(html: &mut Html, name: &[u8]) {
    if !name.is_empty() {
        html.markup("<span class=\"soft\">")
            .data(name)
            .markup(":</span> ");
    }
}

fn value(html: &mut Html, value: Option<&v1::Value>) {
    match value.and_then(|value| value.kind.as_ref()) {
        Some(Kind::Data(data)) => html.data(data),
        Some(Kind::Counter(counter)) => html.text(counter),
        None => html.markup("<span class=\"soft\">absent</span>"),
    };
}
