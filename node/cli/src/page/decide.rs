//! A person's decision of a conflict.
//!
//! It bears a [request id](super::request) that was drawn with the page, so a form that is sent twice decides once; and it holds only
//! while everything is as the page showed it.

use super::Page;
use super::conflict::{Named, find, told, without};
use super::guard::Visitor;
use super::html::Query;
use super::login;
use axum::extract::{Form, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use serde::Deserialize;
use understudy_client::v1::get_outcome_response::found::Where;
use understudy_client::v1::{ExecuteRequest, Resolution};
use understudy_client::{Class, Client, Conflict, ConflictId, Error, RequestId, Written};
use understudy_ports::access::audit::Outcome;

#[derive(Deserialize)]
pub(super) struct Decision {
    namespace: String,
    id: String,
    /// `take` or `keep`.
    choice: String,
    /// The state that the page showed.
    shown: String,
    request: String,
    word: String,
}

pub(super) async fn decide(
    State(this): State<Page>,
    visitor: Visitor,
    Form(decision): Form<Decision>,
) -> Result<Response, Response> {
    visitor.check_form(&decision.word)?;
    let who = visitor.enter(&this)?;
    // As when the write itself came from him.
    let asked = ExecuteRequest {
        namespace: decision.namespace.clone(),
        resolves: Some(Resolution::default()),
        ..ExecuteRequest::default()
    };
    who.check(&asked)
        .map_err(|failure| login::instead(&this, &visitor, &failure))?;
    let wrong = |why: &str| told(&this, StatusCode::BAD_REQUEST, why);
    let request = this.requests.read(&decision.word, &decision.request);
    let request =
        request.ok_or_else(|| wrong("the form does not fit the page; load the page again"))?;
    if !matches!(decision.choice.as_str(), "take" | "keep") {
        return Err(wrong("choose what was cut off, or what is here"));
    }
    let named = Named {
        namespace: decision.namespace.clone(),
        id: decision.id.clone(),
    };
    let (id, conflict) = find(&this, &visitor, &named).await?;
    let Some(cluster) = &this.cluster else {
        return Err(wrong("nobody can be asked"));
    };
    match conflict {
        Ok(conflict) => {
            if conflict.state() != decision.shown {
                return Err(changed(&this));
            }
            if decision.choice == "take" && conflict.cut_off_ops().is_none() {
                return Err(wrong("this conflict has nothing to take"));
            }
            who.begins(|| {
                let (namespace, choice) = (&decision.namespace, &decision.choice);
                format!("decide conflict {id} of namespace {namespace}: {choice}")
            });
            let written = write(&cluster.client, &decision, &conflict, request).await;
            who.ended(|| outcome(&written));
            match written {
                Ok(written) if written.applied() => {}
                Ok(_) => return Err(changed(&this)),
                Err(error) => return Err(failed(&this, &error)),
            }
            tracing::info!(namespace = decision.namespace, conflict = %id, choice = decision.choice, by = %who, "decided on the page");
        }
        // The same form again, after its answer was lost.
        Err(error) if error.class() == Class::NotFound => {
            let taken = was_taken(&cluster.client, &decision.namespace, id, request).await;
            if !taken.map_err(|error| failed(&this, &error))? {
                return Err(without(&this, &error));
            }
        }
        Err(error) => return Err(without(&this, &error)),
    }
    let there = format!("conflicts?decided={}", Query(&id.to_string()));
    Ok(Redirect::to(&there).into_response())
}

async fn write(
    client: &Client,
    decision: &Decision,
    conflict: &Conflict,
    request: RequestId,
) -> Result<Written, Error> {
    // The second request of a large decision needs an id that no earlier submission of this form has used.
    let session = client.new_session();
    let namespace = session.namespace(&decision.namespace);
    let taken = namespace
        .take(conflict)
        .filter(|_| decision.choice == "take");
    let chosen = taken.unwrap_or_else(|| namespace.keep(conflict));
    let mut chosen = chosen.request_id(request);
    chosen.send().await
}

fn outcome(written: &Result<Written, Error>) -> Outcome {
    match written {
        Ok(written) if written.applied() => Outcome::Done,
        Ok(_) => Outcome::Failed("something changed since the page was made".to_string()),
        Err(error) if error.class() == Class::Unknown => Outcome::Unknown(error.to_string()),
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

/// Whether the request ran in the conflict's shard, for which it was drawn.
async fn was_taken(
    client: &Client,
    namespace: &str,
    id: ConflictId,
    request: RequestId,
) -> Result<bool, Error> {
    let namespace = client.namespace(namespace);
    let traces = namespace
        .outcome(request)
        .shard(id.shard)
        .look_only()
        .await?;
    Ok(traces.found.iter().any(|trace| trace.place == Where::Log))
}

fn changed(this: &Page) -> Response {
    let why = "Something changed since the page was made, so nothing was decided. Open the conflict again.";
    told(this, StatusCode::CONFLICT, why)
}

fn failed(this: &Page, error: &Error) -> Response {
    match error.class() {
        Class::Unknown if !error.failure().is_some_and(|it| it.ends_retries()) => told(
            this,
            StatusCode::GATEWAY_TIMEOUT,
            "It is not known yet whether the decision took effect. Load this page again: it sends the same decision, which takes effect only once.",
        ),
        _ => without(this, error),
    }
}
