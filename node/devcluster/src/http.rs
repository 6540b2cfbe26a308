//! The HTTP/1 client of the tools and the tests. It costs little CPU time, and never retries, redirects or uses a proxy.
//!
//! A request is given as its `head` and its body. The head is the request line and any further headers, separated by CRLF. Bodies are not
//! decoded, so a request for a response that may be chunked should name HTTP/1.0.

use anyhow::ensure;
use parking_lot::Mutex;
use std::io::{self, Read, Write};
use std::time::Duration;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::net::{TcpStream, ToSocketAddrs};

/// The header of a JSON body.
pub const JSON: &str = "Content-Type: application/json";
/// The timeout of a blocking read. Asynchronous callers set their own timeouts.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
#[non_exhaustive]
pub struct Response {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

/// Sends a request on a new connection, and reads the response.
pub async fn send(address: impl ToSocketAddrs, head: &str, body: &str) -> io::Result<Response> {
    send_over(TcpStream::connect(address).await?, head, body).await
}

/// Like [`send`], on a connection that the caller has opened.
pub async fn send_over(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    head: &str,
    body: &str,
) -> io::Result<Response> {
    stream.write_all(request(head, body).as_bytes()).await?;
    Response::read(&mut BufReader::new(stream)).await
}

/// Sends a request on a new connection, and leaves the response unread.
pub async fn open(
    address: impl ToSocketAddrs,
    head: &str,
    body: &str,
) -> io::Result<BufReader<TcpStream>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request(head, body).as_bytes()).await?;
    Ok(BufReader::new(stream))
}

/// Like [`open`], without a runtime, to a port on loopback.
pub fn open_blocking(port: u16, head: &str, body: &str) -> io::Result<std::net::TcpStream> {
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.write_all(request(head, body).as_bytes())?;
    Ok(stream)
}

/// Returns the text of a request after which the server closes the connection. The host is `localhost`, unless `head` names one.
pub fn request(head: &str, body: &str) -> String {
    let mut text = format!("{}\r\nConnection: close\r\n", head.trim_end());
    if !head.contains("\r\nHost:") {
        text += "Host: localhost\r\n";
    }
    if !body.is_empty() {
        text += &format!("Content-Length: {}\r\n", body.len());
    }
    text + "\r\n" + body
}

impl Response {
    /// Reads as much of the body as `Content-Length` says, and without that header until the server closes the connection.
    pub async fn read(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Response> {
        let mut response = Response::read_head(stream).await?;
        let length = response.header("content-length");
        let length = length.and_then(|length| length.parse().ok());
        let mut body = Vec::new();
        let mut limited = stream.take(length.unwrap_or(u64::MAX));
        limited.read_to_end(&mut body).await?;
        if length.is_some_and(|length| length > body.len() as u64) {
            return Err(io::Error::other("the response is incomplete"));
        }
        response.body = String::from_utf8_lossy(&body).into_owned();
        Ok(response)
    }

    /// Leaves the body in the stream.
    pub async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Response> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
        Response::parse(&head)
    }

    /// Reads until the server closes the connection.
    pub fn read_blocking(mut stream: impl Read) -> io::Result<Response> {
        Response::parse(&io::read_to_string(&mut stream)?)
    }

    pub fn parse(text: &str) -> io::Result<Response> {
        let response = text.split_once("\r\n\r\n").and_then(|(head, body)| {
            let status = head.split(' ').nth(1)?.parse().ok()?;
            let (head, body) = (head.to_string(), body.to_string());
            Some(Response { status, head, body })
        });
        response.ok_or_else(|| match text {
            "" => io::Error::other("the server closed the connection"),
            _ => io::Error::other("the response is not HTTP"),
        })
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        let (_, value) = headers.find(|(found, _)| found.eq_ignore_ascii_case(name))?;
        Some(value.trim())
    }

    /// Returns null if the body is not JSON.
    pub fn json(&self) -> serde_json::Value {
        self.body.parse().unwrap_or_default()
    }
}

/// Connections to one server that stay open. A request opens another if all are in use.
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

    /// Returns the body of the response. A status other than 200 is an error.
    pub async fn send(&self, head: &str, json: &str) -> anyhow::Result<String> {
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
            "{head}\r\nHost: {}\r\n{JSON}\r\nContent-Length: {}\r\n\r\n{json}",
            self.address,
            json.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let Response { status, body, .. } = Response::read(&mut stream).await?;
        ensure!(status == 200, "a request failed: {body}");
        self.idle.lock().push(stream);
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn responses_are_read_in_turn_and_a_failure_has_its_body() {
        let mut stream: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}\
            HTTP/1.1 412 Precondition Failed\r\nContent-Length: 8\r\n\r\ndeclined";
        for expected in [(200, "{}"), (412, "declined")] {
            let response = Response::read(&mut stream).await.unwrap();
            assert_eq!((response.status, &response.body[..]), expected);
        }
        let error = Response::read(&mut stream).await.unwrap_err().to_string();
        assert!(error.ends_with("closed the connection"), "{error}");
    }

    #[tokio::test]
    async fn a_body_ends_with_the_connection_only_if_it_has_no_length() {
        let read = async |text: &str| Response::read(&mut text.as_bytes()).await;
        assert_eq!(read("HTTP/1.0 200 OK\r\n\r\nab").await.unwrap().body, "ab");
        let truncated = "HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\nab";
        assert!(read(truncated).await.is_err());
    }
}
