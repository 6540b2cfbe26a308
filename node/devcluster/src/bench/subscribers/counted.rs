//! A TCP proxy between a relay and a node. It counts the bytes that the node really sends, independently of the node's metrics.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

const READ_BYTES: usize = 64 * 1024;

/// A proxy that accepts and forwards connections until it is dropped.
#[derive(Debug)]
pub struct CountingProxy {
    address: SocketAddr,
    bytes: Arc<AtomicU64>,
    accepting: JoinHandle<()>,
}

impl Drop for CountingProxy {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl CountingProxy {
    /// Starts a proxy to this port on 127.0.0.1.
    pub async fn to(port: u16) -> std::io::Result<CountingProxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let bytes = Arc::new(AtomicU64::new(0));
        let counted = bytes.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // The task ends when the connection closes or fails.
                tokio::spawn(forward(client, port, counted.clone()));
            }
        });
        Ok(CountingProxy {
            address,
            bytes,
            accepting,
        })
    }

    /// Returns the proxy's address as `host:port`.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Returns the number of bytes that the server has sent so far.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }
}

async fn forward(client: TcpStream, port: u16, bytes: Arc<AtomicU64>) -> std::io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.into_split(), server.into_split());
    let downstream = async {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = from_server.read(&mut buffer).await?;
            if length == 0 {
                return to_client.shutdown().await;
            }
            bytes.fetch_add(length as u64, Relaxed);
            to_client.write_all(&buffer[..length]).await?;
        }
    };
    let upstream = async {
        copy(&mut from_client, &mut to_server).await?;
        to_server.shutdown().await
    };
    tokio::try_join!(upstream, downstream).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_bytes_from_the_server_are_counted() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = CountingProxy::to(server.local_addr().unwrap().port());
        let proxy = proxy.await.unwrap();
        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let (mut accepted, _) = server.accept().await.unwrap();
        let mut question = String::new();
        accepted.read_to_string(&mut question).await.unwrap();
        accepted.write_all(b"answer").await.unwrap();
        drop(accepted);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!((question.as_str(), answer.as_str()), ("question", "answer"));
        assert_eq!(proxy.bytes(), 6);
    }
}
