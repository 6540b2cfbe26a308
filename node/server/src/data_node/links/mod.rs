//! Forwards writes and reads to other nodes in batches, on standing `ExecuteStream` calls. Such a call is a *link*.
//!
//! A link is only a shortcut. A request that no link takes is forwarded in a call of its own.
//!
//! - **Permissions.** A link has one caller, whom its header names as in a unary call. The primary checks each request.
//! - **`applied`.** A link takes requests only after the other node has accepted the call. A request counts as not sent
//!   only while its bytes are in this node's buffer, which is discarded with the link. Every other request without a
//!   response has an unknown outcome.
//! - **Deadlines.** Each message has the time at which its first request was queued. The primary deducts the delay.
//!   A link is replaced if the clocks have drifted so far apart that the primary sees a delay where there is none.
//! - **No request holds up another.** Responses arrive in any order. A link has fewer requests in flight than the
//!   primary accepts on a stream, and takes no large request. The primary refuses a large response to a read, and
//!   a medium one while the link is congested. The read is then sent again in its own call.
//!   A write that may return much data takes no link.

mod link;

use crate::data_node::node::ForwardError;
use crate::data_threads;
use crate::directory::Directory;
use axum::http::{HeaderMap, HeaderValue};
use link::Link;
use link::Response;
pub use link::{Item, ItemRequest};
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use understudy_proto::{ClusterId, NodeId};
use understudy_runtime::access::{Principal, caller_header};
use understudy_runtime::channels::Channels;
use understudy_runtime::connector::Connector;
use understudy_runtime::identity::ServerId;
use understudy_runtime::traces::{TRACEPARENT, TraceContext};

/// The header that marks a stream as a link. It grants nothing, so its claim is not verified. The response repeats it,
/// unless the other node has an earlier release, which does not keep the rules of a link.
pub const LINK_HEADER: &str = "understudy-forwarding";

/// This many data threads share their links, and so their frames. One thread can serve the forwarding of that many.
const THREADS_PER_LINK: usize = 4;
/// The most threads that drive links. Each of them has a connection to each other node.
const THREADS_MAX: usize = 8;
/// The maximum number of links of one thread.
const LINKS_MAX: usize = 256;
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after a link has failed to open before the next attempt.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// The properties that all requests of a link share.
#[derive(Clone, Copy, Debug)]
pub struct Route<'a> {
    pub to: NodeId,
    pub caller: &'a Principal,
    /// Whether the primary must not sample the requests for tracing.
    pub is_unsampled: bool,
}

/// A [`Route`] that owns its data.
#[derive(Debug)]
struct Key {
    to: NodeId,
    caller: (&'static str, String),
    is_unsampled: bool,
}

impl Key {
    fn matches(&self, route: &Route<'_>) -> bool {
        (self.to, self.is_unsampled) == (route.to, route.is_unsampled)
            && (self.caller.0, self.caller.1.as_str()) == route.caller.forwarded_as()
    }
}

/// All links of a node.
#[derive(Debug)]
pub struct Links(Vec<Arc<ThreadLinks>>);

/// The links that one data thread drives.
struct ThreadLinks {
    runtime: Handle,
    channels: Channels,
    cluster: ClusterId,
    directory: Arc<RwLock<Directory>>,
    links: Mutex<Vec<(Key, Arc<Link>)>>,
}

impl std::fmt::Debug for ThreadLinks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ThreadLinks({})", self.links.lock().len())
    }
}

impl Links {
    pub fn new(
        cluster: ClusterId,
        directory: &Arc<RwLock<Directory>>,
        connector: &Connector,
        threads: impl Iterator<Item = Handle>,
    ) -> Links {
        let threads = threads.step_by(THREADS_PER_LINK).take(THREADS_MAX);
        let links = threads.map(|runtime| ThreadLinks {
            channels: Channels::new(connector.clone()).in_runtime(runtime.clone()),
            runtime,
            cluster,
            directory: directory.clone(),
            links: Mutex::default(),
        });
        Links(links.map(Arc::new).collect())
    }

