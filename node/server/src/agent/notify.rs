//! Notifies systemd (`sd_notify`) that the agent is ready, stopping, or still alive.
//!
//! Each notification is one datagram to the socket that systemd names in the environment. Without that socket nothing
//! is sent. See sd_notify(3).

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The connection to the service manager, if there is one.
#[derive(Debug)]
pub struct Notifier {
    socket: Option<UnixDatagram>,
    /// The interval between watchdog notifications.
    watchdog: Option<Duration>,
}

impl Notifier {
    pub fn from_environment() -> Notifier {
        let path = std::env::var("NOTIFY_SOCKET").unwrap_or_default();
        let usec = std::env::var("WATCHDOG_USEC").ok();
        let usec: Option<u64> = usec.and_then(|usec| usec.parse().ok());
        let is_for_us =
            std::env::var("WATCHDOG_PID").map_or(true, |pid| pid == std::process::id().to_string());
        Notifier::new(&path, usec.filter(|_| is_for_us))
    }

    fn new(path: &str, watchdog_usec: Option<u64>) -> Notifier {
        let socket = match path {
            "" => None,
            path => connect(path)
                .inspect_err(|error| tracing::warn!(%error, "agent: cannot connect to systemd's NOTIFY_SOCKET"))
                .ok(),
        };
        let watchdog = watchdog_usec.filter(|usec| *usec > 0);
        Notifier {
            socket,
            // Notify twice per watchdog timeout, as systemd recommends.
            watchdog: watchdog.map(|usec| Duration::from_micros(usec) / 2),
        }
    }

    pub fn ready(&self) {
        self.notify("READY=1");
    }

    pub fn stopping(&self) {
        self.notify("STOPPING=1");
    }

    /// Sends watchdog notifications forever. Call this from the task that would hang if the agent hung.
    pub async fn feed_watchdog(&self) {
        let Some(interval) = self.watchdog else {
            return std::future::pending().await;
        };
        loop {
            self.notify("WATCHDOG=1");
            tokio::time::sleep(interval).await;
        }
    }

    fn notify(&self, word: &str) {
        let sent = self.socket.as_ref().map(|s| s.send(word.as_bytes()));
        if let Some(Err(error)) = sent {
            tracing::debug!(%error, word, "agent: failed to notify systemd");
        }
    }
}

/// Connects to a socket path, or to an abstract socket if the name begins with `@`.
fn connect(path: &str) -> std::io::Result<UnixDatagram> {
    let address = match path.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(path)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    // The agent's work never waits for systemd.
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn systemd_receives_each_notification_and_repeated_watchdog_pings() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        let notifier = Notifier::new(path.to_str().unwrap(), Some(40_000));
        let receive = || {
            let mut message = [0; 64];
            let length = systemd.recv(&mut message).unwrap();
            String::from_utf8_lossy(&message[..length]).into_owned()
        };
        notifier.ready();
        assert_eq!(receive(), "READY=1");
        let limit = Duration::from_millis(200);
        let _ = tokio::time::timeout(limit, notifier.feed_watchdog()).await;
        notifier.stopping();
        let messages: Vec<String> = std::iter::repeat_with(receive)
            .take_while(|message| message != "STOPPING=1")
            .collect();
        assert!(messages.len() >= 2, "{messages:?}");
        assert!(
            messages.iter().all(|message| message == "WATCHDOG=1"),
            "{messages:?}"
        );
    }

    #[test]
    fn nothing_is_sent_without_systemd() {
        let notifier = Notifier::new("", Some(0));
        assert!(notifier.socket.is_none() && notifier.watchdog.is_none());
        notifier.ready();
    }
}
