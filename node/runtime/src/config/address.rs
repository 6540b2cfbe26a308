//! Validation that the settings of all roles share: addresses, numbers, names, directories. Each problem is one line.

use super::{Listen, LogSettings, Problem, Section, TlsSettings, parse_time};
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

/// Whether the address is a wildcard such as `0.0.0.0`, which cannot be advertised to others.
pub fn is_unspecified(address: &str) -> bool {
    let host = split_address(address).map(|(host, _)| host);
    host.is_ok_and(|host| host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()))
}

/// Collects the problems that validation finds.
#[derive(Debug, Default)]
pub(super) struct Checks {
    problems: Vec<Problem>,
}

impl Checks {
    pub fn problems(self) -> Vec<Problem> {
        self.problems
    }

    pub fn require(&mut self, key: &str, holds: bool, message: &str) {
        if !holds {
            self.report(key, Some(&message.to_string()));
        }
    }

    pub fn report(&mut self, key: &str, message: Option<&String>) {
        let key = key.to_string();
        self.problems.extend(message.map(|message| Problem {
            key,
            message: message.clone(),
        }));
    }

    /// Checks every number against the bounds in its definition.
    pub fn numbers(&mut self, settings: &impl Section) {
        let mut all = Vec::new();
        settings.describe("", &[], None, &mut all);
        for setting in all {
            if let (Value::Integer(value), Some(bounds)) = (&setting.default, &setting.bounds) {
                let is_valid = u64::try_from(*value).is_ok_and(|value| bounds.contains(&value));
                let message = format!("is {value}, has to be {}", setting.range());
                self.require(&setting.key, is_valid, &message);
            }
        }
    }

    pub fn one_of(&mut self, key: &str, value: &str, allowed: &[&str]) {
        let message = format!("is '{value}', has to be one of {}", allowed.join(", "));
        self.require(key, allowed.contains(&value), &message);
    }

    pub fn name(&mut self, key: &str, name: &str) {
        let is_valid = name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control);
        let message =
            format!("has to be at most {NAME_BYTES_MAX} bytes without control characters");
        self.require(key, is_valid, &message);
    }

    /// Accepts the empty text, which pins no cluster.
    pub fn cluster_id(&mut self, id: &str) {
        let is_valid = id.is_empty() || id.parse::<understudy_proto::ClusterId>().is_ok();
        let message = "is not a cluster id: copy the UUID that `understudy cluster status` shows";
        self.require("cluster_id", is_valid, message);
    }

    pub fn data_dir(&mut self, dir: &Path) {
        let set = !dir.as_os_str().is_empty();
        self.require(
            "data_dir",
            set,
            "has to be set: the directory that holds everything this process writes",
        );
    }

    /// Checks the listen addresses. Plaintext without authentication is allowed only on loopback, unless `insecure` is
    /// set.
    pub fn listen(&mut self, listen: &Listen, insecure: bool, tls: &TlsSettings) {
        let addresses = [
            ("listen.public", &listen.public),
            ("listen.internal", &listen.internal),
            ("listen.admin", &listen.admin),
        ];
        for (key, address) in addresses {
            self.listen_address(key, address, insecure, tls);
        }
    }

    pub fn listen_address(&mut self, key: &str, address: &str, insecure: bool, tls: &TlsSettings) {
        if let Err(why) = split_address(address) {
            return self.report(key, Some(&why));
        }
        let advice = match tls.is_on() {
            true => "remove tls.plain_until",
            false => "name a certificate (tls.cert, see `understudy cert --help`)",
        };
        let why = format!(
            "{address} is not loopback and would accept plain text without authentication; {advice}, listen on 127.0.0.1, or set \
             insecure = true (--insecure) on a network that you trust"
        );
        let is_open = !tls.is_required() && !is_loopback(address);
        self.require(key, insecure || !is_open, &why);
    }

    pub fn tls(&mut self, tls: &TlsSettings) {
        self.report(
            "tls.plain_until",
            parse_time(&tls.plain_until).err().as_ref(),
        );
        let others = [
            ("tls.key", tls.key.as_os_str().is_empty()),
            ("tls.ca", tls.ca.as_os_str().is_empty()),
            ("tls.revoked", tls.revoked.as_os_str().is_empty()),
            ("tls.plain_until", tls.plain_until.is_empty()),
        ];
        for (key, is_empty) in others {
            let why = "has no effect without tls.cert: name the certificate too";
            self.require(key, is_empty || tls.is_on(), why);
        }
    }

    /// Checks a client's TLS settings. A client may have only the CA, and authenticate with a token.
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

    /// Checks the advertised `address` of the setting `key`. If it is empty, it defaults to `from`, the value of the
    /// setting `from_key`, which then must not be a wildcard.
    pub fn advertised(&mut self, key: &str, address: &str, from_key: &str, from: &str) {
        if !address.is_empty() {
            match split_address(address) {
                Err(why) => self.report(key, Some(&why)),
                Ok((_, 0)) => {
                    self.report(key, Some(&"needs a port that others can reach".to_string()))
                }
                Ok(_) => {}
            }
            return;
        }
        let why = format!(
            "has to be set, because others cannot reach this process at {from_key} = {from}"
        );
        self.require(key, !is_unspecified(from), &why);
    }

    /// Checks the address of the trace receiver, if one is set.
    pub fn otlp(&mut self, receiver: &str) {
        let address = receiver.strip_prefix("http://");
        let address = address.map(|address| address.strip_suffix('/').unwrap_or(address));
        let is_valid = address.is_some_and(|address| check_remote_address(address).is_ok());
        let message = format!(
            "'{receiver}': write http://host:port, as in http://127.0.0.1:4317; for TLS, let a collector there forward the traces"
        );
        self.require("tracing.otlp", receiver.is_empty() || is_valid, &message);
    }

    pub fn log(&mut self, log: &LogSettings) {
        self.one_of("log.format", &log.format, &["text", "json"]);
        if let Err(error) = log.level.parse::<tracing_subscriber::filter::Targets>() {
            let why = format!(
                "'{}': {error}; write error, warn, info, debug or trace",
                log.level
            );
            self.report("log.level", Some(&why));
        }
    }
}
