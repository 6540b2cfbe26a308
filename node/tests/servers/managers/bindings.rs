//! Tests watching and listing the names that applications bind.

use super::group::{LIMIT, channel, managers};
use understudy_client::Client;
use understudy_proto::v1::naming_client::NamingClient;
use understudy_proto::v1::naming_event::Kind;
use understudy_proto::v1::{
    BindRequest, Binding, ListBindingsRequest, LookupRequest, NamingWatchRequest,
    NamingWatchResponse,
};

async fn next(stream: &mut tonic::Streaming<NamingWatchResponse>) -> NamingWatchResponse {
    tokio::time::timeout(LIMIT, stream.message())
        .await
        .unwrap()
        .unwrap()
        .unwrap()
}

pub fn bind(name: &str) -> BindRequest {
    BindRequest {
        binding: Some(Binding {
            name: name.to_string(),
            endpoints: vec!["host:1".to_string()],
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bindings_are_watched_without_a_hole_from_any_manager() {
    let managers = managers(3).await;
    let mut one = NamingClient::new(channel(&managers[&1].address()));
    let mut two = NamingClient::new(channel(&managers[&2].address()));
    let begin = one.bind(bind("a")).await.unwrap().into_inner().revision;
    let found = two
        .lookup(LookupRequest {
            name: "a".to_string(),
            stale: false,
        })
        .await
        .unwrap();
    assert_eq!(found.into_inner().binding.unwrap().endpoints, ["host:1"]);
    for number in 0..20 {
        one.bind(bind(&format!("w/{number}"))).await.unwrap();
        one.bind(bind(&format!("wide/{number}"))).await.unwrap();
    }
    let request = NamingWatchRequest {
        after_revision: Some(begin),
        prefix: "w".to_string(),
        all_tables: false,
    };
    let mut stream = two.watch(request).await.unwrap().into_inner();
    for number in 20..40 {
        one.bind(bind(&format!("w/{number}"))).await.unwrap();
    }
    let mut last = begin;
    for number in 0..40 {
        let response = next(&mut stream).await;
        assert!(response.revision > last);
        last = response.revision;
        let [event] = response.events.as_slice() else {
            panic!("one binding a revision: {response:?}");
        };
        let Some(Kind::Bound(bound)) = &event.kind else {
            panic!("only bindings: {event:?}");
        };
        assert_eq!(bound.name, format!("w/{number}"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn list_of_bindings_is_complete_at_any_length() {
    let managers = managers(1).await;
    let address = managers[&1].address();
    let mut naming = NamingClient::new(channel(&address));
    naming.bind(bind("few/1")).await.unwrap();
    naming.bind(bind("few/2")).await.unwrap();
    let mut names = Vec::new();
    for number in 10..100 {
        let name = format!("many/{number}");
        let mut large = bind(&name);
        large.binding.as_mut().unwrap().endpoints = vec!["e".repeat(1_000); 64];
        naming.bind(large).await.unwrap();
        names.push(name);
    }
    let client = Client::connect([format!("http://{address}")])
        .await
        .unwrap();
    let found = client.naming().list("many").await.unwrap();
    let found: Vec<String> = found.bindings.into_iter().map(|b| b.name).collect();
    assert_eq!(
        found, names,
        "5.8 MB, which no message to this client may have"
    );

    let mut list = async |prefix: &str, in_pages| {
        let request = ListBindingsRequest {
            prefix: prefix.to_string(),
            in_pages,
            ..Default::default()
        };
        naming.list_bindings(request).await.unwrap().into_inner()
    };
    let page = list("many", true).await;
    assert!(
        page.more && page.bindings.len() < 20,
        "{}",
        page.bindings.len()
    );
    let all = list("few", false).await;
    assert!(
        !all.more && all.bindings.len() == 2,
        "a request without paging returns everything"
    );
}
