//! Permissions for processes that have no copy of the tables (relays and agents). Such a process polls the cluster's
//! grants with its own certificate, and caches them in its directory, so that they also apply while the cluster is
//! unreachable. A relay's settings may instead name the only clients that it serves.

use bytes::Bytes;
use prost::Message;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;
use understudy_client::{Client, Settings};
use understudy_proto::Revision;
use understudy_proto::scope::Scope as Keys;
use understudy_proto::v1::ListGrantsResponse;
use understudy_protocol::tables::access::{AccessTable, AccessUpdate, Grant, Right, Scope};
use understudy_runtime::access::Access;
use understudy_runtime::admin::Admin;
use understudy_runtime::tls::Tls;
use understudy_wire::grants::to_grant;

/// The polling interval, which is about the time that a change of the grants takes to apply here.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The name of the health condition that reports why the grants cannot be fetched.
const CONDITION: &str = "grants";
/// The length of the cache file's header, a CRC-32C of the rest.
const CHECKSUM_BYTES: usize = 4;

/// Returns a table in which only `names` may read the relay's keys.
pub fn only_for(names: &[String], namespace: &str, keys: &Keys) -> AccessTable {
    let grant = |name: &String, prefix: &Bytes| Grant {
        name: name.clone(),
        right: Right::Read,
        scope: Scope::Namespace {
            name: namespace.to_string(),
            prefix: prefix.clone(),
        },
    };
    let prefixes = keys.prefixes();
    let all = names
        .iter()
        .flat_map(|name| prefixes.iter().map(move |prefix| grant(name, prefix)));
    table(true, all, Revision(1))
}

fn table(enforced: bool, grants: impl Iterator<Item = Grant>, revision: Revision) -> AccessTable {
    let mut table = AccessTable::default();
    table.apply(&AccessUpdate::Switched(enforced), revision);
    for grant in grants {
        table.apply(&AccessUpdate::Granted(grant), revision);
    }
    table
}

/// The feature that a process refuses to provide until it knows the grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withheld {
    /// The whole service, as for a relay.
    Service,
    /// The status, as for an agent.
    Status,
}

/// Polls the managers for the grants, and applies them.
pub struct GrantsPoller {
    client: Client,
    access: Access,
    admin: Admin,
    file: PathBuf,
    /// The contents of the cache file.
    cached: Option<ListGrantsResponse>,
    withheld: Withheld,
}

/// Creates the poller of an agent, whose status is subject to the grants. `managers` are public addresses.
pub async fn for_agent(
    managers: &[String],
    tls: Tls,
    access: Access,
    admin: Admin,
    dir: &Path,
) -> Result<GrantsPoller, String> {
    access.expect_tables(Duration::ZERO);
    let settings = Settings {
        tls: Some(tls),
        ..Settings::default()
    };
    let client = Client::connect_with(managers, settings).await;
    let client = client.map_err(|error| error.to_string())?;
    let withheld = Withheld::Status;
    Ok(GrantsPoller::new(client, access, admin, dir, withheld))
}

impl GrantsPoller {
    /// Starts with the cached grants of an earlier run, if they are readable.
    pub fn new(
        client: Client,
        access: Access,
        admin: Admin,
        dir: &Path,
        withheld: Withheld,
    ) -> GrantsPoller {
        let file = dir.join("grants");
        let cached = read(&file);
        let poller = GrantsPoller {
            client,
            access,
            admin,
            file,
            cached,
            withheld,
        };
        match &poller.cached {
            Some(grants) => poller.apply(grants),
            None => poller.report_failure("they have not been fetched yet"),
        }
        poller
    }

