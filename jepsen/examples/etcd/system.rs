//! An etcd cluster as a system under test: how to start its members, check its health, and find its leader.

use anyhow::{Context, bail};
use futures::future::{BoxFuture, join_all};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use understudy_etcd::messages::etcdserverpb::maintenance_client::MaintenanceClient;
use understudy_etcd::messages::etcdserverpb::{
    HashKvRequest, MoveLeaderRequest, StatusRequest, StatusResponse,
};
use understudy_jepsen::live::etcd::Members;
use understudy_jepsen::live::process::Start;
use understudy_jepsen::live::system::{
    Change, ChangeError, Client, Durability, Guarantees, Host, Member, ReadGuarantee, Role, System,
};
use understudy_jepsen::live::workload::Interface;

/// The timeout for the members to form a cluster.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time that a fault waits for a leader. In etcd 3.4, a partitioned member that rejoins causes a new election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the harness's own requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Etcd {
    pub binary: PathBuf,
    pub members: usize,
    pub interface: Interface,
    /// One member serves a read without consulting the others.
    pub serializable: bool,
    /// The connections to the members. Set by `prepare`, when their addresses are known.
    pub connections: OnceLock<Members>,
}

impl Etcd {
    fn connections(&self) -> anyhow::Result<&Members> {
        self.connections
            .get()
            .context("the cluster was not prepared")
    }

    fn channels(&self) -> anyhow::Result<&[Channel]> {
        Ok(self.connections()?.channels())
    }

    /// Requests the status of each member.
    async fn statuses(&self) -> anyhow::Result<Vec<Result<StatusResponse, String>>> {
        let requests = self.channels()?.iter().map(|channel| async {
            let mut member = MaintenanceClient::new(channel.clone());
            let response = timeout(REQUEST_TIMEOUT, member.status(StatusRequest {})).await;
            match response {
                Ok(Ok(status)) => Ok(status.into_inner()),
                Ok(Err(status)) => Err(status.message().to_string()),
                Err(_) => Err("no answer".to_string()),
            }
        });
        Ok(join_all(requests).await)
    }

    /// Returns the leader and its term if all members follow it and none lags. Otherwise returns the problem.
    async fn check_health(&self) -> Result<String, String> {
        let statuses = self.statuses().await.map_err(|error| error.to_string())?;
        let mut first: Option<StatusResponse> = None;
        for (number, status) in (1..).zip(statuses) {
            let status = status.map_err(|why| format!("etcd-{number}: {why}"))?;
            if let Some(error) = status.errors.first() {
                return Err(format!("etcd-{number} reports {error}"));
            }
            if status.leader == 0 {
                return Err(format!("etcd-{number} knows no leader"));
            }
            match &first {
                None => first = Some(status),
                Some(first)
                    if (status.leader, status.raft_term) != (first.leader, first.raft_term) =>
                {
                    return Err(format!("etcd-{number} follows another leader than etcd-1"));
                }
                Some(first) if status.raft_applied_index != first.raft_applied_index => {
                    return Err(format!(
                        "etcd-{number} applied {}, etcd-1 {}",
                        status.raft_applied_index, first.raft_applied_index
                    ));
                }
                Some(_) => {}
            }
        }
        let first = first.ok_or("there are no members")?;
        Ok(format!(
            "leader {:x} in term {}",
            first.leader, first.raft_term
        ))
    }

    /// Returns the leader's index and all member ids. The highest term wins: a partitioned old leader still claims to
    /// lead.
    async fn leader(&self) -> anyhow::Result<(usize, Vec<Option<u64>>)> {
        let statuses = self.statuses().await?;
        let id = |status: &StatusResponse| status.header.as_ref().map(|header| header.member_id);
        let ids = statuses
            .iter()
            .map(|status| id(status.as_ref().ok()?))
            .collect();
        let leads = |(number, status): (usize, Result<StatusResponse, String>)| {
            let status = status.ok()?;
            (id(&status) == Some(status.leader)).then_some((status.raft_term, number))
        };
        let leader = statuses.into_iter().enumerate().filter_map(leads).max();
        let (_, leader) = leader.context("no member reports itself as leader")?;
        Ok((leader, ids))
    }

    async fn transfer(&self, pick: u64) -> Result<String, ChangeError> {
        let refused = |error: anyhow::Error| ChangeError::Refused(format!("{error:#}"));
        let (leader, ids) = self.leader().await.map_err(refused)?;
        let others = ids
            .iter()
            .enumerate()
            .filter(|(member, _)| *member != leader);
        let others: Vec<(usize, u64)> = others
            .filter_map(|(member, id)| Some((member, (*id)?)))
            .collect();
        if others.is_empty() {
            return Err(ChangeError::Refused("no other member answers".to_string()));
        }
        let (member, to) = others[pick as usize % others.len()];
        let channel = &self.channels().map_err(refused)?[leader];
        let mut leader = MaintenanceClient::new(channel.clone());
        let request = leader.move_leader(MoveLeaderRequest { target_id: to });
        match timeout(REQUEST_TIMEOUT, request).await {
            Ok(Ok(_)) => Ok(format!("etcd-{} leads", member + 1)),
            Ok(Err(status)) => Err(ChangeError::Unknown(status.message().to_string())),
            Err(_) => Err(ChangeError::Unknown("no answer".to_string())),
        }
    }

