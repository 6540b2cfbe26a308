//! A client for the servers of one *side*, the source or the destination, of the command that copies keys from etcd.
//! Calls use etcd's protocol. A failed call is retried on the next server until one responds.
//!
//! So every call may run twice. An outage is reported once when it starts and once when it ends.

use super::channel::Channel;
use super::pages::Span;
use crate::commands::exit::{CommandError, Exit, one_line};
use crate::commands::output::note;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;
use understudy_client::Settings;
use understudy_client::progress::{AttemptLimit, KeepAlive};
use understudy_etcd::messages::etcdserverpb::kv_client::KvClient;
use understudy_etcd::messages::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use understudy_etcd::refusal;

/// The maximum size of a response. A larger page is requested again with half as many keys.
pub const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How long an attempt may make no progress. This is longer than the servers' own timeouts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit for an attempt that keeps making progress. The command has no deadline, so the value only has to be longer
/// than any single request or response can take.
const ATTEMPT_DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// etcd closes a connection that pings more often than every 5 s.
const PING_EVERY: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The timeouts of the command's calls. The client's settings can only make them longer.
#[derive(Clone, Copy)]
pub struct Timeouts {
    attempt: Duration,
    pub connect: Duration,
    pub keep_alive: KeepAlive,
}

impl Timeouts {
    pub fn of(settings: &Settings) -> Timeouts {
        Timeouts {
            attempt: settings.attempt_timeout.max(ATTEMPT_TIMEOUT),
            connect: settings.connect_timeout.max(CONNECT_TIMEOUT),
            keep_alive: KeepAlive {
                interval: settings.keepalive_interval.max(PING_EVERY),
                timeout: settings.keepalive_timeout.max(CONNECT_TIMEOUT),
            },
        }
    }
}

pub struct Servers {
    /// The name of this side in messages.
    name: &'static str,
    channels: Vec<(String, Channel)>,
    login: Login,
    attempt_timeout: Duration,
    state: Mutex<State>,
}

pub enum Login {
    Anonymous,
    /// The value of the `authorization` header.
    Token(String),
    /// Credentials, which are exchanged for a new token at each server.
    Password(Credentials),
}

#[derive(Default)]
struct State {
    /// The number of switches to the next server. It also selects the current server.
    generation: usize,
    /// The headers for calls in this generation, set after logging in.
    headers: Option<Headers>,
    /// The error of the last attempt, or `None` if the server responded.
    last_error: Option<String>,
    /// Errors before the first response are not printed, because `connect` reports them on timeout.
    was_reached: bool,
}

pub type Connection = InterceptedService<Channel, Headers>;

#[derive(Clone)]
pub struct Headers {
    token: Option<MetadataValue<Ascii>>,
}

/// The request of `Auth.Authenticate`.
#[derive(Clone, prost::Message)]
pub struct Credentials {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub password: String,
}

#[derive(Clone, prost::Message)]
struct Authenticated {
    #[prost(string, tag = "2")]
    token: String,
}

/// Returns the endpoint of `host:port`. The scheme is `http` even with TLS, because the connector adds TLS itself.
pub fn endpoint(address: &str) -> Option<Endpoint> {
    Endpoint::from_shared(format!("http://{address}")).ok()
}

impl Servers {
    pub fn new(
        name: &'static str,
        channels: Vec<(String, Channel)>,
        login: Login,
        timeouts: Timeouts,
    ) -> Result<Servers, CommandError> {
        if channels.is_empty() {
            let what = format!("{name} has no address");
            return Err(CommandError::usage(what, "name one, as HOST:PORT"));
        }
        Ok(Servers {
            name,
            channels,
            login,
            attempt_timeout: timeouts.attempt,
            state: Mutex::default(),
        })
    }

    /// Makes the first call, which is the only one with a timeout. `span` is the range of keys to copy.
    pub async fn connect(
        &self,
        span: &Span,
        limit: Duration,
    ) -> Result<ResponseHeader, CommandError> {
        timeout(limit, self.latest_header(span))
            .await
            .unwrap_or_else(|_| {
                let why = self.state.lock().last_error.take();
                Err(CommandError::new(
                    Exit::Unavailable,
                    format!("{} does not answer", self.name),
                    why.unwrap_or_else(|| "nothing came before the deadline".to_string()),
                    "check its addresses, and whether it expects TLS or a certificate",
                ))
            })
    }

