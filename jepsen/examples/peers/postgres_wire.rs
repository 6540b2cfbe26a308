//! The subset of PostgreSQL's protocol that the payment needs: no password, values as text, and results with a single value.
//!
//! The messages are described at <https://www.postgresql.org/docs/current/protocol-message-formats.html>.

use anyhow::{Context, ensure};
use bytes::BufMut;
use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// The name of the superuser, and of the database.
pub const USER: &str = "postgres";
const PROTOCOL_3_0: u32 = 3 << 16;
/// The largest message has the balances of a million accounts.
const MESSAGE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The timeout of a statement. A commit would wait forever for a standby that has failed.
const TIMEOUT: Duration = Duration::from_secs(20);

/// An error that the server reported.
#[derive(Debug, PartialEq, Eq)]
pub struct SqlError {
    /// The SQLSTATE.
    pub code: String,
    message: String,
}

impl fmt::Display for SqlError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "PostgreSQL: {} ({})", self.message, self.code)
    }
}

impl std::error::Error for SqlError {}

pub struct Connection {
    stream: BufReader<TcpStream>,
    out: Vec<u8>,
}

impl Connection {
    pub async fn open(port: u16) -> anyhow::Result<Connection> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.set_nodelay(true)?;
        let (stream, out) = (BufReader::new(stream), Vec::new());
        let mut connection = Connection { stream, out };
        // The startup message has no type.
        let version = PROTOCOL_3_0.to_be_bytes();
        connection.push(b"", &[&version, b"user\0", USER.as_bytes(), b"\0\0"]);
        connection.exchange().await?;
        Ok(connection)
    }

    /// Runs statements without parameters, and returns the first value of the last row, unless it is null.
    pub async fn query(&mut self, sql: &str) -> anyhow::Result<Option<String>> {
        self.push(b"Q", &[sql.as_bytes(), b"\0"]);
        self.exchange().await
    }

    /// Prepares a statement. The server infers the types of its parameters.
    pub async fn prepare(&mut self, name: &str, sql: &str) -> anyhow::Result<()> {
        let parts = [name.as_bytes(), b"\0", sql.as_bytes(), b"\0", &[0; 2]];
        self.push(b"P", &parts);
        self.push(b"S", &[]);
        self.exchange().await.map(drop)
    }

    /// Runs and commits a prepared statement in one round trip. The result is that of [`Connection::query`].
    pub async fn execute(&mut self, name: &str, values: &[&str]) -> anyhow::Result<Option<String>> {
        let mut parameters = Vec::new();
        parameters.put_u16(values.len() as u16);
        for value in values {
            parameters.put_u32(value.len() as u32);
            parameters.put_slice(value.as_bytes());
        }
        let (unnamed_portal, as_text, all_rows) = (b"\0", &[0; 2], &[0; 4]);
        let name = name.as_bytes();
        let bind = [unnamed_portal, name, b"\0", as_text, &parameters, as_text];
        self.push(b"B", &bind);
        self.push(b"E", &[unnamed_portal, all_rows]);
        self.push(b"S", &[]);
        self.exchange().await
    }

    /// Buffers a message until the next `exchange`.
    fn push(&mut self, kind: &[u8], parts: &[&[u8]]) {
        let length = 4 + parts.iter().map(|part| part.len()).sum::<usize>();
        self.out.put_slice(kind);
        self.out.put_u32(length as u32);
        parts.iter().for_each(|part| self.out.put_slice(part));
    }

    async fn exchange(&mut self) -> anyhow::Result<Option<String>> {
        self.stream.write_all(&self.out).await?;
        self.out.clear();
        let result = tokio::time::timeout(TIMEOUT, read_result(&mut self.stream)).await;
        result.context("PostgreSQL did not respond in time")?
    }
}

/// Reads messages until the server is ready for the next statement.
async fn read_result(stream: &mut (impl AsyncRead + Unpin)) -> anyhow::Result<Option<String>> {
    let mut result = Ok(None);
    let mut body = Vec::new();
    loop {
        let kind = match stream.read_u8().await {
            Ok(kind) => kind,
            // After a fatal error, the server closes the connection.
            Err(error) => return result.and(Err(error).context("cannot read from PostgreSQL")),
        };
        let length = (stream.read_u32().await? as usize).wrapping_sub(4);
        ensure!(length <= MESSAGE_BYTES_MAX, "a message has a wrong length");
        body.resize(length, 0);
        stream.read_exact(&mut body).await?;
        match kind {
            b'D' => result = Ok(first_value(&body)),
            b'E' => result = Err(sql_error(&body).into()),
            b'Z' => return result,
            _ => {}
        }
    }
}

/// A row has the number of values, and then each value after its length. The length of null is -1.
fn first_value(row: &[u8]) -> Option<String> {
    let (length, rest) = row.get(2..)?.split_first_chunk()?;
    let length = usize::try_from(i32::from_be_bytes(*length)).ok()?;
    Some(String::from_utf8_lossy(rest.get(..length)?).into_owned())
}

fn sql_error(fields: &[u8]) -> SqlError {
    let fields = String::from_utf8_lossy(fields);
    let field = |kind: char| {
        let value = fields.split('\0').find_map(|each| each.strip_prefix(kind));
        value.unwrap_or_default().to_string()
    };
    SqlError {
        code: field('C'),
        message: field('M'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READY: &[u8] = b"Z\0\0\0\x05I";
    const ROW: &[u8] = b"D\0\0\0\x0c\0\x01\0\0\0\x0242";
    const NULL_ROW: &[u8] = b"D\0\0\0\x0a\0\x01\xff\xff\xff\xff";
    const ERROR: &[u8] = b"E\0\0\0\x11C23505\0Mdup\0\0";

    #[tokio::test]
    async fn a_failed_commit_replaces_the_row_and_the_connection_stays_usable() {
        let all = [ROW, ERROR, READY, ROW, READY, NULL_ROW, READY].concat();
        let stream = &mut &all[..];
        let error = read_result(stream).await.unwrap_err();
        assert_eq!(error.downcast::<SqlError>().unwrap().code, "23505");
        assert_eq!(read_result(stream).await.unwrap().as_deref(), Some("42"));
        assert_eq!(read_result(stream).await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_closed_connection_is_an_error_with_the_servers_reason() {
        assert!(read_result(&mut &ROW[..]).await.is_err());
        let error = read_result(&mut &ERROR[..]).await.unwrap_err();
        assert_eq!(error.to_string(), "PostgreSQL: dup (23505)");
    }
}
