//! Servers that speak etcd's protocol, of either end of a copy: a call goes to one of them, and to the next one until it is answered.
//!
//! So whatever is asked here may run twice. Trouble is told once, and so is its end.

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

/// Of one answer; a page that is larger is asked for in halves.
pub const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How long an attempt may go without progress: longer than the servers themselves try.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// A copy has no deadline, so this only has to exceed every transfer.
const ATTEMPT_DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
const CONNECT_LIMIT: Duration = Duration::from_secs(3);
/// etcd closes a connection that pings more often than every 5 s.
const PING_EVERY: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(100);

/// The timeouts of a copy. The client's settings can only make them longer.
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
            connect: settings.connect_timeout.max(CONNECT_LIMIT),
            keep_alive: KeepAlive {
                interval: settings.keepalive_interval.max(PING_EVERY),
                timeout: settings.keepalive_timeout.max(CONNECT_LIMIT),
            },
        }
    }
}

pub struct Servers {
    /// For people: which end this is.
    name: &'static str,
    channels: Vec<(String, Channel)>,
    login: Login,
    attempt_timeout: Duration,
    state: Mutex<State>,
}

pub enum Login {
    Nobody,
    /// As it stands in the header.
    Token(String),
    /// Exchanged for a token at each server anew.
    Password(Credentials),
}

#[derive(Default)]
struct State {
    /// Rises when a server is left for the next one.
    turn: usize,
    /// With which this turn's calls are made, once somebody logged in.
    headers: Option<Headers>,
    /// Why the last attempt failed; `None`: it was answered.
    trouble: Option<String>,
    /// Before the first answer nothing is told: whoever gives up then says why.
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

/// The endpoint of `host:port`. TLS is added by the connector, so the scheme is always that of plain text.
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

    /// The first call, and the only one that is given up.
    pub async fn reach(
        &self,
        span: &Span,
        limit: Duration,
    ) -> Result<ResponseHeader, CommandError> {
        timeout(limit, self.newest(span)).await.unwrap_or_else(|_| {
            let why = self.state.lock().trouble.take();
            Err(CommandError::new(
                Exit::Unavailable,
                format!("{} does not answer", self.name),
                why.unwrap_or_else(|| "nothing came before the deadline".to_string()),
                "check its addresses, and whether it expects TLS or a certificate",
            ))
        })
    }

    /// What a linearizable read is answered with.
    pub async fn newest(&self, span: &Span) -> Result<ResponseHeader, CommandError> {
        let asked = RangeRequest {
            key: span.from.clone(),
            count_only: true,
            ..RangeRequest::default()
        };
        let answer = self.range(asked).await;
        let answer = answer.map_err(|status| self.refused("a read", &status))?;
        Ok(answer.header.unwrap_or_default())
    }

    pub async fn range(&self, asked: RangeRequest) -> Result<RangeResponse, Status> {
        let asked = &asked;
        self.ask(|connection| async move {
            let mut kv = KvClient::new(connection).max_decoding_message_size(ANSWER_BYTES_MAX);
            kv.range(asked.clone()).await
        })
        .await
    }

    /// Until a server answers, or refuses what another one would refuse too.
    pub async fn ask<T, F>(&self, call: impl Fn(Connection) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let turn = self.turn();
            let mut channel = self.channels[turn % self.channels.len()].1.clone();
            let transfer = channel.monitor.track();
            let attempt = async { call(self.connection(channel).await?).await };
            let silent = || Err(Status::deadline_exceeded("no answer in time"));
            let now = Instant::now();
            let limit = AttemptLimit::new(now, self.attempt_timeout, now + ATTEMPT_DURATION_MAX);
            match transfer.run(limit, attempt).await.unwrap_or_else(silent) {
                Err(status) if self.may_pass(&status) => self.leave(turn, &why(&status)).await,
                answer => {
                    self.on_answer();
                    return answer.map(Response::into_inner);
                }
            }
        }
    }

    /// Another one than before: the server of then was left.
    pub fn turn(&self) -> usize {
        self.state.lock().turn
    }

    /// Goes on to the next server, unless somebody did since that turn.
    pub async fn leave(&self, turn: usize, why: &str) {
        {
            let mut state = self.state.lock();
            if state.turn == turn {
                let trouble = format!("{}: {why}", self.channels[turn % self.channels.len()].0);
                if state.was_reached && state.trouble.is_none() {
                    note!("{} is asked again: {trouble}", self.name);
                }
                (state.turn, state.headers, state.trouble) = (turn + 1, None, Some(trouble));
            }
        }
        sleep(PAUSE).await;
    }

    /// For what `ask` came back with.
    pub fn refused(&self, what: &str, status: &Status) -> CommandError {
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
        CommandError::new(Exit::Failed, what, why(status), todo)
    }

    fn on_answer(&self) {
        let mut state = self.state.lock();
        if state.trouble.take().is_some() && state.was_reached {
            note!("{} answers again", self.name);
        }
        state.was_reached = true;
    }

    async fn connection(&self, channel: Channel) -> Result<Connection, Status> {
        let known = self.state.lock().headers.clone();
        let headers = match known {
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
            Login::Nobody => None,
            Login::Token(token) => Some(token.clone()),
            Login::Password(credentials) => authenticate(channel, credentials).await?,
        };
        let token = token.map(MetadataValue::try_from).transpose();
        let token = token.map_err(|_| Status::invalid_argument("the token is no text"))?;
        Ok(Headers { token })
    }

    /// Whether another attempt can help. A manager answers `Unimplemented`, and a token that was got for a password ends.
    fn may_pass(&self, status: &Status) -> bool {
        match status.code() {
            // No answer, but tonic's word for a connection that broke.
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

/// `None`: the server asks for no password.
async fn authenticate(channel: &Channel, who: &Credentials) -> Result<Option<String>, Status> {
    let mut grpc = Grpc::new(channel.clone());
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::from_error(error.into()))?;
    let path = PathAndQuery::from_static("/etcdserverpb.Auth/Authenticate");
    let codec: ProstCodec<Credentials, Authenticated> = ProstCodec::default();
    match grpc.unary(Request::new(who.clone()), path, codec).await {
        Ok(answer) => Ok(Some(answer.into_inner().token)),
        Err(status) if status.message() == refusal::AUTH_NOT_ENABLED.text => Ok(None),
        Err(status) => Err(status),
    }
}

/// Its message, and the last cause: that is the one that says what is wrong with a connection.
pub fn why(status: &Status) -> String {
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
        // A member that has lost its leader then ends a watch, instead of keeping silent.
        headers.insert("hasleader", MetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            headers.insert("authorization", token.clone());
        }
        Ok(request)
    }
}
