//! A program that uses every released function and type of the client. The test is that it compiles, so that users'
//! programs keep compiling. An item may be renamed if the old name stays as an alias.
//!
//! The messages of `v1` are built from their defaults, so they may get further fields. `Settings` may not, because
//! programs list all of its fields. Enums that are not `non_exhaustive` may get no further variant, because programs
//! match on them.

#![cfg(feature = "grpc")]

use bytes::Bytes;
use futures::Stream;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use understudy_client::proto::failure::{Applied, Failure, Reason};
use understudy_client::proto::{NodeId, ShardId, StoreId};
use understudy_client::retry::Backoff;
use understudy_client::route::Route;
use understudy_client::{
    BindWhen, Change, Class, Client, ClientId, Cluster, Component, Conflict, ConflictId,
    ConflictSummary, Conflicts, ConflictsPage, Error, Event, Expected, FailedOp, Follow, Found,
    Get, Level, LogEvent, LookUp, Namespace, Naming, NamingEvent, NamingWatch, Object, OpResult,
    Orphans, Outcome, Page, Pair, Read, ReadLevel, RequestId, Scan, Sequence, Session, Settings,
    ShardTokens, Standing, Trace, Traces, Transport, Trouble, Value, Verified, VerifiedCopy, Watch,
    Write, Written, v1,
};

#[tokio::test]
async fn a_program_of_the_released_version_compiles_and_runs() {
    let settings = Settings {
        site: String::new(),
        deadline: Duration::from_millis(50),
        attempt_timeout: Duration::from_millis(50),
        connect_timeout: Duration::from_millis(50),
        keepalive_interval: Duration::from_secs(1),
        keepalive_timeout: Duration::from_secs(1),
        backoff: Backoff {
            first: Duration::from_millis(10),
            max: Duration::from_millis(20),
        },
        transport: Transport::Stream,
        in_flight_max: 16,
        in_flight_bytes_max: 1 << 20,
        batch_max: 16,
        batch_bytes_max: 1 << 20,
        watch_routes: true,
        // This literal must stay exhaustive, so that a new field breaks the test.
        tls: None,
        token: None,
    };
    let client = Client::connect_with(["127.0.0.1:1"], settings.bounded()).await;
    let client: Client = client.expect("no server has to be up");
    let error: Error = objects(&client).await.expect_err("nobody listens there");
    assert_eq!(what_went_wrong(&error), "unavailable");
}

#[cfg(feature = "subscriber")]
#[tokio::test]
async fn a_subscriber_compiles_and_runs() {
    use understudy_client::{Subscriber, Subscription, Values};
    async fn reads(config: &Subscriber) -> Result<(), Error> {
        let values: Values = config.values();
        let _: (Option<Bytes>, u32) = (config.get("a")?, config.parse("a")?);
        let _: (Option<Bytes>, u32) = (values.get("a")?, values.parse("a")?);
        let _: Option<Arc<Object>> = values.object("a")?;
        for named in values.named().values() {
            let _: (&Bytes, Pair, Arc<Object>) = (&named.key, named.pair(), named.object()?);
        }
        let _: (Pair, Pair, Option<Duration>) = (config.version(), values.version(), config.age());
        let _: (Option<String>, Option<Error>) = (config.rejected(), config.trouble());
        config.changed().await
    }
    let settings = Settings {
        deadline: Duration::from_millis(50),
        ..Settings::default()
    };
    let dir = tempfile::tempdir().unwrap();
    let config = Subscription::to("config", ["127.0.0.1:1"]).scope(["host/a/", "all/"]);
    let config = config.name("a").cache(dir.path()).fresh();
    let config = config.settings(settings);
    let config = config.check(|next: &Values| next.parse::<u32>("threads").map(drop));
    let ended = match config.start().await {
        Ok(config) => reads(&config).await,
        Err(error) => Err(error),
    };
    assert_eq!(ended.unwrap_err().class(), Class::Unavailable);
}

