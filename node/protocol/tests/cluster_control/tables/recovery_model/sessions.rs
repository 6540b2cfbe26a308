//! Models client sessions. A store deletes a client's dedup entries when it sees that the session is closed. If the
//! tables ever accepted that client again, a retried request would run twice.

use super::store::Store;
use super::world::World;
use understudy_proto::ids::ClientId;
use understudy_proto::limits::CLIENT_ID_FUTURE_MS;
use understudy_protocol::tables::clock::{ClockLead, record_lead};
use understudy_protocol::tables::{Command, SessionState, Tables};

impl Store {
    pub fn forget_closed_sessions(&mut self, tables: &Tables) {
        for (client, session) in tables.sessions() {
            if session.state == SessionState::Closed && self.forgotten.insert(*client) {
                self.forgot_by = tables.revision();
            }
        }
    }
}

impl World {
    /// Opens a session for a client whose clock may be ahead, and usually closes some session.
    pub fn use_session(&mut self) -> Option<()> {
        self.now_ms += 10;
        self.managers.clock(self.now_ms).ok()?;
        self.run(record_lead(0));
        let ahead_ms = self.pick(&[0, CLIENT_ID_FUTURE_MS])?;
        let client = ClientId::from_parts(self.now_ms + ahead_ms, 1);
        self.run(Command::RegisterSession { client });
        if self.rng.percent(70) {
            let clients: Vec<ClientId> = self.tables().sessions().keys().copied().collect();
            let client = self.pick(&clients)?;
            self.run(Command::CloseSession { client });
        }
        Some(())
    }

    pub fn check_sessions(&mut self) {
        let tables = self.tables();
        let is_accepted = |client: &&ClientId| match tables.session(**client) {
            Some(session) => session.state == SessionState::Open,
            None => client.unix_ms() > tables.registration_floor_ms(),
        };
        let mut forgotten = self.stores.iter().flat_map(|it| &it.forgotten);
        if let Some(client) = forgotten.find(is_accepted) {
            return self.fail("(h)", format!("requests of {client} can run twice"));
        }
        if tables.clock_lead() != ClockLead::Unknown {
            return self.fail("(c)", "objects expire before their time".to_string());
        }
        if (tables.sessions().values()).any(|it| it.state == SessionState::Open) {
            self.reached.insert("a session survives a recovery");
        }
    }
}
