//! The naming table: shard routes, and the bindings that applications use for service discovery.
//!
//! Any manager can serve these calls. If the client was given only nodes, the first call gets the managers' addresses
//! from them. Changes carry a request id and are retried under it.

use crate::check;
use crate::error::Error;
use crate::expiry::ttl_ms;
use crate::object::wire_request_id;
use crate::routing::any_server::{self, Call, Idempotent, sender};
use crate::routing::long_stream::{LongStream, Next};
use crate::routing::managers;
use crate::session::Session;
use crate::transport::channel::Channel;
use futures::{Stream, stream};
use std::collections::VecDeque;
use std::future::Future;
use std::time::Duration;
use tonic::{Response, Status};
use understudy_proto::limits::LIST_BYTES_MAX;
use understudy_proto::v1::{self, naming_client::NamingClient};

/// The precondition of [`Naming::bind`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindWhen {
    /// No precondition.
    Always,
    /// Only if nothing is bound to that name.
    Absent,
    /// Only if the binding has this revision.
    Revision(u64),
}

/// The naming table.
#[derive(Clone, Debug)]
pub struct Naming {
    session: Session,
}

impl Naming {
    pub(crate) fn new(session: Session) -> Naming {
        Naming { session }
    }

    /// Returns the current location of a namespace's shards, as the managers know it.
    pub async fn route(&self, namespace: &str) -> Result<v1::RouteResponse, Error> {
        check::name("namespace", namespace).map_err(Error::Invalid)?;
        let request = v1::RouteRequest {
            namespace: namespace.to_string(),
            site: self.session.shared().settings.site.clone(),
            revision: 0,
        };
        let send = sender!(stub, route, request);
        self.call(Idempotent::Read, send).await
    }

    /// Returns the binding of a name.
    pub async fn lookup(&self, name: &str) -> Result<v1::LookupResponse, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let request = v1::LookupRequest {
            name: name.to_string(),
            stale: false,
        };
        let send = sender!(stub, lookup, request);
        self.call(Idempotent::Read, send).await
    }

    /// Binds a name to endpoints, or renews the binding, and returns its revision. The binding expires `lease` after
    /// its last renewal, or never if `lease` is `None`. A lease is rounded up to whole milliseconds, and is at least 1 ms.
    pub async fn bind<E: Into<String>>(
        &self,
        name: &str,
        endpoints: impl IntoIterator<Item = E>,
        lease: Option<Duration>,
        when: BindWhen,
    ) -> Result<u64, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let binding = v1::Binding {
            name: name.to_string(),
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            lease_ms: lease.map_or(0, ttl_ms),
            revision: 0,
        };
        let expected_revision = match when {
            BindWhen::Always => None,
            BindWhen::Absent => Some(0),
            BindWhen::Revision(revision) => Some(revision),
        };
        let id = self.session.next_request_id();
        let request = v1::BindRequest {
            request_id: Some(wire_request_id(id)),
            binding: Some(binding),
            expected_revision,
        };
        let send = sender!(stub, bind, request);
        Ok(self.call(Idempotent::WithId(id), send).await?.revision)
    }

    /// Removes a binding, and returns the table's revision.
    pub async fn unbind(&self, name: &str) -> Result<u64, Error> {
        check::name("name", name).map_err(Error::Invalid)?;
        let name = name.to_string();
        let id = self.session.next_request_id();
        let request = v1::UnbindRequest {
            request_id: Some(wire_request_id(id)),
            name,
        };
        let send = sender!(stub, unbind, request);
        Ok(self.call(Idempotent::WithId(id), send).await?.revision)
    }

    /// Lists all bindings whose names have this prefix. A binding that changes during the call appears in its old or
    /// its new state. A watch that starts after the response's revision reports every such change.
    pub async fn list(&self, prefix: &str) -> Result<v1::ListBindingsResponse, Error> {
        let mut all = self.page(prefix, String::new()).await?;
        while std::mem::take(&mut all.more) {
            let last = all.bindings.last().map(|binding| binding.name.clone());
            let page = self.page(prefix, last.unwrap_or_default()).await?;
            all.bindings.extend(page.bindings);
            all.more = page.more;
        }
        Ok(all)
    }

    /// Returns one page of [`Naming::list`]: the bindings after the name `after`, which is empty for the first page.
    pub async fn page(
        &self,
        prefix: &str,
        after: String,
    ) -> Result<v1::ListBindingsResponse, Error> {
        let request = v1::ListBindingsRequest {
            prefix: prefix.to_string(),
            stale: false,
            in_pages: true,
            after,
        };
        let send = sender!(stub, list_bindings, request);
        self.call(Idempotent::Read, send).await
    }

    /// Watches the changes of the managers' tables.
    pub fn watch(&self) -> NamingWatch {
        NamingWatch {
            naming: self.clone(),
            request: v1::NamingWatchRequest::default(),
            stream: LongStream::default(),
            resuming: false,
            ready: VecDeque::new(),
        }
    }

    async fn call<T, F, R>(&self, kind: Idempotent, send: F) -> Result<T, Error>
    where
        F: Fn(Channel) -> R,
        R: Future<Output = Result<Response<T>, Status>>,
    {
        let shared = self.session.shared();
        let deadline = shared.deadline(None);
        let servers = managers::find(shared, deadline).await;
        let call = Call::new(servers, deadline, kind).for_managers();
        let response = any_server::call(shared, call, send).await;
        if let Idempotent::WithId(id) = kind {
            self.session.settle(id, &response);
        }
        response
    }
}

