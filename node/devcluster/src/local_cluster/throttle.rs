//! A TCP proxy on loopback that limits the bandwidth towards a port. Like an SSH tunnel, it has socket buffers of its
//! own.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

const READ_BYTES: usize = 16 * 1024;
/// Timers are coarse, so the link may make up for this much lateness.
const BURST: Duration = Duration::from_millis(10);

/// The proxy. All its connections share the bandwidth, and are closed when it is dropped.
#[derive(Debug)]
pub struct Throttle {
    pub address: SocketAddr,
    link: Arc<Link>,
    accepting: JoinHandle<()>,
}

#[derive(Debug)]
struct Link {
    bytes_per_second: u64,
    busy_until: Mutex<Instant>,
    passed: AtomicU64,
}

impl Throttle {
    pub async fn start(port: u16, bytes_per_second: u64) -> io::Result<Throttle> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let link = Arc::new(Link {
            bytes_per_second,
            busy_until: Mutex::new(Instant::now()),
            passed: AtomicU64::new(0),
        });
        let accepting = tokio::spawn(accept(listener, port, link.clone()));
        Ok(Throttle {
            address,
            link,
            accepting,
        })
    }

    /// Returns the number of bytes forwarded towards the port.
    pub fn passed(&self) -> u64 {
        self.link.passed.load(Relaxed)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn accept(listener: TcpListener, port: u16, link: Arc<Link>) {
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(forward(near, port, link.clone()));
    }
}

async fn forward(mut near: TcpStream, port: u16, link: Arc<Link>) -> io::Result<()> {
    let mut far = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let upload = async {
        let mut buffer = vec![0; READ_BYTES];
        while let bytes @ 1.. = from_near.read(&mut buffer).await? {
            link.carry(bytes).await;
            to_far.write_all(&buffer[..bytes]).await?;
        }
        Ok::<(), io::Error>(())
    };
    tokio::select! {
        ended = upload => ended,
        ended = copy(&mut from_far, &mut to_near) => ended.map(drop),
    }
}

impl Link {
    /// Waits for as long as the link needs to transmit `bytes`, after the data that is already queued.
    async fn carry(&self, bytes: usize) {
        let duration = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let until = {
            let mut busy_until = self.busy_until.lock().expect("no holder panics");
            *busy_until = (*busy_until).max(Instant::now() - BURST) + duration;
            *busy_until
        };
        if until > Instant::now() {
            sleep_until(until).await;
        }
        self.passed.fetch_add(bytes as u64, Relaxed);
    }
}
