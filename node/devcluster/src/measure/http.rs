//! Sends HTTP/1.1 requests on connections that stay open, at a small cost in CPU time.

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const BODY_BYTES_MAX: usize = 1 << 20;

/// The connections to one server. A request opens another if all are in use.
pub struct Connections {
    address: String,
    idle: Mutex<Vec<BufReader<TcpStream>>>,
}

impl Connections {
    /// `address` is `host:port`.
    pub fn new(address: &str) -> Connections {
        Connections {
            address: address.to_string(),
            idle: Mutex::default(),
        }
    }

    /// Returns the body of the response. `head` is the request line, and any further headers. A status other than 200 is an
    /// error.
    pub async fn send(&self, head: &str, json: &str) -> anyhow::Result<Vec<u8>> {
        let idle = self.idle.lock().pop();
        let mut stream = match idle {
            Some(stream) => stream,
            None => {
                let stream = TcpStream::connect(&self.address).await?;
                stream.set_nodelay(true)?;
                BufReader::new(stream)
            }
        };
        let request = format!(
            "{head}\r\nHost: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{json}",
            self.address,
            json.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let body = read_body(&mut stream).await?;
        self.idle.lock().push(stream);
        Ok(body)
    }
}

async fn read_body(stream: &mut (impl AsyncBufRead + Unpin)) -> anyhow::Result<Vec<u8>> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let read = stream.read_line(&mut head).await?;
        ensure!(read > 0, "the node closed the connection");
    }
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let length = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|(_, value)| value.trim().parse().ok());
    let length = length.filter(|length| *length <= BODY_BYTES_MAX);
    let mut body = vec![0; length.with_context(|| format!("unexpected response: {head}"))?];
    stream.read_exact(&mut body).await?;
    ensure!(
        head.starts_with("HTTP/1.1 200 "),
        "a request failed: {}",
        String::from_utf8_lossy(&body)
    );
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responses_are_read_in_turn_and_a_failure_has_its_body() {
        let mut stream: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}\
            HTTP/1.1 412 Precondition Failed\r\nContent-Length: 8\r\n\r\ndeclined";
        assert_eq!(read_body(&mut stream).await.unwrap(), b"{}");
        for expected in ["failed: declined", "closed the connection"] {
            let error = read_body(&mut stream).await.unwrap_err().to_string();
            assert!(error.ends_with(expected), "{error}");
        }
    }
}