fn stub(channel: Channel) -> NamingClient<Channel> {
    // A manager of an earlier version returns all bindings in one response.
    NamingClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX)
}

/// An event of a [`NamingWatch`].
#[derive(Clone, Debug, PartialEq)]
pub enum NamingEvent {
    Change {
        revision: u64,
        event: v1::naming_event::Kind,
    },
    /// Changes may have been missed: list the bindings again. The following events are at or after revision `first`.
    Gap { first: Option<u64> },
}

/// A watch of the tables; see [`NamingWatch::next`].
#[derive(Debug)]
#[must_use = "a watch does nothing until its next event is requested"]
pub struct NamingWatch {
    naming: Naming,
    request: v1::NamingWatchRequest,
    stream: LongStream<v1::NamingWatchResponse>,
    /// Whether a stream was open before, so that changes may have been missed in between.
    resuming: bool,
    ready: VecDeque<NamingEvent>,
}

impl NamingWatch {
    /// Starts after this revision. By default, the watch reports only future changes.
    pub fn after(mut self, revision: u64) -> NamingWatch {
        self.request.after_revision = Some(revision);
        self
    }

    /// Watches only bindings with this prefix.
    pub fn prefix(mut self, prefix: &str) -> NamingWatch {
        self.request.prefix = prefix.to_string();
        self
    }

    /// Also watches shard assignments, members and namespaces.
    pub fn all_tables(mut self) -> NamingWatch {
        self.request.all_tables = true;
        self
    }

    /// Returns the last revision received. Pass it to [`NamingWatch::after`] to resume later.
    pub fn revision(&self) -> Option<u64> {
        self.request.after_revision
    }

    /// Returns the next event. Reconnects automatically if the stream breaks.
    pub async fn next(&mut self) -> Result<NamingEvent, Error> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Ok(event);
            }
            if !self.stream.is_open() {
                self.open().await?;
                continue;
            }
            match self.stream.next().await {
                Ok(Next::Message(message)) => self.on_message(message),
                Ok(Next::End | Next::Break) => {}
                Err(error) => self.skip_compacted(error)?,
            }
        }
    }

    /// Converts the watch into a stream, which ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<NamingEvent, Error>> + Send {
        stream::try_unfold(self, |mut watch| async move {
            Ok(Some((watch.next().await?, watch)))
        })
    }

    async fn open(&mut self) -> Result<(), Error> {
        let shared = self.naming.session.shared().clone();
        self.stream.back_off(&shared).await;
        let request = self.request.clone();
        let deadline = shared.deadline(None);
        let servers = managers::find(&shared, deadline).await;
        let call = Call::new(servers, deadline, Idempotent::Read).for_managers();
        let send = sender!(NamingClient::new, watch, request);
        if let Err(error) = self.stream.open(&shared, call, send).await {
            return self.skip_compacted(error);
        }
        if self.resuming && self.request.after_revision.is_none() {
            self.ready.push_back(NamingEvent::Gap { first: None });
        }
        self.resuming = true;
        Ok(())
    }

    fn on_message(&mut self, message: v1::NamingWatchResponse) {
        let revision = message.revision;
        if self
            .request
            .after_revision
            .is_some_and(|after| revision <= after)
        {
            return;
        }
        self.request.after_revision = Some(revision);
        let events = message.events.into_iter().filter_map(|event| event.kind);
        self.ready
            .extend(events.map(|event| NamingEvent::Change { revision, event }));
    }

    /// Turns a compaction error into a gap, and resumes at the first retained revision. Returns any other error.
    fn skip_compacted(&mut self, error: Error) -> Result<(), Error> {
        let Error::Compacted(failure) = &error else {
            return Err(error);
        };
        let Some(first) = failure
            .metadata
            .get("first")
            .and_then(|text| text.parse().ok())
        else {
            return Err(error);
        };
        self.request.after_revision = Some(u64::saturating_sub(first, 1));
        self.ready
            .push_back(NamingEvent::Gap { first: Some(first) });
        Ok(())
    }
}
