//! Tracks open connections, and closes those that are no longer allowed: the peer's certificate has expired or is no
//! longer trusted, or the connection is plain text and the migration period is over.

use super::certificate::{Certificate, OutOfTime, Role, date};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::oneshot;

#[derive(Default)]
pub(super) struct OpenConnections {
    next_id: u64,
    connections: HashMap<u64, Connection>,
}

struct Connection {
    /// `None`: plain text.
    certificate: Option<Arc<Certificate>>,
    /// The generation of the files that the certificate was last verified against. 0 if not verified since the
    /// handshake.
    verified: u64,
    /// Sends the reason for closing the connection.
    end: oneshot::Sender<String>,
}

impl OpenConnections {
    /// Registers a connection. Returns its id, and a receiver for the reason to close it.
    pub fn add(
        &mut self,
        certificate: Option<Arc<Certificate>>,
    ) -> (u64, oneshot::Receiver<String>) {
        let (end, ended) = oneshot::channel();
        let id = self.next_id;
        self.next_id += 1;
        let connection = Connection {
            certificate,
            verified: 0,
            end,
        };
        self.connections.insert(id, connection);
        (id, ended)
    }

    pub fn remove(&mut self, id: u64) {
        self.connections.remove(&id);
    }

    /// Returns the connections that were not verified against this generation of the files, and marks them as verified.
    pub fn take_unverified(&mut self, generation: u64) -> Vec<(u64, Arc<Certificate>)> {
        let mut unverified = Vec::new();
        for (id, connection) in &mut self.connections {
            if let Some(certificate) = &connection.certificate
                && connection.verified != generation
            {
                connection.verified = generation;
                unverified.push((*id, certificate.clone()));
            }
        }
        unverified
    }

    pub fn close(&mut self, id: u64, why: String) {
        if let Some(connection) = self.connections.remove(&id) {
            // The owner may be about to drop the connection.
            let _ = connection.end.send(why);
        }
    }

    /// Closes connections whose certificate or plain-text period has expired. A certificate that is not valid yet is
    /// ignored, so that turning the clock back closes nothing.
    pub fn close_expired(&mut self, plain_expired: bool) {
        let why = |connection: &Connection| match &connection.certificate {
            None => plain_expired.then(|| "the time for plain text is over".to_string()),
            Some(peer) => match peer.out_of_time() {
                Some(OutOfTime::Expired(until)) => {
                    let (whose, until) = (peer.whose(), date(until));
                    Some(format!("the certificate of {whose} expired at {until}"))
                }
                _ => None,
            },
        };
        let expired = self.connections.iter();
        let expired = expired.filter_map(|(id, connection)| Some((*id, why(connection)?)));
        let expired: Vec<(u64, String)> = expired.collect();
        for (id, why) in expired {
            self.close(id, why);
        }
    }

    /// Closes the connections to other members after this member's certificate was renewed. These connections never end
    /// by themselves, so the peers would keep seeing the old certificate. Members reconnect at once. Clients stay
    /// connected, because their calls may be long.
    pub fn close_to_members(&mut self, own: Option<Certificate>) {
        if !own.is_some_and(|own| is_member(&own)) {
            return;
        }
        let members = self.connections.iter().filter(|(_, connection)| {
            let certificate = connection.certificate.as_deref();
            certificate.is_some_and(is_member)
        });
        let members: Vec<u64> = members.map(|(id, _)| *id).collect();
        for id in members {
            self.close(id, "the local certificate was replaced".to_string());
        }
    }

    /// Returns the newest certificate of each peer. After a renewal, older connections may still have the old one.
    pub fn newest(&self) -> Vec<Certificate> {
        let mut newest: BTreeMap<String, &Certificate> = BTreeMap::new();
        let connections = self.connections.values();
        for certificate in connections.filter_map(|connection| connection.certificate.as_deref()) {
            let known = newest.entry(certificate.whose()).or_insert(certificate);
            if known.until < certificate.until {
                *known = certificate;
            }
        }
        newest.into_values().cloned().collect()
    }
}

fn is_member(certificate: &Certificate) -> bool {
    let is_member_role = |role: &Role| matches!(role, Role::Manager | Role::Node | Role::Agent);
    certificate.roles.iter().any(is_member_role)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    /// Creates a certificate that is valid between these times, in seconds from now.
    fn certificate(name: &str, from: i64, until: i64) -> Certificate {
        let at = |seconds: i64| {
            let length = Duration::from_secs(seconds.unsigned_abs());
            match seconds < 0 {
                true => SystemTime::now() - length,
                false => SystemTime::now() + length,
            }
        };
        Certificate {
            name: name.to_string(),
            roles: vec![Role::Client],
            hosts: Vec::new(),
            serial: format!("{name}{until}"),
            from: at(from),
            until: at(until),
            issuer: String::new(),
            for_servers: false,
            is_ca: false,
            chain: Vec::new(),
        }
    }

    #[test]
    fn only_expired_or_untrusted_connections_are_closed() {
        let mut open = OpenConnections::default();
        let mut add = |id, certificate: Option<Certificate>| {
            let (end, ended) = oneshot::channel();
            let connection = Connection {
                certificate: certificate.map(Arc::new),
                verified: 0,
                end,
            };
            open.connections.insert(id, connection);
            ended
        };
        let mut good = add(1, Some(certificate("a", -1_000, 1_000)));
        let mut renewed = add(2, Some(certificate("a", -1_000, 2_000)));
        let mut over = add(3, Some(certificate("b", -1_000, -100)));
        let mut clock_set_back = add(4, Some(certificate("c", 500, 1_000)));
        let mut plain = add(5, None);
        let newest = open.newest();
        let of_a = newest.iter().find(|certificate| certificate.name == "a");
        assert_eq!(of_a.unwrap().serial, "a2000");

        open.close_expired(false);
        let why = over.try_recv().unwrap();
        assert!(why.starts_with("the certificate of client b expired at"));
        assert!(plain.try_recv().is_err());
        open.close_expired(true);
        assert!(plain.try_recv().is_ok());

        let mut member = certificate("n", -1_000, 1_000);
        member.roles = vec![Role::Node];
        let (end, mut of_member) = oneshot::channel();
        let connection = Connection {
            certificate: Some(Arc::new(member.clone())),
            verified: 0,
            end,
        };
        open.connections.insert(6, connection);
        open.close_to_members(Some(certificate("a client", 0, 1)));
        assert!(of_member.try_recv().is_err());
        open.close_to_members(Some(member));
        assert!(of_member.try_recv().is_ok() && good.try_recv().is_err());

        assert_eq!(
            open.take_unverified(1).len(),
            3,
            "each once for the same files"
        );
        assert!(open.take_unverified(1).is_empty());
        assert_eq!(open.take_unverified(2).len(), 3);
        open.close(1, "it was revoked".to_string());
        assert_eq!(good.try_recv().unwrap(), "it was revoked");
        assert!(renewed.try_recv().is_err() && clock_set_back.try_recv().is_err());
    }
}