async fn objects(client: &Client) -> Result<(), Error> {
    let _: &Settings = client.settings();
    let session: &Session = client.session();
    let _: ClientId = session.client_id();
    let next: u64 = session.next_sequence();
    let id: RequestId = session.next_request_id();
    session.forget(id);
    let _: u64 = session.answered_upto();
    let _: Namespace = session.namespace("shop");
    let _: Session = client.new_session();
    let _: Session = client.resume_session(id.client, next);

    let shop: Namespace = client.namespace("shop");
    let _: &str = shop.name();
    let _: &Session = shop.session();
    let put: Write = shop.put("apple", "3 baskets");
    let written: Written = put.copies(1).deadline(Duration::from_millis(50)).await?;
    outcome(&written);
    shop.delete("apple").request_id(id).send().await?;
    shop.set_component("apple", "colour", vec![1_u8]).await?;
    shop.remove_component("apple", "colour").await?;
    shop.add("apple", "count", -1).await?;
    shop.append("apple", "log", "x").await?;
    for expected in [
        Expected::Absent,
        Expected::Value(Bytes::new()),
        Expected::Pair(Pair::new(1, 2)),
    ] {
        shop.compare_and_set("apple", expected, "4").await?;
    }
    let next = |old: Option<&Bytes>| old.cloned();
    let _: Option<Written> = shop.update("apple", next).await?;
    let all: Write = shop.transaction();
    let all = all.put("{7}a", "1").delete("{7}b");
    let all = all
        .set_component("{7}a", "n", "1")
        .remove_component("{7}a", "m");
    let all = all
        .add("{7}a", "c", 1)
        .append("{7}a", "d", "1")
        .read("{7}a");
    let all = all
        .if_pair("{7}a", Pair::ZERO)
        .if_absent("{7}c")
        .if_present("{7}a");
    let all = all
        .if_value("{7}a", "1")
        .if_component("{7}a", "c", Value::Counter(1));
    all.wire(Vec::<v1::Op>::new(), Vec::<v1::Precondition>::new())
        .await?;

    let get: Get = shop
        .get("apple")
        .level(ReadLevel::Primary)
        .token(Pair::ZERO);
    let _: Option<Object> = get.deadline(Duration::from_secs(1)).send().await?;
    let _: Option<Object> = shop.get("apple").level(ReadLevel::Any).await?;
    let read: Read = shop.read(["{7}a", "{7}b"]).level(ReadLevel::Session);
    let read = read.token(Pair::ZERO).deadline(Duration::from_secs(1));
    let Found {
        objects,
        token,
        shard,
        node,
        age,
        ..
    } = read.await?;
    let _: (Vec<Option<Object>>, Pair, ShardId, NodeId, Option<Duration>) =
        (objects, token, shard, node, age);

    let scan: Scan = shop.scan().prefix("a").start("a").end("b").page_size(10);
    let scan = scan
        .level(ReadLevel::Bounded(Duration::from_secs(1)))
        .keys_only();
    let mut scan = scan
        .shard(0)
        .deadline(Duration::from_secs(1))
        .page_token("");
    let Some(Page { objects, token, .. }) = scan.next_page().await? else {
        return Ok(());
    };
    let _: (Vec<Object>, Bytes) = (objects, token);
    assert_stream::<Page>(shop.scan().pages());
    assert_stream::<Object>(shop.scan().objects());

    let _: Arc<Route> = shop.route().await?;
    let _: Pair = shop.token(0);
    shop.forget_tokens();
    let mut tokens = ShardTokens::default();
    tokens.raise(Pair::ZERO);
    tokens.settle(&[], Pair::ZERO);
    let _: (Pair, Vec<Pair>) = (tokens.newest(), tokens.pairs());
    let Verified {
        objects,
        bytes,
        pages,
        primary,
        copies,
        primary_differs,
        ..
    } = shop.verify(0).await?;
    let _: (u64, u64, u64, NodeId, Vec<Bytes>) = (objects, bytes, pages, primary, primary_differs);
    for copy in &copies {
        let VerifiedCopy {
            node,
            store,
            pages_compared,
            differing,
            keys,
            ..
        } = copy;
        let _: (&NodeId, &StoreId, &u64, &u64, &Vec<Bytes>) =
            (node, store, pages_compared, differing, keys);
    }
    log_and_watches(&shop, id).await?;
    conflicts(&shop).await?;
    names(client.naming()).await?;
    cluster(client.cluster()).await
}

fn outcome(written: &Written) {
    let Written {
        outcome,
        pair,
        shard,
        duplicate,
        conflict,
        copies_durable,
        level,
        request_id,
        primary,
        ..
    } = written;
    let _: (&Pair, &ShardId, &RequestId, &NodeId) = (pair, shard, request_id, primary);
    let _: (&bool, &bool, &u32) = (duplicate, conflict, copies_durable);
    match level {
        Level::Primary | Level::Copies | Level::InSync => {}
    }
    match outcome {
        Outcome::Applied(results) => results.iter().for_each(result),
        Outcome::ConditionFailed { index } => {
            let _: &u32 = index;
        }
        Outcome::Failed { index: _, why } => match why {
            FailedOp::WrongKind | FailedOp::Overflow | FailedOp::TooLarge | FailedOp::Other => {}
        },
    }
    let _: (bool, &[OpResult], Option<i64>) =
        (written.applied(), written.results(), written.counter());
}

