//! A pool of connections to other processes: one per address, opened on first use and kept alive.
//!
//! A *reader* is a client for which this process forwards long-running streams, such as watches. These streams use
//! [`DedicatedChannels`], so that a reader's data does not delay other requests. Where readers share a connection, its window
//! covers the windows of all its streams, so a stalled reader stops only its own.

use crate::connector::{Connector, kept_alive};
use crate::identity::{Channel, ServerId};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use understudy_proto::limits::LONG_STREAM_CONNECTIONS_MAX;

/// The flow control windows of each stream and of the whole connection.
type Windows = (u32, u32);
const CALL_WINDOWS: Windows = (4 * 1024 * 1024, 16 * 1024 * 1024);
/// The largest window of HTTP/2.
const UNLIMITED: u32 = i32::MAX as u32;
const READER_WINDOWS: Windows = (256 * 1024, UNLIMITED);
/// There may be thousands of these streams, and each buffers its window.
const SHARING_READER_WINDOWS: Windows = (64 * 1024, UNLIMITED);

/// The pool size from which connections that were idle for [`IDLE_MAX`] are evicted. Without eviction, the pool would
/// grow whenever a process changes its address.
const EVICT_FROM: usize = 64;
const IDLE_MAX: Duration = Duration::from_secs(600);

/// Connections by address, each with the time of its last use.
type Pool = Mutex<HashMap<String, (Channel, Instant)>>;

/// Clones share the connections.
#[derive(Clone)]
pub struct Channels {
    connector: Connector,
    /// The runtime that drives the connections. `None`: the runtime in which each is first used.
    runtime: Option<Handle>,
    pool: Arc<Pool>,
    /// The connections that readers share when `permits`, the budget of dedicated connections, is used up.
    overflow: Arc<Pool>,
    permits: Arc<Semaphore>,
    /// How long the response to a ping may take.
    ping_timeout: Duration,
    /// The pool for large requests.
    transfers: Arc<Pool>,
}

/// The dedicated connections of one reader, one per address. They close when the last clone and their streams are
/// dropped. Beyond `LONG_STREAM_CONNECTIONS_MAX` in the process, readers share connections.
#[derive(Clone)]
pub struct DedicatedChannels {
    channels: Channels,
    own: Arc<Mutex<HashMap<String, (Channel, OwnedSemaphorePermit)>>>,
}

impl fmt::Debug for Channels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Channels({})", self.pool.lock().len())
    }
}

impl Channels {
    pub fn new(connector: Connector) -> Channels {
        Channels {
            ping_timeout: connector.timeouts().keepalive(),
            transfers: Arc::default(),
            connector,
            runtime: None,
            pool: Arc::default(),
            overflow: Arc::default(),
            permits: Arc::new(Semaphore::new(LONG_STREAM_CONNECTIONS_MAX)),
        }
    }

    /// Makes `runtime` drive all connections, whichever task uses them.
    pub fn in_runtime(self, runtime: Handle) -> Channels {
        Channels {
            runtime: Some(runtime),
            ..self
        }
    }

    /// Returns a separate pool for large requests, so that they do not delay small ones. Its pings have a longer
    /// timeout, because they queue behind the data.
    pub fn for_transfers(&self) -> Channels {
        Channels {
            pool: self.transfers.clone(),
            ping_timeout: self.connector.timeouts().transfer_timeout(),
            ..self.clone()
        }
    }

    /// Returns dedicated connections for one reader.
    pub fn dedicated(&self) -> DedicatedChannels {
        DedicatedChannels {
            channels: self.clone(),
            own: Arc::default(),
        }
    }

    /// Returns the connection to `host:port`, for requests to the `expected` server. Fails if the address is invalid.
    pub fn get(&self, address: &str, expected: ServerId) -> Result<Channel, String> {
        let channel = self.get_or_connect(&self.pool, address, CALL_WINDOWS, Instant::now())?;
        Ok(channel.expecting(expected))
    }

    fn get_or_connect(
        &self,
        open: &Pool,
        address: &str,
        windows: Windows,
        now: Instant,
    ) -> Result<Channel, String> {
        let mut open = open.lock();
        if let Some((channel, used)) = open.get_mut(address) {
            *used = now;
            return Ok(channel.clone());
        }
        let channel = self.connect(address, windows)?;
        if open.len() >= EVICT_FROM {
            // Clones of an evicted channel keep working.
            open.retain(|_, (_, used)| now.duration_since(*used) < IDLE_MAX);
        }
        open.insert(address.to_string(), (channel.clone(), now));
        Ok(channel)
    }

    fn connect(&self, address: &str, windows: Windows) -> Result<Channel, String> {
        let _entered = self.runtime.as_ref().map(Handle::enter);
        let (interval, timeout) = (self.connector.timeouts().keepalive(), self.ping_timeout);
        self.connector.checked_channel(address, move |endpoint| {
            kept_alive(endpoint, interval)
                .keep_alive_timeout(timeout)
                .initial_stream_window_size(windows.0)
                .initial_connection_window_size(windows.1)
        })
    }
}

impl DedicatedChannels {
    /// The reader's connection to `host:port`, for requests to the `expected` server.
    pub fn get(&self, address: &str, expected: ServerId) -> Result<Channel, String> {
        Ok(self.connection(address)?.expecting(expected))
    }

    fn connection(&self, address: &str) -> Result<Channel, String> {
        let mut own = self.own.lock();
        if let Some((channel, _)) = own.get(address) {
            return Ok(channel.clone());
        }
        let Ok(permit) = self.channels.permits.clone().try_acquire_owned() else {
            let overflow = &self.channels.overflow;
            return self.channels.get_or_connect(
                overflow,
                address,
                SHARING_READER_WINDOWS,
                Instant::now(),
            );
        };
        let channel = self.channels.connect(address, READER_WINDOWS)?;
        own.insert(address.to_string(), (channel.clone(), permit));
        Ok(channel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No call is made, so nothing is connected.
    #[tokio::test]
    async fn idle_addresses_are_evicted_and_one_in_use_stays() {
        let (channels, began) = (Channels::new(Connector::plain()), Instant::now());
        let get = |port: u32, now| {
            let address = format!("127.0.0.1:{port}");
            let got = channels.get_or_connect(&channels.pool, &address, CALL_WINDOWS, now);
            got.unwrap();
        };
        for moves in 0..3 * EVICT_FROM as u32 {
            let now = began + IDLE_MAX * moves;
            get(1, now);
            get(2 + moves, now);
            let open = channels.pool.lock();
            assert!(
                open.len() <= EVICT_FROM,
                "{} after {moves} moves",
                open.len()
            );
            assert!(open.contains_key("127.0.0.1:1"));
        }
    }
}
