//! Streams routes to the clients that watch them. After a change of the tables, one task builds the route of each watched
//! namespace and site. A watch has no task or timer, and wakes only if its route differs.

use super::route;
use crate::data_node::node::Node;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::Status;
use understudy_proto::failure::Failure;
use understudy_proto::v1;

/// The shortest interval between two builds of a route, so that the failover of many shards needs few messages.
const BUILD_INTERVAL_MIN: Duration = Duration::from_millis(50);

type Route = Result<v1::RouteResponse, Failure>;

#[derive(Debug)]
pub(super) struct RouteWatches {
    node: Arc<Node>,
    /// The newest route by namespace and site. Routes are built under this lock, so an older one never replaces a newer one.
    routes: Mutex<HashMap<(String, String), watch::Sender<Route>>>,
}

impl RouteWatches {
    pub fn new(node: Arc<Node>) -> RouteWatches {
        let routes = Mutex::default();
        RouteWatches { node, routes }
    }

    /// Streams the route once the tables are newer than the request's revision, and then each different route. An error ends the stream.
    pub fn watch(
        self: Arc<Self>,
        request: v1::RouteRequest,
    ) -> impl Stream<Item = Result<v1::RouteResponse, Status>> {
        let subscribed = stream::once(async move {
            let mut changes = self.node.directory.read().table_changes();
            let revision = || self.node.directory.read().revision.0;
            while revision() <= request.revision && changes.changed().await.is_ok() {}
            self.subscribe(request)
        });
        subscribed.flat_map(|routes| {
            stream::unfold(Some(routes), |routes| async {
                let mut routes = routes?;
                routes.changed().await.ok()?;
                let route = routes.borrow_and_update().clone();
                let more = route.is_ok().then_some(routes);
                Some((route.map_err(Status::from), more))
            })
        })
    }

    /// Returns a receiver that has not seen the current route yet.
    fn subscribe(self: &Arc<Self>, request: v1::RouteRequest) -> watch::Receiver<Route> {
        let mut routes = self.routes.lock();
        let changes = self.node.directory.read().table_changes();
        let current = route(&self.node, &request);
        let mut receiver = match routes.get(&key_of(&request)) {
            Some(sender) => {
                update(sender, current);
                sender.subscribe()
            }
            None => {
                let (sender, receiver) = watch::channel(current);
                routes.insert(key_of(&request), sender.clone());
                tokio::spawn(self.clone().publish(request, sender, changes));
                receiver
            }
        };
        receiver.mark_changed();
        receiver
    }

    /// Keeps a route up to date for as long as it is watched.
    async fn publish(
        self: Arc<Self>,
        request: v1::RouteRequest,
        sender: watch::Sender<Route>,
        mut changes: watch::Receiver<()>,
    ) {
        loop {
            tokio::select! {
                _ = changes.changed() => {}
                () = sender.closed() => {}
            }
            {
                let mut routes = self.routes.lock();
                if sender.is_closed() {
                    routes.remove(&key_of(&request));
                    return;
                }
                update(&sender, route(&self.node, &request));
            }
            tokio::time::sleep(BUILD_INTERVAL_MIN).await;
        }
    }
}

fn key_of(request: &v1::RouteRequest) -> (String, String) {
    (request.namespace.clone(), request.site.clone())
}

/// Stores the route, and wakes the watches unless only its revision differs.
fn update(sender: &watch::Sender<Route>, new: Route) {
    sender.send_if_modified(|stored| match (stored, new) {
        (Ok(old), Ok(new)) => {
            old.revision = new.revision;
            std::mem::replace(old, new) != *old
        }
        (stored, new) => {
            *stored = new;
            true
        }
    });
}