fn result(result: &OpResult) {
    match result {
        OpResult::Existed(_) | OpResult::Counter(_) | OpResult::Length(_) => {}
        OpResult::Object(object) => {
            let Some(object) = object else { return };
            let _: (Option<&Bytes>, Option<&Bytes>) = (object.value(), object.data("a"));
            let _: (Option<i64>, Option<&Value>) = (object.counter("a"), object.component("a"));
            let Object {
                key,
                pair,
                components,
                ..
            } = object;
            let _: (&Bytes, &Pair) = (key, pair);
            for Component {
                name, value, pair, ..
            } in components
            {
                let _: (&Bytes, &Pair) = (name, pair);
                match value {
                    Value::Data(_) | Value::Counter(_) => {}
                }
            }
        }
    }
}

async fn log_and_watches(shop: &Namespace, id: RequestId) -> Result<(), Error> {
    let log: Follow = shop
        .request_log(0)
        .from_version(1)
        .after(Pair::ZERO)
        .follow();
    let log = log.limit(1).key_prefix("a").client(id.client);
    let mut log = log.view(v1::follow_request::View::default());
    let _: (Option<Pair>, Pair, u64) = (log.cursor(), log.end(), log.first_version());
    match log.next().await? {
        Some(LogEvent::Record(record)) => {
            let _: Box<v1::LogRecord> = record;
        }
        Some(LogEvent::Gap { first_version: _ } | LogEvent::Progress { through: _ }) | None => {}
    }
    assert_stream::<LogEvent>(log.into_stream());

    let mut watch: Watch = shop.watch("a").after(0, Pair::ZERO);
    let _: &BTreeMap<u32, Pair> = watch.positions();
    match watch.next().await? {
        Event::Change(Change {
            shard,
            pair,
            request_id,
            changes,
            primary_time_ms,
            ..
        }) => {
            let _: (u32, Pair, Option<RequestId>, u64) = (shard, pair, request_id, primary_time_ms);
            let _: Vec<v1::ObjectChange> = changes;
        }
        Event::Gap { shard: _, first: _ } => {}
        Event::Progress(positions) => {
            let _: BTreeMap<u32, Pair> = positions;
        }
    }
    assert_stream::<Event>(watch.into_stream());

    let look_up: LookUp = shop.outcome(id).shard(0);
    let traces: Traces = look_up.await?;
    let _: (&Vec<u64>, &Vec<u32>, bool) = (
        &traces.unreachable_nodes,
        &traces.unserved_shards,
        traces.is_complete(),
    );
    for Trace {
        shard,
        pair,
        outcome,
        place,
        node,
        ..
    } in traces.found
    {
        let _: (u32, Pair, Option<Outcome>, u64) = (shard, pair, outcome, node);
        let _: v1::get_outcome_response::found::Where = place;
    }
    let orphans: Orphans = shop.orphans().limit(1);
    let _: v1::ListOrphansResponse = orphans.await?;
    Ok(())
}

async fn conflicts(shop: &Namespace) -> Result<(), Error> {
    let conflicts: Conflicts = shop.conflicts().page_size(1).page_token("").shard(0);
    let mut conflicts = conflicts;
    let Some(ConflictsPage {
        conflicts,
        token,
        unserved_shards,
        ..
    }) = conflicts.next_page().await?
    else {
        return Ok(());
    };
    let _: (Bytes, Vec<u32>) = (token, unserved_shards);
    for ConflictSummary {
        id,
        pair,
        reason,
        keys,
        key_count,
        primary_time_ms,
        ..
    } in conflicts
    {
        let _: (Pair, String, Vec<Bytes>, u32, u64) =
            (pair, reason, keys, key_count, primary_time_ms);
        let named: ConflictId = id.to_string().parse().unwrap_or(id);
        let ConflictId {
            shard: _,
            request_id: _,
            cut_off: _,
        } = named;
        let Conflict {
            id,
            pair,
            reason,
            cut_off,
            here,
            ..
        } = shop.conflict(id).await?;
        let _: (String, Box<v1::LogRecord>) = (reason, cut_off);
        for Standing {
            key,
            stood,
            object,
            left_out,
            ..
        } in here
        {
            let _: (Bytes, Option<Pair>, Option<Object>, bool) = (key, stood, object, left_out);
        }
        shop.transaction().resolve(id, pair).await?;
    }
    Ok(())
}

