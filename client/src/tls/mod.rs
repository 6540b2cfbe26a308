//! TLS as clients and servers use it: one's own certificate, the cluster's CA, and what that revoked.
//!
//! Connections that are open go on when the files change; those whose other end's certificate has ended, was revoked, or lost its CA
//! meanwhile are closed. Servers always show a certificate, clients one or a token, and only TLS 1.3 is spoken.

mod certificate;
mod configs;
mod connector;
mod der;
mod errors;
mod files;
mod first_words;
mod handle;
mod open_connection;
mod open_connections;
mod private_key;
mod provider;
mod revocations;
#[cfg(test)]
mod tests;
mod verifiers;

pub use certificate::{Certificate, OutOfTime, Role, date};
pub use errors::why;
pub use files::{Files, read_certificates, read_revoked};
pub use handle::{LOOK_EVERY, Speaks, Tls};
pub use open_connection::OpenConnection;
pub use private_key::parse_private_key;

/// As an earlier version called it.
#[doc(hidden)]
pub use open_connection::OpenConnection as Held;
