//! A span: a named piece of work with its start, end and attributes.
//!
//! A span is queued when it is dropped, so it ends on every path out of a function.

use super::TraceContext;
use super::queue::Queue;
use crate::clock;
use parking_lot::Mutex;
use std::sync::Arc;
use understudy_protocol::time::Instant;

/// The role of a span, as in OpenTelemetry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Internal,
    /// The handling of a request.
    Server,
    /// A call to another process, until its response arrives.
    Client,
}

/// The value of a span's attribute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    Text(String),
    Number(u64),
}

/// A running span, which ends when it is dropped.
#[derive(Debug)]
pub struct Span {
    handle: SpanHandle,
    /// The id of the parent span; 0: none.
    parent: u64,
    name: &'static str,
    kind: Kind,
    began: Instant,
    began_unix_us: u64,
    details: Mutex<SpanDetails>,
}

#[derive(Debug, Default)]
struct SpanDetails {
    attributes: Vec<(&'static str, Value)>,
    failure: Option<String>,
}

/// A handle for beginning children of a span, even after that span has ended.
#[derive(Clone, Debug)]
pub struct SpanHandle {
    queue: Arc<Queue>,
    context: TraceContext,
}

/// A finished span.
#[derive(Debug)]
pub struct FinishedSpan {
    pub context: TraceContext,
    pub parent: u64,
    pub name: &'static str,
    pub kind: Kind,
    /// Microseconds since 1970.
    pub began_us: u64,
    pub ended_us: u64,
    pub attributes: Vec<(&'static str, Value)>,
    pub failure: Option<String>,
}

impl SpanHandle {
    /// Begins a child span.
    pub fn begin(&self, name: &'static str, kind: Kind) -> Span {
        Span::begin(self.queue.clone(), name, kind, Some(self.context))
    }
}

impl Span {
    /// Begins a span. `parent` may be in this or another process; `None` begins a new trace.
    pub(super) fn begin(
        queue: Arc<Queue>,
        name: &'static str,
        kind: Kind,
        parent: Option<TraceContext>,
    ) -> Span {
        let context = TraceContext {
            trace: parent.map_or_else(|| rand::random::<u128>().max(1), |parent| parent.trace),
            span: rand::random::<u64>().max(1),
            sampled: true,
        };
        Span {
            handle: SpanHandle { queue, context },
            parent: parent.map_or(0, |parent| parent.span),
            name,
            kind,
            began: clock::now(),
            began_unix_us: clock::unix_us(),
            details: Mutex::default(),
        }
    }

    pub fn handle(&self) -> &SpanHandle {
        &self.handle
    }

    /// Returns the context to send to other processes, so that their spans become children of this one.
    pub fn context(&self) -> TraceContext {
        self.handle.context
    }

    pub fn set_attribute(&self, name: &'static str, value: Value) {
        self.details.lock().attributes.push((name, value));
    }

    /// Marks the span as failed. Only the first reason is kept.
    pub fn fail(&self, why: impl Into<String>) {
        self.details
            .lock()
            .failure
            .get_or_insert_with(|| why.into());
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        let details = std::mem::take(self.details.get_mut());
        // Use the lease clock, because the wall clock may have been set meanwhile.
        let took_us = clock::now().since(self.began).0;
        self.handle.queue.push(FinishedSpan {
            context: self.handle.context,
            parent: self.parent,
            name: self.name,
            kind: self.kind,
            began_us: self.began_unix_us,
            ended_us: self.began_unix_us + took_us,
            attributes: details.attributes,
            failure: details.failure,
        });
    }
}