    /// Returns the response header of a linearizable read.
    pub async fn latest_header(&self, span: &Span) -> Result<ResponseHeader, CommandError> {
        let request = RangeRequest {
            key: span.from.clone(),
            count_only: true,
            ..RangeRequest::default()
        };
        let response = self.range(request).await;
        let response = response.map_err(|status| self.to_error("a read", &status))?;
        Ok(response.header.unwrap_or_default())
    }

    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let request = &request;
        self.call_with_retry(|connection| async move {
            let mut kv = KvClient::new(connection).max_decoding_message_size(RESPONSE_BYTES_MAX);
            kv.range(request.clone()).await
        })
        .await
    }

    /// Retries the call on one server after another, until one responds or returns a permanent error.
    pub async fn call_with_retry<T, F>(&self, call: impl Fn(Connection) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let generation = self.generation();
            let mut channel = self.channels[generation % self.channels.len()].1.clone();
            let transfer = channel.monitor.track();
            let attempt = async { call(self.connection(channel).await?).await };
            let timed_out = || Err(Status::deadline_exceeded("no answer in time"));
            let now = Instant::now();
            let limit = AttemptLimit::new(now, self.attempt_timeout, now + ATTEMPT_DURATION_MAX);
            match transfer.run(limit, attempt).await.unwrap_or_else(timed_out) {
                Err(status) if self.is_retryable(&status) => {
                    self.switch_server(generation, &status_text(&status)).await
                }
                response => {
                    self.on_response();
                    return response.map(Response::into_inner);
                }
            }
        }
    }

    /// Returns the current generation, which changes with each switch to another server.
    pub fn generation(&self) -> usize {
        self.state.lock().generation
    }

    /// Switches to the next server, unless another task has done so since `generation`. Then waits for the retry delay.
    pub async fn switch_server(&self, generation: usize, why: &str) {
        {
            let mut state = self.state.lock();
            if state.generation == generation {
                let error = format!(
                    "{}: {why}",
                    self.channels[generation % self.channels.len()].0
                );
                if state.was_reached && state.last_error.is_none() {
                    note!("{} failed, retrying: {error}", self.name);
                }
                (state.generation, state.headers, state.last_error) =
                    (generation + 1, None, Some(error));
            }
        }
        sleep(RETRY_DELAY).await;
    }

    /// Converts an error from `call_with_retry` into a command error. After a login error, the advice covers both
    /// sides: `--from-user` for the source, and a certificate or token for the destination ("here").
    pub fn to_error(&self, what: &str, status: &Status) -> CommandError {
        let about_login = [
            "user name is empty",
            "authentication failed",
            "permission denied",
        ];
        let is_about_login = about_login.iter().any(|it| status.message().contains(it));
        let todo = match is_about_login {
            true => {
                "name a user who may do that: with --from-user at the source, by a certificate or a token here"
            }
            false => "",
        };
        let what = format!("{} refuses {what}", self.name);
        CommandError::new(Exit::Failed, what, status_text(status), todo)
    }

    fn on_response(&self) {
        let mut state = self.state.lock();
        if state.last_error.take().is_some() && state.was_reached {
            note!("{} answers again", self.name);
        }
        state.was_reached = true;
    }

    async fn connection(&self, channel: Channel) -> Result<Connection, Status> {
        let cached = self.state.lock().headers.clone();
        let headers = match cached {
            Some(headers) => headers,
            None => {
                let headers = self.log_in(&channel).await?;
                self.state.lock().headers = Some(headers.clone());
                headers
            }
        };
        Ok(InterceptedService::new(channel, headers))
    }

    async fn log_in(&self, channel: &Channel) -> Result<Headers, Status> {
        let token = match &self.login {
            Login::Anonymous => None,
            Login::Token(token) => Some(token.clone()),
            Login::Password(credentials) => authenticate(channel, credentials).await?,
        };
        let token = token.map(MetadataValue::try_from).transpose();
        let token = token.map_err(|_| Status::invalid_argument("the token is not valid text"))?;
        Ok(Headers { token })
    }

    /// Returns whether a retry can help. A manager responds with `Unimplemented`, and a token obtained with a password
    /// can expire.
    fn is_retryable(&self, status: &Status) -> bool {
        match status.code() {
            // This status is not from a server: it is how tonic reports a broken connection.
            _ if std::error::Error::source(status).is_some() => true,
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Internal
            | Code::Aborted
            | Code::Unimplemented => true,
            Code::Unauthenticated => matches!(self.login, Login::Password(_)),
            _ => matches!(
                status.message(),
                "etcdserver: too many requests" | "etcdserver: revision of auth store is old"
            ),
        }
    }
}

/// Exchanges the credentials for a token. Returns `None` if the server has authentication disabled.
async fn authenticate(
    channel: &Channel,
    credentials: &Credentials,
) -> Result<Option<String>, Status> {
    let mut grpc = Grpc::new(channel.clone());
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::from_error(error.into()))?;
    let path = PathAndQuery::from_static("/etcdserverpb.Auth/Authenticate");
    let codec: ProstCodec<Credentials, Authenticated> = ProstCodec::default();
    match grpc
        .unary(Request::new(credentials.clone()), path, codec)
        .await
    {
        Ok(response) => Ok(Some(response.into_inner().token)),
        Err(status) if status.message() == refusal::AUTH_NOT_ENABLED.text => Ok(None),
        Err(status) => Err(status),
    }
}

/// Returns the status message with its root cause, which explains connection errors.
pub fn status_text(status: &Status) -> String {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    let cause = causes.last().map(ToString::to_string);
    one_line(&match (cause, status.message()) {
        (Some(cause), message) if !message.contains(&cause) => format!("{message}: {cause}"),
        (_, "") => status.code().to_string(),
        (_, message) => message.to_string(),
    })
}

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let headers = request.metadata_mut();
        // With this header, a member that loses its leader cancels the watch instead of going silent.
        headers.insert("hasleader", MetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            headers.insert("authorization", token.clone());
        }
        Ok(request)
    }
}
