//! Handles the form with which an operator decides a conflict.
//!
//! The form carries a [request id](super::request) that was generated with the page, so a form that is sent twice decides only once. The
//! decision applies only if the conflict is still in the state that the page showed.

use super::conflict::{ConflictParams, client_error_page, error_page, find};
use super::guard::Visitor;
use super::html::UrlEncoded;
use super::{NO_ENDPOINT, Page, login};
use axum::extract::{Form, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use serde::Deserialize;
use understudy_client::v1::get_outcome_response::found::Where;
use understudy_client::v1::{ExecuteRequest, Resolution};
use understudy_client::{Class, Client, Conflict, ConflictId, Error, RequestId, Written};
use understudy_runtime::access::audit::Outcome;

#[derive(Deserialize)]
pub(super) struct Decision {
    namespace: String,
    id: String,
    /// `take` or `keep`.
    choice: String,
    /// The state that the page showed.
    shown: String,
    request: String,
    #[serde(rename = "word")]
    csrf: String,
}

pub(super) async fn decide(
    State(page): State<Page>,
    visitor: Visitor,
    Form(decision): Form<Decision>,
) -> Result<Response, Response> {
    visitor.check_form(&decision.csrf)?;
    let who = visitor.authorize(&page)?;
    // The visitor needs the same permissions as for sending the write directly.
    let probe = ExecuteRequest {
        namespace: decision.namespace.clone(),
        resolves: Some(Resolution::default()),
        ..ExecuteRequest::default()
    };
    who.check(&probe)
        .map_err(|failure| login::denied_page(&page, &visitor, &failure))?;
    let bad_request = |why: &str| error_page(&page, StatusCode::BAD_REQUEST, why);
    let request = page.signer.verify(&decision.csrf, &decision.request);
    let request = request
        .ok_or_else(|| bad_request("the form does not fit the page; load the page again"))?;
    if !matches!(decision.choice.as_str(), "take" | "keep") {
        return Err(bad_request("choose what was cut off, or what is here"));
    }
    let params = ConflictParams {
        namespace: decision.namespace.clone(),
        id: decision.id.clone(),
    };
    let (id, conflict) = find(&page, &visitor, &params).await?;
    let Some(cluster) = &page.cluster else {
        return Err(bad_request(NO_ENDPOINT));
    };
    match conflict {
        Ok(conflict) => {
            if conflict.state() != decision.shown {
                return Err(changed_page(&page));
            }
            if decision.choice == "take" && conflict.cut_off_ops().is_none() {
                return Err(bad_request("this conflict has nothing to take"));
            }
            who.begin_command(|| {
                let (namespace, choice) = (&decision.namespace, &decision.choice);
                format!("decide conflict {id} of namespace {namespace}: {choice}")
            });
            let written = write(&cluster.client, &decision, &conflict, request).await;
            who.end_command(|| outcome(&written));
            match written {
                Ok(written) if written.applied() => {}
                Ok(_) => return Err(changed_page(&page)),
                Err(error) => return Err(failure_page(&page, &error)),
            }
            tracing::info!(namespace = decision.namespace, conflict = %id, choice = decision.choice, by = %who, "admin page: conflict decided");
        }
        // The conflict is gone. This form may have decided it already, if the first response was lost.
        Err(error) if error.class() == Class::NotFound => {
            let executed = was_executed(&cluster.client, &decision.namespace, id, request).await;
            if !executed.map_err(|error| failure_page(&page, &error))? {
                return Err(client_error_page(&page, &error));
            }
        }
        Err(error) => return Err(client_error_page(&page, &error)),
    }
    let location = format!("conflicts?decided={}", UrlEncoded(&id.to_string()));
    Ok(Redirect::to(&location).into_response())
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
    let write = taken.unwrap_or_else(|| namespace.keep(conflict));
    let mut write = write.request_id(request);
    write.send().await
}

fn outcome(written: &Result<Written, Error>) -> Outcome {
    match written {
        Ok(written) if written.applied() => Outcome::Done,
        Ok(_) => Outcome::Failed("something changed since the page was made".to_string()),
        Err(error) if error.class() == Class::Unknown => Outcome::Unknown(error.to_string()),
        Err(error) => Outcome::Failed(error.to_string()),
    }
}

/// Returns whether the request was executed in the conflict's shard.
async fn was_executed(
    client: &Client,
    namespace: &str,
    id: ConflictId,
    request: RequestId,
) -> Result<bool, Error> {
    let namespace = client.namespace(namespace);
    let lookup = namespace
        .outcome(request)
        .shard(id.shard)
        .look_only()
        .await?;
    Ok(lookup.found.iter().any(|trace| trace.place == Where::Log))
}

fn changed_page(page: &Page) -> Response {
    let why = "Something changed since the page was made, so nothing was decided. Open the conflict again.";
    error_page(page, StatusCode::CONFLICT, why)
}

fn failure_page(page: &Page, error: &Error) -> Response {
    match error.class() {
        Class::Unknown if !error.failure().is_some_and(|it| it.ends_retries()) => error_page(
            page,
            StatusCode::GATEWAY_TIMEOUT,
            "It is not known yet whether the decision took effect. Load this page again: it sends the same decision, which takes effect only once.",
        ),
        _ => client_error_page(page, error),
    }
}
