//! Tests that a put or a get has the same result however its message is divided into frames. A node serves a message
//! in one frame directly, and all others through the general route.

use super::run_enabled;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use bytes::Bytes;
use prost::Message;
use std::future::poll_fn;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use understudy_etcd::messages::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};

fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes()[..], message].concat()
}

/// Sends the body in frames of `frame_bytes`. Returns the response's message, or the code of a refusal.
async fn call(
    channel: &mut Channel,
    method: &str,
    body: &[u8],
    frame_bytes: usize,
) -> Result<Bytes, Code> {
    let frames = body.chunks(frame_bytes).map(Bytes::copy_from_slice);
    let frames = Vec::from_iter(frames.map(Ok::<_, Status>));
    let body = tonic::body::Body::new(Body::from_stream(futures::stream::iter(frames)));
    let request = Request::post(format!("/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .body(body);
    poll_fn(|context| channel.poll_ready(context))
        .await
        .unwrap();
    let response = channel.call(request.unwrap()).await.unwrap();
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status.code());
    }
    let body = to_bytes(Body::new(response.into_body()), 10_000)
        .await
        .unwrap();
    assert_eq!(body, framed(&body[5..]));
    Ok(body.slice(5..))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_frames_of_a_request_do_not_change_its_result() {
    run_enabled(async |addresses| {
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[1])).unwrap();
        let channel = &mut endpoint.connect().await.unwrap();
        let (key, value) = (Bytes::from("key"), Bytes::from(vec![7; 300]));
        let get = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let put = PutRequest {
            key,
            value: value.clone(),
            ..PutRequest::default()
        };
        let (get, put) = (framed(&get.encode_to_vec()), framed(&put.encode_to_vec()));
        let compressed = [&[1][..], &put[1..]].concat();
        for (version, frame_bytes) in [(1, 1_000), (2, 7), (3, 3)] {
            call(channel, "Put", &put, frame_bytes).await.unwrap();
            for invalid in [&put[..100], &compressed[..], &framed(&[0xff])[..], &[]] {
                let refused = call(channel, "Put", invalid, frame_bytes).await;
                assert_eq!(refused, Err(Code::Internal), "{invalid:?}");
            }
            let without_key = call(channel, "Range", &framed(&[]), frame_bytes).await;
            assert_eq!(without_key, Err(Code::InvalidArgument));
            let found = call(channel, "Range", &get, frame_bytes).await.unwrap();
            let found = RangeResponse::decode(found).unwrap().kvs.remove(0);
            assert_eq!((found.version, &found.value), (version, &value));
        }
    })
    .await;
}