    /// Compares the members' data hashes at the same revision, and returns the differences.
    async fn compare_hashes(&self) -> anyhow::Result<Vec<String>> {
        let revisions = self.statuses().await?.into_iter();
        let revision = |status: Result<StatusResponse, String>| Some(status.ok()?.header?.revision);
        let revision = revisions.filter_map(revision).min();
        let revision = revision.context("no member reports its revision")?;
        let mut hashes = Vec::new();
        for channel in self.channels()? {
            let mut member = MaintenanceClient::new(channel.clone());
            let request = member.hash_kv(HashKvRequest { revision });
            hashes.push(timeout(REQUEST_TIMEOUT, request).await??.get_ref().hash);
        }
        match hashes.windows(2).all(|two| two[0] == two[1]) {
            true => Ok(Vec::new()),
            false => Ok(vec![format!(
                "the members differ at revision {revision}: {hashes:?}"
            )]),
        }
    }

    fn client_of(&self, number: usize, serializable: bool) -> anyhow::Result<Box<dyn Client>> {
        Ok(self
            .connections()?
            .client(number, self.interface, serializable))
    }
}

fn name(member: usize) -> String {
    format!("etcd-{}", member + 1)
}

/// The member's URL for clients. The harness gives every member ten ports, starting at `host.port`.
fn client_url(host: &Host) -> String {
    format!("http://{}:{}", host.address, host.port)
}

fn peer_url(host: &Host) -> String {
    format!("http://{}:{}", host.address, host.port + 1)
}

impl System for Etcd {
    fn members(&self) -> Vec<Member> {
        let members = (0..self.members).map(|member| Member {
            name: name(member),
            group: "etcd",
        });
        members.collect()
    }

    fn guarantees(&self) -> Guarantees {
        Guarantees {
            durability: Durability::Always,
            reads: match self.serializable {
                true => ReadGuarantee::Stale,
                false => ReadGuarantee::Latest,
            },
        }
    }

    fn start_of(&self, member: usize, hosts: &[Host]) -> Start {
        let host = &hosts[member];
        let peers = hosts.iter().enumerate();
        let peers: Vec<String> = peers
            .map(|(member, host)| format!("{}={}", name(member), peer_url(host)))
            .collect();
        let arguments = [
            format!("--name={}", name(member)),
            format!("--data-dir={}", host.folder.display()),
            format!("--listen-client-urls={}", client_url(host)),
            format!("--advertise-client-urls={}", client_url(host)),
            format!("--listen-peer-urls={}", peer_url(host)),
            format!("--initial-advertise-peer-urls={}", peer_url(host)),
            format!("--initial-cluster={}", peers.join(",")),
            "--logger=zap".to_string(),
            "--log-outputs=stderr".to_string(),
        ];
        Start {
            program: self.binary.clone(),
            arguments: arguments.to_vec(),
            environment: Vec::new(),
            log: host.log.clone(),
        }
    }

    fn prepare(self: Arc<Self>, hosts: Vec<Host>) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            if self.connections.set(Members::at(&hosts)?).is_err() {
                bail!("prepared twice");
            }
            let deadline = Instant::now() + START_TIMEOUT;
            while let Err(problem) = self.check_health().await {
                if Instant::now() >= deadline {
                    bail!("the cluster did not become ready: {problem}");
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
    }

    fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(self.check_health())
    }

    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(async move { self.client_of(number, self.serializable) })
    }

    fn final_client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(async move { self.client_of(number, false) })
    }

    /// etcd's leader both coordinates and serves data, so it holds every role.
    fn holders(&self, _role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
        Box::pin(async move {
            let deadline = Instant::now() + ELECTION_TIMEOUT;
            loop {
                match self.leader().await {
                    Ok((leader, _)) => return Ok(vec![leader]),
                    Err(error) if Instant::now() >= deadline => return Err(error),
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        })
    }

    fn change(&self, change: Change) -> BoxFuture<'_, Result<String, ChangeError>> {
        match change {
            Change::Transfer { pick } => Box::pin(self.transfer(pick)),
            other => Box::pin(async move {
                Err(ChangeError::Refused(format!(
                    "etcd does not support this change: {other:?}"
                )))
            }),
        }
    }

    fn inspect(&self) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(self.compare_hashes())
    }
}
