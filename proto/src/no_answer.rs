//! Explains in a readable message why a call got no response from an Understudy server, and what listens at the address
//! instead.

use std::error::Error as _;
use tonic::{Code, ConnectError, Status};

/// The error text of tokio for an elapsed timeout.
const TOKIO_TIMEOUT_TEXT: &str = "deadline has elapsed";

/// The explanation of a status that has no Understudy `ErrorInfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoAnswer {
    /// The message, which begins with the address.
    pub why: String,
    /// True if another kind of server or port responds at the address, so that a retry would fail in the same way.
    pub foreign: bool,
}

impl NoAnswer {
    pub fn of(address: &str, status: &Status) -> NoAnswer {
        let causes = causes(status);
        // A response that begins with text or TLS is parsed as an HTTP/2 frame of an impossible length.
        let no_http2 = causes.iter().any(|c| c.contains("frame with invalid size"));
        // The error text of h2 for the GOAWAY that an Understudy TLS port sends to a plaintext client.
        let wants_tls = causes
            .iter()
            .any(|c| c.contains("security properties do not meet"));
        // The error text of tonic for a response that is HTTP/2 but not gRPC.
        let no_grpc = causes
            .iter()
            .any(|c| c.contains("grpc-status header missing"));
        let unknown_call = status.code() == Code::Unimplemented;
        let why = if wants_tls {
            format!(
                "{address} speaks TLS: name a certificate of the cluster with tls.cert (--tls-cert)"
            )
        } else if no_http2 || (no_grpc && unknown_call) {
            format!(
                "{address} answers, but does not speak gRPC: it is a web server, or the admin port of an understudy process"
            )
        } else if unknown_call {
            format!(
                "{address} speaks gRPC but does not know this call: it is not an understudy process, or runs another version"
            )
        } else {
            format!("{address}: {}", innermost(&causes, status))
        };
        NoAnswer {
            why,
            foreign: wants_tls || no_http2 || unknown_call,
        }
    }
}

/// Returns only the message, [`NoAnswer::why`].
pub fn why_no_answer(address: &str, status: &Status) -> String {
    NoAnswer::of(address, status).why
}

/// Returns the innermost cause of the status, without the address.
pub fn cause(status: &Status) -> String {
    innermost(&causes(status), status).to_string()
}

/// Returns the last error in the chain, which usually comes from the operating system.
fn innermost<'a>(causes: &'a [String], status: &Status) -> &'a str {
    match causes.last() {
        Some(cause) if cause == TOKIO_TIMEOUT_TEXT => "it does not answer in time",
        Some(cause) => cause,
        None => status.code().description(),
    }
}

/// Whether the call failed before a connection was made, so that nothing ran.
pub fn never_connected(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

fn causes(status: &Status) -> Vec<String> {
    let mut causes = vec![status.message().to_string()];
    let mut source = status.source();
    while let Some(error) = source {
        causes.push(error.to_string());
        source = error.source();
    }
    causes.retain(|cause| !cause.is_empty());
    causes
}
