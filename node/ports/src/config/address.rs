//! The checks that the roles' settings share: addresses, numbers, names, folders. Each problem is one line.

use super::{Listen, LogSettings, Problem, Section, TlsSettings, moment};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use toml::Value;
use understudy_proto::address::{check_remote_address, split_address};
use understudy_proto::limits::NAME_BYTES_MAX;

/// Whether only this machine reaches the address.
pub fn is_loopback(address: &str) -> bool {
    match split_address(address) {
        Ok(("localhost", _)) => true,
        Ok((host, _)) => host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()),
        Err(_) => false,
    }
}

/// Whether it means every address of the machine, and so none that others could be told.
pub fn is_unspecified(address: &str) -> bool {
    let host = split_address(address).map(|(host, _)| host);
    host.is_ok_and(|host| host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()))
}

/// Gathers problems.
#[derive(Debug, Default)]
pub(super) struct Checks {
    problems: Vec<Problem>,
}

impl Checks {
    pub fn problems(self) -> Vec<Problem> {
        self.problems
    }

    pub fn that(&mut self, key: &str, holds: bool, otherwise: &str) {
        if !holds {
            self.bad(key, Some(&otherwise.to_string()));
        }
    }

    pub fn bad(&mut self, key: &str, message: Option<&String>) {
        let key = key.to_string();
        self.problems.extend(message.map(|message| Problem {
            key,
            message: message.clone(),
        }));
    }

    /// Every number within the bounds that stand beside its default.
    pub fn numbers(&mut self, settings: &impl Section) {
        let mut all = Vec::new();
        settings.describe("", &[], None, &mut all);
        for each in all {
            if let (Value::Integer(value), Some(bounds)) = (&each.default, &each.bounds) {
                let fits = u64::try_from(*value).is_ok_and(|value| bounds.contains(&value));
                let otherwise = format!("is {value}, has to be {}", each.range());
                self.that(&each.key, fits, &otherwise);
            }
        }
    }

    pub fn one_of(&mut self, key: &str, value: &str, allowed: &[&str]) {
        let message = format!("is '{value}', has to be one of {}", allowed.join(", "));
        self.that(key, allowed.contains(&value), &message);
    }

    pub fn name(&mut self, key: &str, name: &str) {
        let fits = name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control);
        let message =
            format!("has to be at most {NAME_BYTES_MAX} bytes without control characters");
        self.that(key, fits, &message);
    }

    /// Accepts the empty text, which pins no cluster.
    pub fn cluster_id(&mut self, id: &str) {
        let fits = id.is_empty() || id.parse::<understudy_proto::ClusterId>().is_ok();
        let message = "is not a cluster id: copy the UUID that `understudy cluster status` shows";
        self.that("cluster_id", fits, message);
    }

    pub fn folder(&mut self, folder: &Path) {
        let set = !folder.as_os_str().is_empty();
        self.that(
            "data_dir",
            set,
            "has to be set: the folder that holds what this process writes",
        );
    }

    /// Plain text and no authentication only where nobody else listens.
    pub fn listen(&mut self, listen: &Listen, insecure: bool, tls: &TlsSettings) {
        let places = [
            ("listen.public", &listen.public),
            ("listen.internal", &listen.internal),
            ("listen.admin", &listen.admin),
        ];
        for (key, address) in places {
            self.listens(key, address, insecure, tls);
        }
    }

    pub fn listens(&mut self, key: &str, address: &str, insecure: bool, tls: &TlsSettings) {
        if let Err(why) = split_address(address) {
            return self.bad(key, Some(&why));
        }
        let instead = match tls.is_on() {
            true => "take tls.plain_until away",
            false => "name a certificate (tls.cert, see `understudy cert`)",
        };
        let why = format!(
            "{address} is not loopback and would take plain text without authentication; {instead}, listen on 127.0.0.1, or set \
             insecure = true (--insecure) on a network that you trust"
        );
        let is_open = !tls.is_alone() && !is_loopback(address);
        self.that(key, insecure || !is_open, &why);
    }

    pub fn tls(&mut self, tls: &TlsSettings) {
        self.bad("tls.plain_until", moment(&tls.plain_until).err().as_ref());
        let others = [
            ("tls.key", tls.key.as_os_str().is_empty()),
            ("tls.ca", tls.ca.as_os_str().is_empty()),
            ("tls.revoked", tls.revoked.as_os_str().is_empty()),
            ("tls.plain_until", tls.plain_until.is_empty()),
        ];
        for (key, is_empty) in others {
            let why = "has no effect without tls.cert: name the certificate too";
            self.that(key, is_empty || tls.is_on(), why);
        }
    }

    /// It may know the CA alone: a token then says who it is.
    pub fn tls_of_client(&mut self, tls: &TlsSettings) {
        if tls.is_on() || tls.ca.as_os_str().is_empty() {
            return self.tls(tls);
        }
        self.tls(&TlsSettings {
            ca: PathBuf::new(),
            revoked: PathBuf::new(),
            ..tls.clone()
        });
    }

    pub fn advertised(&mut self, key: &str, address: &str, from_key: &str, from: &str) {
        if !address.is_empty() {
            match split_address(address) {
                Err(why) => self.bad(key, Some(&why)),
                Ok((_, 0)) => {
                    self.bad(key, Some(&"needs a port that others can reach".to_string()))
                }
                Ok(_) => {}
            }
            return;
        }
        let why = format!(
            "has to be set, because others cannot reach this process at {from_key} = {from}"
        );
        self.that(key, !is_unspecified(from), &why);
    }

    /// A receiver of traces, if there is one.
    pub fn otlp(&mut self, receiver: &str) {
        let address = receiver.strip_prefix("http://");
        let address = address.map(|address| address.strip_suffix('/').unwrap_or(address));
        let fits = address.is_some_and(|address| check_remote_address(address).is_ok());
        let otherwise = format!(
            "'{receiver}': write http://host:port, as in http://127.0.0.1:4317; a collector there takes traces on over TLS"
        );
        self.that("tracing.otlp", receiver.is_empty() || fits, &otherwise);
    }

    pub fn log(&mut self, log: &LogSettings) {
        self.one_of("log.format", &log.format, &["text", "json"]);
        if let Err(error) = log.level.parse::<tracing_subscriber::filter::Targets>() {
            let why = format!(
                "'{}': {error}; write error, warn, info, debug or trace",
                log.level
            );
            self.bad("log.level", Some(&why));
        }
    }
}
