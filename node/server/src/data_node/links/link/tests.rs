//! Tests the batching, the failures and the limits of a link.

use super::*;
use futures::FutureExt;
use understudy_proto::failure::{Applied, Failure, Reason};

const SHARD: ShardId = ShardId(7);

fn open_link() -> Arc<Link> {
    let link = Arc::new(Link::new(NodeId(2)));
    link.state.lock().stage = Stage::Open;
    link
}

fn write(bytes: usize) -> v1::ExecuteRequest {
    v1::ExecuteRequest {
        namespace: "n".repeat(bytes),
        ..Default::default()
    }
}

fn send(link: &Link, request: &v1::ExecuteRequest, timeout_ms: u64) -> Option<Response> {
    let now = clock::now();
    link.send(&Item {
        request: ItemRequest::Write(request),
        now,
        deadline: now + Duration::from_millis(timeout_ms),
        shard: SHARD,
    })
}

/// Takes the buffer as the connection does, and decodes it with the generated code.
fn take_messages(link: &Arc<Link>) -> Vec<v1::StreamRequest> {
    let polled =
        Pin::new(&mut Requests(link.clone())).poll_frame(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(Some(Ok(frame))) = polled else {
        return Vec::new();
    };
    let (mut bytes, mut messages) = (frame.into_data().unwrap(), Vec::new());
    while !bytes.is_empty() {
        let header = bytes.split_to(HEADER_LEN);
        let len = u32::from_be_bytes(header[1..].try_into().unwrap());
        messages.push(v1::StreamRequest::decode(bytes.split_to(len as usize)).unwrap());
    }
    messages
}

fn respond(link: &Link, tag: u64, kind: ResponseKind) -> bool {
    let kind = Some(kind);
    link.deliver(&mut vec![v1::StreamAnswer { tag, kind }])
}

fn executed(shard: u64) -> ResponseKind {
    ResponseKind::Executed(v1::ExecuteResponse {
        shard,
        ..Default::default()
    })
}

/// Returns `None` if the request was certainly not sent.
fn failure(response: Response) -> Option<Failure> {
    match response.now_or_never().expect("the request has ended") {
        Ok(_) => panic!("the request succeeded"),
        Err(LinkError::NotSent) => None,
        Err(LinkError::Failed(error)) => Some(error.failure()),
    }
}

#[test]
fn concurrent_requests_share_messages_within_the_limits_of_a_stream() {
    let (link, request) = (open_link(), write(3));
    let responses: Vec<_> = std::iter::from_fn(|| send(&link, &request, 1_000)).collect();
    assert_eq!(responses.len(), STREAM_IN_FLIGHT_MAX);
    let messages = take_messages(&link);
    assert_eq!(messages.len(), STREAM_IN_FLIGHT_MAX / STREAM_BATCH_MAX);
    let items = messages.iter().flat_map(|message| &message.items);
    for (tag, item) in (0..).zip(items) {
        let kind = Some(v1::stream_item::Kind::Execute(request.clone()));
        assert_eq!(*item, v1::StreamItem { tag, kind });
    }
    assert!(messages.iter().all(|message| message.sent_us > 0));
}

#[test]
fn a_link_takes_no_large_request_and_none_before_it_is_open() {
    assert!(send(&Link::new(NodeId(2)), &write(1), 1_000).is_none());
    let link = open_link();
    assert!(send(&link, &write(REQUEST_BYTES_MAX), 1_000).is_none());
    let queued = std::iter::from_fn(|| send(&link, &write(10_000), 1_000)).count();
    assert_eq!(queued, UNSENT_BYTES_MAX.div_ceil(10_000));
}

#[test]
fn only_a_request_that_is_still_in_the_buffer_counts_as_not_sent() {
    let link = open_link();
    let sent = send(&link, &write(1), 1_000).unwrap();
    assert_eq!(take_messages(&link).len(), 1);
    let unsent = send(&link, &write(1), 1_000).unwrap();
    link.close("reset");
    assert_eq!(failure(sent).unwrap().applied, Applied::Unknown);
    assert_eq!(failure(unsent), None);
    assert!(take_messages(&link).is_empty() && send(&link, &write(1), 1_000).is_none());
}

#[test]
fn a_late_response_reaches_no_other_request() {
    let link = open_link();
    let overdue = send(&link, &write(1), 0).unwrap();
    let mut slow = send(&link, &write(1), 600_000).unwrap();
    assert!(link.check(clock::now(), |_| false));
    let timed_out = failure(overdue).unwrap();
    assert_eq!(
        (timed_out.reason, timed_out.applied),
        (Reason::DeadlinePassed, Applied::Unknown)
    );
    let mut next = send(&link, &write(1), 600_000).unwrap();
    respond(&link, 0, executed(0));
    assert!((&mut next).now_or_never().is_none());
    respond(&link, 2, executed(2));
    assert_eq!(next.now_or_never().unwrap().ok(), Some(executed(2)));
    assert!((&mut slow).now_or_never().is_none());
    assert!(link.check(clock::now(), |shard| shard == SHARD));
    let replaced = failure(slow).unwrap();
    assert_eq!(
        (replaced.reason, replaced.applied),
        (Reason::PeerUnreachable, Applied::Unknown)
    );
}

#[test]
fn a_link_ends_if_the_primary_finds_a_deadline_passed_far_too_early() {
    let too_late = || {
        ResponseKind::Failure(v1::StreamFailure {
            code: Reason::DeadlinePassed.code() as u32,
            reason: Reason::DeadlinePassed.to_string(),
            message: "too late".to_string(),
            metadata: [("applied".to_string(), "no".to_string())].into(),
        })
    };
    let link = open_link();
    let overdue = send(&link, &write(1), 0).unwrap();
    assert!(respond(&link, 0, too_late()));
    assert_eq!(failure(overdue).unwrap().applied, Applied::No);
    let early = send(&link, &write(1), 600_000).unwrap();
    assert!(!respond(&link, 0, too_late()));
    let retried = early.now_or_never().unwrap();
    assert!(matches!(
        retried,
        Err(LinkError::Failed(ForwardError::Broke(_)))
    ));
}

#[test]
fn a_link_ends_when_it_is_idle_but_not_while_a_request_waits() {
    let link = open_link();
    let _waiting = send(&link, &write(1), 600_000).unwrap();
    let later = clock::now() + IDLE_TIMEOUT;
    assert!(link.check(later, |_| false));
    respond(&link, 0, executed(0));
    assert!(!link.check(later, |_| false) && send(&link, &write(1), 1_000).is_none());
}
