//! Sends the calls of a transcript over HTTP, one per line, to several servers in turn.
//!
//! A line is `[USER] PATH BODY`, with a path below `/v3/`. `<text>` is replaced by its base64, and `LEADER` by the
//! result of the last campaign. A user sends their last token, or else their name as a token. For a stream, only the
//! first document is returned. Headers, revisions, tokens and hashes are omitted.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use std::collections::HashMap;
use tokio::io::AsyncBufReadExt;
use understudy_devcluster::http::{self, Response};

const LEFT_OUT: [&str; 7] = [
    "header",
    "create_revision",
    "mod_revision",
    "rev",
    "token",
    "hash",
    "compact_revision",
];
const BYTES: [&str; 5] = ["key", "keys", "value", "range_end", "name"];

pub struct Poster {
    servers: Vec<String>,
    calls: usize,
    tokens: HashMap<String, String>,
    leader: String,
}

impl Poster {
    pub fn new(addresses: &[String]) -> Poster {
        Poster {
            servers: addresses.to_vec(),
            calls: 0,
            tokens: HashMap::new(),
            leader: String::new(),
        }
    }

    pub async fn call(&mut self, line: &str) -> String {
        let (head, body) = line.split_at(line.find('{').expect("a body"));
        let (user, path) = head.trim().split_once(' ').unwrap_or(("", head.trim()));
        let body = with_base64(&body.replace("LEADER", &self.leader));
        self.calls += 1;
        let server = &self.servers[self.calls % self.servers.len()];
        let token = self.tokens.get(user).map_or(user, String::as_str);
        let (status, mut response) = post(server, path, token, &body).await;
        if let Some(token) = response["token"].as_str() {
            let credentials: Value = serde_json::from_str(&body).unwrap();
            let name = credentials["name"].as_str().unwrap();
            self.tokens.insert(name.to_string(), token.to_string());
        }
        if response["leader"].is_object() {
            self.leader = response["leader"].to_string();
        }
        if let Some(text) = response["message"].as_str() {
            return format!("{status}, code {}: {text}", response["code"]);
        }
        make_plain(&mut response, false);
        response.sort_all_objects();
        response.to_string()
    }
}

/// Returns the status and the first document. Uses HTTP/1.0 to avoid chunked encoding.
async fn post(server: &str, path: &str, token: &str, body: &str) -> (String, Value) {
    let authorization = match token {
        "" => String::new(),
        token => format!("authorization: {token}\r\n"),
    };
    let head = format!("POST /v3/{path} HTTP/1.0\r\nHost: {server}\r\n{authorization}");
    let mut stream = http::open(server, &head, body).await.unwrap();
    let status = Response::read_head(&mut stream).await.unwrap().status;
    let text = stream.lines().next_line().await.unwrap().expect(path);
    let document = text.parse().unwrap_or_else(|_| panic!("{path}: {text}"));
    (status.to_string(), document)
}

fn with_base64(body: &str) -> String {
    let parts = body.split(['<', '>']).enumerate();
    let parts = parts.map(|(index, part)| match index % 2 {
        0 => part.to_string(),
        _ => format!("\"{}\"", STANDARD.encode(part.replace("\\0", "\0"))),
    });
    parts.collect()
}

fn make_plain(value: &mut Value, is_bytes: bool) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !LEFT_OUT.contains(&name.as_str()));
            for (name, value) in fields {
                make_plain(value, BYTES.contains(&name.as_str()));
            }
        }
        Value::Array(all) => all.iter_mut().for_each(|each| make_plain(each, is_bytes)),
        Value::String(text) if is_bytes => {
            let bytes = STANDARD.decode(&*text).unwrap();
            *text = format!("<{}>", bytes.escape_ascii());
        }
        _ => {}
    }
}