    /// Queues the request on the route's link. Returns `None` if no link takes it. A missing link is opened for later
    /// requests.
    pub fn send(&self, route: &Route<'_>, item: &Item<'_>) -> Option<Response> {
        let thread = &self.0[data_threads::current_index() / THREADS_PER_LINK % self.0.len()];
        let mut links = thread.links.lock();
        if let Some((_, link)) = links.iter().find(|(key, _)| key.matches(route)) {
            return link.send(item);
        }
        if links.len() < LINKS_MAX {
            let (kind, name) = route.caller.forwarded_as();
            let key = Key {
                to: route.to,
                caller: (kind, name.to_string()),
                is_unsampled: route.is_unsampled,
            };
            let link = Arc::new(Link::new(route.to));
            links.push((key, link.clone()));
            // A runtime that has stopped drops the task at once, which takes this lock.
            drop(links);
            let registered = Registered(thread.clone(), link);
            thread.runtime.spawn(registered.run(headers(route)));
        }
        None
    }
}

fn headers(route: &Route<'_>) -> HeaderMap {
    let value = |text: String| HeaderValue::try_from(text).expect("the value is printable ASCII");
    let mut headers = HeaderMap::new();
    headers.insert(LINK_HEADER, HeaderValue::from_static("1"));
    if !route.caller.is_member() {
        let (name, caller) = caller_header(route.caller);
        headers.insert(name, value(caller));
    }
    if route.is_unsampled {
        headers.insert(TRACEPARENT, value(TraceContext::unsampled().to_string()));
    }
    headers
}

/// A link in its thread's list. Dropping this value ends the link.
struct Registered(Arc<ThreadLinks>, Arc<Link>);

impl Registered {
    async fn run(self, headers: HeaderMap) {
        let Registered(thread, link) = &self;
        let opening = async {
            let address = link.address(&thread.directory.read());
            let address = address.ok_or("its address is not known")?;
            let expected = ServerId::node(thread.cluster, link.to());
            let responses = link
                .open(thread.channels.get(&address, expected)?, headers)
                .await?;
            Ok::<_, String>((address, responses))
        };
        let opened = timeout(OPEN_TIMEOUT, opening).await;
        match opened.unwrap_or_else(|elapsed| Err(elapsed.to_string())) {
            Ok((address, responses)) => {
                link.close(&link.serve(responses, &thread.directory, &address).await)
            }
            Err(why) => {
                tracing::debug!(to = %link.to(), %why, "cannot open a stream for forwarding");
                sleep(REOPEN_DELAY).await;
            }
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let Registered(thread, link) = self;
        thread
            .links
            .lock()
            .retain(|(_, other)| !Arc::ptr_eq(other, link));
        link.close("this node is stopping");
    }
}

/// The reason why a request on a link has no response.
pub enum LinkError {
    /// The link ended before it sent the request, and will never send it.
    NotSent,
    Failed(ForwardError),
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_runtime::access::{Access, CALLER_HEADER};

    #[tokio::test]
    async fn each_caller_has_its_own_link_which_names_it() {
        let directory = Arc::new(RwLock::new(Directory::new(String::new())));
        let links = Links::new(
            ClusterId(1),
            &directory,
            &Connector::plain(),
            [Handle::current()].into_iter(),
        );
        let access = Access::default();
        let callers = [
            access.client("alice"),
            access.client("bob"),
            access.client(""),
            access.own_principal(),
            access.client("alice"),
        ];
        let (request, now) = (Default::default(), understudy_runtime::clock::now());
        let named = callers.each_ref().map(|caller| {
            let route = Route {
                to: NodeId(2),
                caller,
                is_unsampled: false,
            };
            let item = Item {
                request: ItemRequest::Read(&request),
                now,
                deadline: now,
                shard: understudy_proto::ShardId::ZERO,
            };
            assert!(links.send(&route, &item).is_none(), "no link is open yet");
            headers(&route).remove(CALLER_HEADER)
        });
        assert_eq!(links.0[0].links.lock().len(), 4);
        let expected = callers
            .each_ref()
            .map(|it| (!it.is_member()).then(|| caller_header(it).1.parse().unwrap()));
        assert_eq!(named, expected);
    }
}
