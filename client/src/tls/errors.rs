//! User-facing messages that say why a TLS handshake failed and what to do. In the messages, "it" is the peer.

use super::certificate::date;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

/// Describes why a TLS connection failed. An error that is unrelated to TLS keeps the system's text.
pub fn why(error: &io::Error) -> String {
    match tls_error(error) {
        Some(Error::InvalidCertificate(problem)) => certificate_error(problem),
        Some(Error::NoCertificatesPresented) => {
            "it presented no certificate: set one with tls.cert (--tls-cert)".to_string()
        }
        Some(Error::AlertReceived(alert)) => alert_error(*alert),
        Some(Error::NoApplicationProtocol) => {
            "it is not the public port, which clients have to use".to_string()
        }
        Some(Error::InvalidMessage(_)) => {
            "it speaks no TLS: give it a certificate (tls.cert), or connect without one".to_string()
        }
        Some(other) => format!("TLS failed: {other}"),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "it closed the connection without a response".to_string()
        }
        None => error.to_string(),
    }
}

/// Whether the peer uses plain text. A plain-text gRPC server sends its settings at once. A peer that only closes the
/// connection may just be restarting.
pub(super) fn speaks_no_tls(error: &io::Error) -> bool {
    matches!(tls_error(error), Some(Error::InvalidMessage(_)))
}

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

fn certificate_error(problem: &CertificateError) -> String {
    match problem {
        CertificateError::Expired => "its certificate has expired: renew it".to_string(),
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("its certificate expired at {}: renew it", format_time(*not_after))
        }
        CertificateError::NotValidYet => {
            "its certificate is not valid yet: check this machine's clock".to_string()
        }
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "its certificate is not valid before {}, and this machine's clock says {}: set the clock",
            format_time(*not_before),
            format_time(*time)
        ),
        CertificateError::Revoked => "its certificate was revoked: issue a new one".to_string(),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "its certificate is of another CA than ours: name one of its cluster with tls.cert (--tls-cert), or give it one of ours".to_string()
        }
        CertificateError::NotValidForName => {
            "its certificate is for other hosts: reissue it for this host".to_string()
        }
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => {
            let host = expected.to_str();
            let hosts: Vec<String> = presented.iter().map(|name| host_of(name)).collect();
            format!(
                "its certificate is for {}, not for {host}: reach it there, or reissue it for {host}",
                hosts.join(", ")
            )
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "it is a server with a client's certificate: make one with `understudy cert create-server NAME HOST`"
                .to_string()
        }
        other => format!("its certificate is refused: {other:?}"),
    }
}

/// Extracts the host from rustls's `DnsName("db1")` or `IpAddress(10.0.0.1)`. Also normalizes addresses, because rustls
/// writes ::1 as 0::1.
fn host_of(name: &str) -> String {
    let inside = name
        .split_once('(')
        .and_then(|(_, rest)| rest.strip_suffix(')'));
    let host = inside.unwrap_or(name).trim_matches('"');
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.to_string(),
    }
}

/// Describes the alert with which the peer refused our certificate.
fn alert_error(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::CertificateExpired => {
            "says that our certificate has expired or is not valid yet: renew ours, or check its clock"
        }
        AlertDescription::CertificateRevoked => {
            "says that our certificate was revoked: get a new one"
        }
        AlertDescription::BadCertificate => {
            "refuses our certificate, usually because it is not valid for the requested host: reissue it for that host"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "says that our certificate is of another CA: it is of another cluster, or name the right one with tls.cert (--tls-cert)"
        }
        AlertDescription::CertificateRequired => {
            "wants a certificate: name one with tls.cert (--tls-cert)"
        }
        AlertDescription::NoApplicationProtocol => {
            "speaks another protocol: clients use the public port"
        }
        other => return format!("it ended the handshake: {other:?}"),
    };
    format!("it {why}")
}

fn format_time(time: UnixTime) -> String {
    let time: SystemTime = UNIX_EPOCH + Duration::from_secs(time.as_secs());
    date(time)
}