    /// Polls for as long as the process runs.
    pub async fn follow(mut self) {
        loop {
            match self.client.cluster().grants(None).await {
                Ok(grants) => {
                    self.admin.clear(CONDITION);
                    if self.cached.as_ref() != Some(&grants) {
                        self.apply(&grants);
                        if let Err(error) = write(&self.file, &grants) {
                            let file = self.file.display();
                            tracing::warn!(%file, %error, "failed to write the grants cache file");
                        }
                        self.cached = Some(grants);
                    }
                }
                Err(error) => self.report_failure(&error.to_string()),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn apply(&self, grants: &ListGrantsResponse) {
        // Grants of a newer release that cannot be parsed are ignored, and so allow nothing.
        let parsed = grants.grants.iter().cloned().map(to_grant);
        let parsed = parsed.filter_map(Result::ok);
        let table = table(grants.on, parsed, Revision(grants.revision));
        self.access.update(&table);
    }

    /// Sets the health condition that explains why the grants are outdated or unknown.
    fn report_failure(&self, why: &str) {
        match (&self.cached, self.withheld) {
            (Some(_), _) => self.admin.set_warning(
                CONDITION,
                format!("using cached grants, because new ones cannot be fetched: {why}"),
            ),
            (None, Withheld::Status) => self.admin.set_warning(
                CONDITION,
                format!(
                    "only admins and the cluster's own processes can see the status until the grants are known: {why}"
                ),
            ),
            (None, Withheld::Service) => self.admin.set_blocking(
                CONDITION,
                format!(
                    "no client is served until the cluster's grants are known: {why}; alternatively, list the allowed clients in serve_to"
                ),
            ),
        }
    }
}

fn read(file: &Path) -> Option<ListGrantsResponse> {
    let bytes = fs::read(file).ok()?;
    let (sum, payload) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
    let intact = u32::from_be_bytes(*sum) == crc32c::crc32c(payload);
    intact.then(|| ListGrantsResponse::decode(payload).ok())?
}

fn write(file: &Path, grants: &ListGrantsResponse) -> io::Result<()> {
    let payload = grants.encode_to_vec();
    let temporary = file.with_extension("new");
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(true).mode(0o600);
    let mut out = options.open(&temporary)?;
    out.write_all(&crc32c::crc32c(&payload).to_be_bytes())?;
    out.write_all(&payload)?;
    out.sync_all()?;
    fs::rename(&temporary, file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use understudy_proto::v1::subscribe_request::Begin;

    fn may(access: &Access, name: &str, prefix: &'static str) -> bool {
        let begin = Begin {
            namespace: "config".to_string(),
            scope: vec![prefix.into()],
            ..Begin::default()
        };
        access.client(name).check(&begin).is_ok()
    }

    #[test]
    fn only_named_clients_may_read_the_relays_keys() {
        let keys = Keys::new(["all/".into(), "host/".into()]).unwrap();
        let access = Access::default();
        access.expect_tables(Duration::ZERO);
        access.update(&only_for(&["web-1".to_string()], "config", &keys));
        assert!(may(&access, "web-1", "all/") && may(&access, "web-1", "host/web-1/"));
        assert!(!may(&access, "web-1", "") && !may(&access, "web-2", "all/"));
    }

    #[tokio::test]
    async fn cached_grants_apply_without_managers_and_a_corrupt_cache_grants_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let read_all = Grant {
            name: "web-1".to_string(),
            right: Right::Read,
            scope: Scope::AllNamespaces,
        };
        let grants = ListGrantsResponse {
            on: true,
            grants: vec![understudy_wire::grants::grant(&read_all)],
            revision: 7,
        };
        let file = dir.path().join("grants");
        write(&file, &grants).unwrap();
        let start = async || {
            let client = Client::connect(["127.0.0.1:1"]).await.unwrap();
            let access = Access::default();
            access.expect_tables(Duration::ZERO);
            let (admin, withheld) = (Admin::default(), Withheld::Service);
            GrantsPoller::new(client, access.clone(), admin, dir.path(), withheld);
            access
        };
        let access = start().await;
        assert!(may(&access, "web-1", "") && !may(&access, "web-2", ""));
        let mut damaged = fs::read(&file).unwrap();
        *damaged.last_mut().unwrap() ^= 1;
        fs::write(&file, damaged).unwrap();
        assert!(!may(&start().await, "web-1", ""));
    }
}