async fn names(naming: Naming) -> Result<(), Error> {
    let _: v1::RouteResponse = naming.route("shop").await?;
    let _: v1::LookupResponse = naming.lookup("svc/a").await?;
    for when in [BindWhen::Always, BindWhen::Absent, BindWhen::Revision(1)] {
        let _: u64 = naming
            .bind("svc/a", ["a:1"], Some(Duration::from_secs(1)), when)
            .await?;
    }
    let _: u64 = naming.unbind("svc/a").await?;
    let _: v1::ListBindingsResponse = naming.list("svc/").await?;
    let mut watch: NamingWatch = naming.watch().after(1).prefix("svc/").all_tables();
    let _: Option<u64> = watch.revision();
    match watch.next().await? {
        NamingEvent::Change { revision: _, event } => {
            let _: v1::naming_event::Kind = event;
        }
        NamingEvent::Gap { first: _ } => {}
    }
    assert_stream::<NamingEvent>(watch.into_stream());
    Ok(())
}

async fn cluster(cluster: Cluster) -> Result<(), Error> {
    let store = StoreId::from_slice(&[0; 16]).expect("16 bytes");
    let policy = v1::NamespacePolicy::default;
    let _: v1::StatusResponse = cluster.clone().stale().status().await?;
    let _: v1::ListNodesResponse = cluster.nodes().await?;
    let _: v1::ListShardsResponse = cluster.shards(Some("shop")).await?;
    let _: v1::ListNamespacesResponse = cluster.namespaces().await?;
    let _: v1::NamespaceInfo = cluster.create_namespace("shop", policy(), true).await?;
    let _: v1::NamespaceInfo = cluster.alter_namespace("shop", policy()).await?;
    let _: v1::DeleteNamespaceResponse = cluster.delete_namespace("shop").await?;
    let _: v1::ListSessionsResponse = cluster.sessions(1).await?;
    let client = ClientId::from_parts(1, 2);
    let _: v1::CloseSessionResponse = cluster.close_session(client).await?;
    let _: v1::ManagersResponse = cluster.managers().await?;
    let _: v1::ManagersResponse = cluster.add_manager(4, "a:7421", "a:7420").await?;
    let _: v1::ManagersResponse = cluster.remove_manager(4).await?;
    let _: v1::TransferShardResponse = cluster.transfer("shop", 0, Some(1)).await?;
    let _: v1::DeclareStoreLostResponse = cluster.declare_store_lost(1, store).await?;
    let _: v1::DrainNodeResponse = cluster.drain_node(1, false).await?;
    let _: v1::RemoveNodeResponse = cluster.remove_node(1).await?;
    let after = Some(v1::Pair::default());
    let shown: v1::ShowPromotionResponse = cluster.show_promotion("shop", 0, 1, after, 10).await?;
    let state = shown.state.as_str();
    let _: v1::ForcePromotionResponse = cluster
        .force_promotion("shop", 0, 1, state, Some((1, 1)))
        .await?;
    Ok(())
}

fn assert_stream<T>(_: impl Stream<Item = Result<T, Error>> + Send) {}

fn what_went_wrong(error: &Error) -> &'static str {
    match error {
        Error::Invalid(failure)
        | Error::NotFound(failure)
        | Error::Refused(failure)
        | Error::Forked(failure)
        | Error::Compacted(failure)
        | Error::Storage(failure)
        | Error::Expired {
            failure,
            request_id: _,
        } => {
            let Failure {
                reason, applied, ..
            } = failure;
            let _: (&Reason, &Applied) = (reason, applied);
        }
        Error::Unavailable(last)
        | Error::OutcomeUnknown {
            last,
            request_id: _,
        } => match last {
            Trouble::Failure(_) | Trouble::NotSent(_) | Trouble::Lost(_) => {
                let _: (Applied, Option<Reason>) = (last.applied(), last.reason());
            }
        },
        _ => {}
    }
    let _: (Applied, Option<&Failure>) = (error.applied(), error.failure());
    if let Some(RequestId {
        client: _,
        sequence: Sequence(_),
    }) = error.request_id()
    {
        return "unknown, under an id";
    }
    match error.class() {
        Class::Invalid | Class::NotFound | Class::Refused => "will never work",
        Class::Forked | Class::Compacted => "the position is gone",
        Class::Unavailable | Class::Storage => "unavailable",
        Class::Unknown => "unknown",
    }
}
