//! The inbox of the control task (`control`): the events that other tasks send to it.

use super::leader_call::{LeaderRequest, LeaderResponse};
use super::member::not_leader;
use tokio::sync::{mpsc, oneshot};
use understudy_proto::failure::{Failure, Reason};
use understudy_protocol::control::Input;
use understudy_protocol::control::message::{HeartbeatRequest, HeartbeatResponse};

#[derive(Debug)]
pub(super) enum Event {
    Heartbeat {
        request: Box<HeartbeatRequest>,
        response: oneshot::Sender<HeartbeatResponse>,
    },
    /// An input for the controller that needs no response.
    Input(Box<Input>),
    /// A request for the controller. The response is `None` if the controller does not act as leader.
    Request {
        request: LeaderRequest,
        response: oneshot::Sender<Option<LeaderResponse>>,
    },
}

/// Queues the event without waiting.
pub(super) fn send(inbox: &mpsc::Sender<Event>, event: Event) -> Result<(), Failure> {
    inbox.try_send(event).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => Failure::no(
            Reason::Overloaded,
            "too many heartbeats and reports are queued",
        ),
        mpsc::error::TrySendError::Closed(_) => {
            Failure::no(Reason::Stopping, "this manager is stopping")
        }
    })
}

/// Queues the request, and waits for the response if the request needs one.
pub(super) async fn call(
    inbox: &mpsc::Sender<Event>,
    request: LeaderRequest,
) -> Result<LeaderResponse, Failure> {
    if let LeaderRequest::Exit(report) = request {
        send(inbox, Event::Input(Box::new(Input::ExitReport(report))))?;
        return Ok(LeaderResponse::Taken);
    }
    let (answer, response) = oneshot::channel();
    send(
        inbox,
        Event::Request {
            request,
            response: answer,
        },
    )?;
    let response = response.await.ok().flatten();
    response.ok_or_else(|| not_leader(&"leadership is changing"))
}
