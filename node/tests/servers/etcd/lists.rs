//! Tests paginated lists, as programs read large ranges: every page is at the revision of the first, whatever is
//! written meanwhile.

use super::calls::Caller;
use super::requests::{op, transaction};
use super::run_enabled;
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::transport::Channel;
use understudy_etcd::messages::etcdserverpb as pb;
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::request_op::Request;
use understudy_proto::limits::INTERNAL_MESSAGE_BYTES_MAX;

/// More keys than one request may read, so that no page is read atomically.
const KEYS: usize = 12_000;
const PART: i64 = 500;

fn key(number: usize) -> Bytes {
    format!("many/{number:05}").into()
}

fn put(number: usize, value: &str) -> pb::RequestOp {
    let request = pb::PutRequest {
        key: key(number),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..pb::PutRequest::default()
    };
    op(Request::RequestPut(request))
}

async fn fill(server: Channel) {
    let mut client = KvClient::new(server);
    let numbers: Vec<usize> = (0..KEYS).map(|number| number * 2).collect();
    for some in numbers.chunks(128) {
        let request = transaction(some.iter().map(|number| put(*number, "old")).collect());
        client.txn(request).await.unwrap();
    }
}

/// Changes, deletes and adds keys across the range until `stops` is set.
async fn disturb(server: Channel, stops: &AtomicBool) -> usize {
    let mut client = KvClient::new(server);
    let mut written = 0;
    for number in (0..2 * KEYS).map(|number| number * 7_919 % (2 * KEYS)) {
        if stops.load(Ordering::Relaxed) {
            break;
        }
        let delete = pb::DeleteRangeRequest {
            key: key((number + 4_000) % (2 * KEYS)),
            ..pb::DeleteRangeRequest::default()
        };
        let delete = op(Request::RequestDeleteRange(delete));
        let request = transaction(vec![put(number, "new"), delete]);
        client.txn(request).await.unwrap();
        written += 1;
    }
    written
}

/// A list that is read page by page.
struct List {
    client: KvClient<Channel>,
    revision: i64,
    found: Vec<(Bytes, Bytes)>,
}

impl List {
    async fn begin(server: Channel) -> List {
        let mut list = List {
            client: KvClient::new(server),
            revision: 0,
            found: Vec::new(),
        };
        assert!(list.read_part().await, "there is more than a part");
        list
    }

    /// Reads the next page, and returns whether there are more.
    async fn read_part(&mut self) -> bool {
        let from = match self.found.last() {
            Some((last, _)) => [&last[..], &[0]].concat().into(),
            None => key(0),
        };
        let request = pb::RangeRequest {
            key: from,
            range_end: Bytes::from_static(b"many0"),
            limit: PART,
            revision: self.revision,
            ..pb::RangeRequest::default()
        };
        let part = self.client.range(request).await.unwrap().into_inner();
        if self.revision == 0 {
            self.revision = part.header.unwrap().revision;
        }
        assert_eq!(part.count as usize, KEYS - self.found.len());
        let entries = part.kvs.into_iter().map(|kv| (kv.key, kv.value));
        self.found.extend(entries);
        part.more
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paginated_list_is_at_its_first_revision() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        fill(caller.next()).await;
        let stops = AtomicBool::new(false);
        let mut list = List::begin(caller.next()).await;
        let writer = caller.next();
        let listed = async {
            while list.read_part().await {}
            stops.store(true, Ordering::Relaxed);
            list.found
        };
        let (listed, written) = tokio::join!(listed, disturb(writer, &stops));
        assert!(written > 0, "somebody wrote meanwhile");
        let expected: Vec<(Bytes, Bytes)> = (0..KEYS)
            .map(|number| (key(number * 2), Bytes::from_static(b"old")))
            .collect();
        assert!(listed == expected, "{} of {KEYS}", listed.len());
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_serializable_read_finds_what_was_written_at_the_same_node() {
    run_enabled(async |addresses| {
        for (round, address) in addresses[1..].iter().cycle().take(12).enumerate() {
            let mut poster = super::json::Poster::new(std::slice::from_ref(address));
            let end = ["", r#","range_end":<b>"#][round % 2];
            poster
                .call(&format!(r#"kv/put {{"key":<a>,"value":<{round}>}}"#))
                .await;
            let response = poster
                .call(&format!(
                    r#"kv/range {{"key":<a>,"serializable":true{end}}}"#
                ))
                .await;
            assert!(response.contains(&format!("<{round}>")), "{response}");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_may_be_larger_than_any_message_between_nodes() {
    run_enabled(async |addresses| {
        let mut client = KvClient::new(Caller::new(&addresses[1..]).next())
            .max_decoding_message_size(usize::MAX);
        let keys = INTERNAL_MESSAGE_BYTES_MAX / 1_000_000 + 1;
        for key in 0..keys {
            let (key, value) = (format!("a{key}").into(), vec![0; 1_000_000].into());
            client
                .put(pb::PutRequest {
                    key,
                    value,
                    ..pb::PutRequest::default()
                })
                .await
                .unwrap();
        }
        let all = pb::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            ..pb::RangeRequest::default()
        };
        assert_eq!(client.range(all).await.unwrap().get_ref().kvs.len(), keys);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_response_counts_towards_the_size_of_a_page() {
    run_enabled(async |addresses| {
        let mut caller = Caller::new(&addresses[1..]);
        // Together these values exceed the size limit of a page.
        let value = "v".repeat(1_000_000);
        for key in 10..80 {
            caller.call(&format!("put a{key} {value}")).await;
        }
        let response = caller.call("get a b limit=2 only=keys").await;
        assert!(
            response.contains("a11=") && response.contains(" of 70"),
            "{response}"
        );
        let mut client = KvClient::new(caller.next()).max_decoding_message_size(usize::MAX);
        let list = |limit, keys_only| pb::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            limit,
            keys_only,
            ..pb::RangeRequest::default()
        };
        // Without a limit, clients do not look at `more`.
        for (limit, keys_only, expected) in
            [(10_000, false, 67), (10_000, true, 70), (0, false, 70)]
        {
            let page = client
                .range(list(limit, keys_only))
                .await
                .unwrap()
                .into_inner();
            assert_eq!(
                (page.kvs.len(), page.more, page.count),
                (expected, expected < 70, 70)
            );
        }
        // The old values of other keys do not count either.
        for call in ["put mine old", "delete a b", "put mine new"] {
            caller.call(call).await;
        }
        let response = caller.call("get mine at=r71").await;
        assert!(response.contains("mine=old"), "{response}");
    })
    .await;
}
