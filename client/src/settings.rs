//! The client's settings, with their defaults and the reasons for them.
//!
//! The settings are plain data. No code here reads the environment or a file.

use crate::retry::Backoff;
use std::time::Duration;
use understudy_proto::limits;

/// The way requests are sent to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Transport {
    /// One pipelined stream per node, on which waiting requests are batched. The default.
    #[default]
    Stream,
    /// One unary call per request: for proxies that cannot carry long streams, and for comparison.
    Unary,
}

/// The settings of a [`Client`](crate::Client).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The caller's site. Servers at the same site return their site-local addresses, and reads at level `Any` prefer
    /// replicas there. Writes carry the site, so that a namespace can move its primaries to where most updates come from.
    /// Default: empty, for no site.
    pub site: String,
    /// The time limit for all attempts of a call that sets no deadline of its own. Default: 10 s. Maximum: 10 min.
    pub deadline: Duration,
    /// How long one attempt may go without progress before the next replica is tried under the same id. A transfer that
    /// makes progress is bounded only by the deadline. Writes that request `copies` wait until their deadline.
    ///
    /// Default: 1 s. That is longer than any healthy write and as short as a lease, so a frozen primary costs one
    /// timeout and not the whole deadline. The timeout is four times as long at a server that has used up its budget of retries.
    pub attempt_timeout: Duration,
    /// The timeout for establishing a connection. Default: 500 ms.
    pub connect_timeout: Duration,
    /// The silence after which a connection is tested with an HTTP/2 ping. A connection for requests that expects no
    /// response waits at least 10 s. Default: 1 s.
    pub keepalive_interval: Duration,
    /// A connection counts as broken if nothing arrives for this time after such a ping. Default: 1 s.
    pub keepalive_timeout: Duration,
    /// The backoff between two rounds over all replicas. Default: 10 ms, doubling up to 500 ms, half of it random.
    pub backoff: Backoff,
    /// The way requests are sent to a node.
    pub transport: Transport,
    /// The maximum number of requests in flight to one node. Further callers wait. Default: 1,024.
    pub in_flight_max: usize,
    /// The maximum size of the requests in flight to one node. A large request counts as several. Default: 32 MiB.
    pub in_flight_bytes_max: usize,
    /// The maximum number of requests per message. Default: 1,024, which is also the servers' limit.
    pub batch_max: usize,
    /// The maximum size of a message. A larger request is sent alone. Default: 1 MiB.
    pub batch_bytes_max: usize,
    /// Whether to watch the routes in use, so that the client learns of a failover at once. Default: true.
    pub watch_routes: bool,
    /// The client's certificate and the cluster's CA. If set, every connection uses TLS, regardless of the endpoint's
    /// scheme. Default: `None`, for plain text.
    #[cfg(feature = "grpc")]
    pub tls: Option<crate::tls::Tls>,
    /// An access token that identifies the client instead of a certificate. Requires `tls`, which then needs only the
    /// CA. Default: `None`.
    #[cfg(feature = "grpc")]
    pub token: Option<crate::access_token::AccessToken>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            site: String::new(),
            deadline: Duration::from_millis(limits::DEADLINE_MS_DEFAULT),
            attempt_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_millis(500),
            keepalive_interval: Duration::from_secs(1),
            keepalive_timeout: Duration::from_secs(1),
            backoff: Backoff {
                first: Duration::from_millis(10),
                max: Duration::from_millis(500),
            },
            transport: Transport::Stream,
            in_flight_max: 1_024,
            in_flight_bytes_max: 32 * 1024 * 1024,
            batch_max: limits::STREAM_BATCH_MAX,
            batch_bytes_max: 1024 * 1024,
            watch_routes: true,
            #[cfg(feature = "grpc")]
            tls: None,
            #[cfg(feature = "grpc")]
            token: None,
        }
    }
}

impl Settings {
    /// Returns these settings with each limit clamped to its valid range.
    pub fn bounded(mut self) -> Settings {
        self.deadline = self
            .deadline
            .min(Duration::from_millis(limits::DEADLINE_MS_MAX));
        self.in_flight_max = self.in_flight_max.clamp(1, limits::STREAM_IN_FLIGHT_MAX);
        self.in_flight_bytes_max = self.in_flight_bytes_max.max(self.in_flight_max);
        self.batch_max = self.batch_max.clamp(1, limits::STREAM_BATCH_MAX);
        self.batch_bytes_max = self.batch_bytes_max.min(limits::REQUEST_BYTES_MAX);
        self
    }
}
