//! Connections to other processes, one for each address, opened when first used and kept alive.
//!
//! What is passed on to a reader of ours for as long as he likes goes over connections [`Apart`]: a reader that stands still uses up
//! the window that all streams of a connection share.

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

const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// A reader has a stream for each shard. What waits on them all has to stay below what h2 takes of small frames.
const READER_WINDOW: u32 = 256 * 1024;

/// Processes move, and each new address is one more. From so many on, those that nobody used for [`UNUSED`] are let go.
const ADDRESSES: usize = 64;
const UNUSED: Duration = Duration::from_secs(600);

/// By address, with when each was last used.
type Open = Mutex<HashMap<String, (Channel, Instant)>>;

/// Clones share the connections.
#[derive(Clone)]
pub struct Channels {
    connector: Connector,
    /// Where the connections live. `None`: where they are first used.
    runtime: Option<Handle>,
    open: Arc<Open>,
    /// Those apart from the others, and what is left of their number.
    crowd: Arc<Open>,
    places: Arc<Semaphore>,
    /// How long the response to a ping may take.
    ping_timeout: Duration,
    transfers: Arc<Open>,
}

/// The connections of one reader, one to each address. They end with the last clone and the streams on them; beyond a number of
/// them in the process readers share.
#[derive(Clone)]
pub struct Apart {
    channels: Channels,
    own: Arc<Mutex<HashMap<String, (Channel, OwnedSemaphorePermit)>>>,
}

impl fmt::Debug for Channels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Channels({})", self.open.lock().len())
    }
}

impl Channels {
    pub fn new(connector: Connector) -> Channels {
        Channels {
            ping_timeout: connector.timeouts().keepalive(),
            transfers: Arc::default(),
            connector,
            runtime: None,
            open: Arc::default(),
            crowd: Arc::default(),
            places: Arc::new(Semaphore::new(LONG_STREAM_CONNECTIONS_MAX)),
        }
    }

    /// All connections live there, whoever uses them.
    pub fn in_runtime(self, runtime: Handle) -> Channels {
        Channels {
            runtime: Some(runtime),
            ..self
        }
    }

    /// Other connections, for large requests. A ping waits behind them, and they do not delay the small ones.
    pub fn for_transfers(&self) -> Channels {
        Channels {
            open: self.transfers.clone(),
            ping_timeout: self.connector.timeouts().transfer_timeout(),
            ..self.clone()
        }
    }

    /// For one more reader.
    pub fn apart(&self) -> Apart {
        Apart {
            channels: self.clone(),
            own: Arc::default(),
        }
    }

    /// The connection to `host:port`, for requests to the `expected` server. An error: that is no address.
    pub fn get(&self, address: &str, expected: ServerId) -> Result<Channel, String> {
        let channel = self.one_of(&self.open, address, STREAM_WINDOW, Instant::now())?;
        Ok(channel.expecting(expected))
    }

    fn one_of(
        &self,
        open: &Open,
        address: &str,
        stream_window: u32,
        now: Instant,
    ) -> Result<Channel, String> {
        let mut open = open.lock();
        if let Some((channel, used)) = open.get_mut(address) {
            *used = now;
            return Ok(channel.clone());
        }
        let channel = self.connect(address, stream_window)?;
        if open.len() >= ADDRESSES {
            // Whoever still has one goes on with it.
            open.retain(|_, (_, used)| now.duration_since(*used) < UNUSED);
        }
        open.insert(address.to_string(), (channel.clone(), now));
        Ok(channel)
    }

    fn connect(&self, address: &str, stream_window: u32) -> Result<Channel, String> {
        let _there = self.runtime.as_ref().map(Handle::enter);
        let (interval, timeout) = (self.connector.timeouts().keepalive(), self.ping_timeout);
        self.connector.checked_channel(address, move |endpoint| {
            kept_alive(endpoint, interval)
                .keep_alive_timeout(timeout)
                .initial_stream_window_size(stream_window)
                .initial_connection_window_size(16 * 1024 * 1024)
        })
    }
}

impl Apart {
    /// The reader's connection to `host:port`, for requests to the `expected` server.
    pub fn get(&self, address: &str, expected: ServerId) -> Result<Channel, String> {
        Ok(self.connection(address)?.expecting(expected))
    }

    fn connection(&self, address: &str) -> Result<Channel, String> {
        let mut own = self.own.lock();
        if let Some((channel, _)) = own.get(address) {
            return Ok(channel.clone());
        }
        let Ok(place) = self.channels.places.clone().try_acquire_owned() else {
            let crowd = &self.channels.crowd;
            return self
                .channels
                .one_of(crowd, address, READER_WINDOW, Instant::now());
        };
        let channel = self.channels.connect(address, READER_WINDOW)?;
        own.insert(address.to_string(), (channel.clone(), place));
        Ok(channel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// No call is made, so nothing is connected.
    #[tokio::test]
    async fn addresses_that_processes_left_are_let_go_and_one_in_use_stays() {
        let (channels, began) = (Channels::new(Connector::plain()), Instant::now());
        let get = |port: u32, now| {
            let address = format!("127.0.0.1:{port}");
            let got = channels.one_of(&channels.open, &address, STREAM_WINDOW, now);
            got.unwrap();
        };
        for moves in 0..3 * ADDRESSES as u32 {
            let now = began + UNUSED * moves;
            get(1, now);
            get(2 + moves, now);
            let open = channels.open.lock();
            assert!(
                open.len() <= ADDRESSES,
                "{} after {moves} moves",
                open.len()
            );
            assert!(open.contains_key("127.0.0.1:1"));
        }
    }
}
