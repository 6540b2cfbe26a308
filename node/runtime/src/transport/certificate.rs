//! Watches a process's certificate: reloads it when its files change, and warns before it expires.

use crate::admin::Admin;
use crate::tls::{LOOK_EVERY, RENEW_WITHIN, Tls, date};
use prometheus_client::metrics::gauge::Gauge;
use time::OffsetDateTime;

/// The names of the conditions on the admin port.
const EXPIRY: &str = "certificate";
const FILES: &str = "certificate_files";
const HOSTS: &str = "certificate_hosts";

/// Starts the task that watches the certificate. `hosts` are the hosts at which others reach this process.
pub(super) fn follow(tls: Tls, hosts: Vec<String>, admin: Admin) {
    if let Some(until) = tls.plain_until() {
        let until = date(until);
        tracing::warn!(
            until,
            "tls.plain_until is set: the ports also accept plain text, without authentication"
        );
    }
    let expiry: Gauge = Gauge::default();
    admin.register(|registry| {
        registry.register(
            "certificate_ends_seconds",
            "Expiry time of this process's certificate, in seconds since 1970",
            expiry.clone(),
        );
    });
    tls.disable_auto_reload();
    tokio::spawn(async move {
        let mut cas = tls.cas();
        loop {
            report_expiry(&tls, &admin, &expiry);
            match missing_hosts(&tls, &hosts) {
                Some(why) => admin.set_warning(HOSTS, why),
                None => admin.clear(HOSTS),
            }
            tokio::time::sleep(LOOK_EVERY).await;
            let reloading = tls.clone();
            // Read on a blocking thread, because the disk may hang.
            let reloaded = tokio::task::spawn_blocking(move || reloading.look_again()).await;
            match reloaded {
                Ok(Ok(renewed)) => {
                    admin.clear(FILES);
                    if renewed && let Some(own) = tls.own() {
                        let until = date(own.until);
                        tracing::info!(until, "TLS certificate reloaded");
                    }
                    let old_cas = std::mem::replace(&mut cas, tls.cas());
                    if old_cas != cas {
                        let cas = cas.join(", ");
                        tracing::info!(cas, "trusted CAs changed");
                    }
                }
                Ok(Err(why)) => admin.set_warning(
                    FILES,
                    format!("{why}; the previously loaded files stay in use"),
                ),
                // The runtime is shutting down.
                Err(_) => return,
            }
        }
    });
}

/// Describes the problem if the certificate does not cover all of `hosts`.
pub(super) fn missing_hosts(tls: &Tls, hosts: &[String]) -> Option<String> {
    let own = tls.own()?;
    let lacking: Vec<&str> = hosts
        .iter()
        .map(String::as_str)
        .filter(|host| !own.is_for(host))
        .collect();
    if lacking.is_empty() {
        return None;
    }
    Some(format!(
        "{} is for {}, and others reach this process at {}: make it again with `understudy cert create-server {} {} --renew`",
        tls.files().certificate.display(),
        own.hosts.join(", "),
        lacking.join(", "),
        own.name,
        hosts.join(" ")
    ))
}

fn report_expiry(tls: &Tls, admin: &Admin, expiry: &Gauge) {
    let Some(own) = tls.own() else {
        return;
    };
    expiry.set(OffsetDateTime::from(own.until).unix_timestamp());
    if !own.ends_within(RENEW_WITHIN) {
        return admin.clear(EXPIRY);
    }
    let file = tls.files().certificate.display();
    let until = date(own.until);
    let ends = match own.out_of_time() {
        Some(_) => "ended",
        None => "ends",
    };
    let why = format!(
        "{file} {ends} at {until}: make another with `understudy cert create-server {} --renew`, and put it in its place",
        own.name
    );
    admin.set_warning(EXPIRY, why);
}
