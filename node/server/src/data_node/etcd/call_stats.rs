//! Counts the calls of the etcd API by method and status code. Recording a call allocates nothing, and locks only the
//! stripe of the current thread.

use super::methods::METHODS;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tonic::Code;
use understudy_protocol::histogram::Histogram;
use understudy_protocol::time::Instant;
use understudy_runtime::clock;

/// Threads share a stripe only if more than this number serve calls.
const STRIPES: usize = 128;
/// The number of gRPC status codes.
pub const CODES: usize = Code::Unauthenticated as usize + 1;

#[derive(Debug)]
pub struct CallStats([OnceLock<Arc<Stripe>>; STRIPES]);

/// Has one entry for each of [`METHODS`]. The alignment keeps different stripes in different cache lines.
#[derive(Debug)]
#[repr(align(128))]
struct Stripe(Mutex<Vec<MethodStats>>);

#[derive(Clone, Debug, Default)]
pub struct MethodStats {
    pub started: u64,
    /// The completed calls by status code.
    pub handled: [u64; CODES],
    pub durations: Histogram,
}

impl Default for CallStats {
    fn default() -> CallStats {
        CallStats([const { OnceLock::new() }; STRIPES])
    }
}

impl CallStats {
    /// Counts the start of a call. `method` is a position in [`METHODS`].
    pub fn begin(&self, method: usize) -> OpenCall {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Relaxed) % STRIPES);
        let stripe = &self.0[STRIPE.with(|index| *index)];
        let stripe = stripe.get_or_init(|| Arc::new(Stripe(Mutex::new(zeros()))));
        stripe.0.lock()[method].started += 1;
        OpenCall {
            stripe: stripe.clone(),
            method,
            began: clock::now(),
            code: Code::Cancelled,
        }
    }

    /// Returns the totals in the order of [`METHODS`].
    pub fn totals(&self) -> Vec<MethodStats> {
        let mut totals = zeros();
        for stripe in self.0.iter().filter_map(OnceLock::get) {
            for (total, part) in totals.iter_mut().zip(stripe.0.lock().iter()) {
                total.started += part.started;
                total.durations.merge(&part.durations);
                for (sum, count) in total.handled.iter_mut().zip(part.handled) {
                    *sum += count;
                }
            }
        }
        totals
    }
}

fn zeros() -> Vec<MethodStats> {
    vec![MethodStats::default(); METHODS.len()]
}

/// A call in progress. If it is dropped without a status, it counts as cancelled.
pub struct OpenCall {
    stripe: Arc<Stripe>,
    method: usize,
    began: Instant,
    code: Code,
}

impl OpenCall {
    pub fn finish(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let duration = clock::now().since(self.began);
        let stats = &mut self.stripe.0.lock()[self.method];
        stats.handled[self.code as usize] += 1;
        stats.durations.record(duration);
    }
}
