//! A cluster of etcd as a system under test: how its members are started, whether they are one, who leads.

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

/// How long members may take until they are a cluster.
const START_LIMIT: Duration = Duration::from_secs(60);
const ASK_EVERY: Duration = Duration::from_millis(100);
/// How long a fault waits for somebody to lead: a member that was cut off and comes back makes etcd 3.4 elect again.
const ELECTION_LIMIT: Duration = Duration::from_secs(5);
/// Of the harness's own questions.
const QUESTION_LIMIT: Duration = Duration::from_secs(2);

pub struct Etcd {
    pub binary: PathBuf,
    pub members: usize,
    pub interface: Interface,
    /// Reads are answered by one member, without asking the others.
    pub serializable: bool,
    /// Once the harness has told where members run.
    pub reached: OnceLock<Members>,
}

impl Etcd {
    fn reached(&self) -> anyhow::Result<&Members> {
        self.reached.get().context("the cluster was not prepared")
    }

    fn channels(&self) -> anyhow::Result<&[Channel]> {
        Ok(self.reached()?.channels())
    }

    /// What each member says of itself.
    async fn statuses(&self) -> anyhow::Result<Vec<Result<StatusResponse, String>>> {
        let asked = self.channels()?.iter().map(|channel| async {
            let mut member = MaintenanceClient::new(channel.clone());
            let asked = timeout(QUESTION_LIMIT, member.status(StatusRequest {})).await;
            match asked {
                Ok(Ok(status)) => Ok(status.into_inner()),
                Ok(Err(status)) => Err(status.message().to_string()),
                Err(_) => Err("no answer".to_string()),
            }
        });
        Ok(join_all(asked).await)
    }

    /// Who leads, in which term, when all follow it and none lags behind.
    async fn is_healthy(&self) -> Result<String, String> {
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

    /// The one that says so of itself in the highest term: an old leader that was cut off does not know yet.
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
        let (_, leader) = leader.context("nobody says that it leads")?;
        Ok((leader, ids))
    }

    async fn transfer(&self, pick: u64) -> Result<String, ChangeError> {
        let no = |error: anyhow::Error| ChangeError::Refused(format!("{error:#}"));
        let (leader, ids) = self.leader().await.map_err(no)?;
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
        let channel = &self.channels().map_err(no)?[leader];
        let mut leader = MaintenanceClient::new(channel.clone());
        let asked = leader.move_leader(MoveLeaderRequest { target_id: to });
        match timeout(QUESTION_LIMIT, asked).await {
            Ok(Ok(_)) => Ok(format!("etcd-{} leads", member + 1)),
            Ok(Err(status)) => Err(ChangeError::Unknown(status.message().to_string())),
            Err(_) => Err(ChangeError::Unknown("no answer".to_string())),
        }
    }

    /// The hashes of all that the members have, as of the same revision.
    async fn copies_agree(&self) -> anyhow::Result<Vec<String>> {
        let revisions = self.statuses().await?.into_iter();
        let revision = |status: Result<StatusResponse, String>| Some(status.ok()?.header?.revision);
        let revision = revisions.filter_map(revision).min();
        let revision = revision.context("no member says how far it is")?;
        let mut hashes = Vec::new();
        for channel in self.channels()? {
            let mut member = MaintenanceClient::new(channel.clone());
            let asked = member.hash_kv(HashKvRequest { revision });
            hashes.push(timeout(QUESTION_LIMIT, asked).await??.get_ref().hash);
        }
        match hashes.windows(2).all(|two| two[0] == two[1]) {
            true => Ok(Vec::new()),
            false => Ok(vec![format!(
                "the members differ at revision {revision}: {hashes:?}"
            )]),
        }
    }

    fn client_of(&self, number: usize, serializable: bool) -> anyhow::Result<Box<dyn Client>> {
        Ok(self.reached()?.client(number, self.interface, serializable))
    }
}

fn name(member: usize) -> String {
    format!("etcd-{}", member + 1)
}

/// Of what others, clients and members, ask it; the harness gives every member ten ports of its own.
fn for_clients(host: &Host) -> String {
    format!("http://{}:{}", host.address, host.port)
}

fn for_members(host: &Host) -> String {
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
        let all = hosts.iter().enumerate();
        let all: Vec<String> = all
            .map(|(member, host)| format!("{}={}", name(member), for_members(host)))
            .collect();
        let arguments = [
            format!("--name={}", name(member)),
            format!("--data-dir={}", host.folder.display()),
            format!("--listen-client-urls={}", for_clients(host)),
            format!("--advertise-client-urls={}", for_clients(host)),
            format!("--listen-peer-urls={}", for_members(host)),
            format!("--initial-advertise-peer-urls={}", for_members(host)),
            format!("--initial-cluster={}", all.join(",")),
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
            if self.reached.set(Members::at(&hosts)?).is_err() {
                bail!("prepared twice");
            }
            let until = Instant::now() + START_LIMIT;
            while let Err(waits) = self.is_healthy().await {
                if Instant::now() >= until {
                    bail!("the cluster does not get ready: {waits}");
                }
                sleep(ASK_EVERY).await;
            }
            Ok(())
        })
    }

    fn healthy(&self) -> BoxFuture<'_, Result<String, String>> {
        Box::pin(self.is_healthy())
    }

    fn client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(async move { self.client_of(number, self.serializable) })
    }

    fn final_client(&self, number: usize) -> BoxFuture<'_, anyhow::Result<Box<dyn Client>>> {
        Box::pin(async move { self.client_of(number, false) })
    }

    /// Its leader decides and serves, so it is both.
    fn holders(&self, _role: Role) -> BoxFuture<'_, anyhow::Result<Vec<usize>>> {
        Box::pin(async move {
            let until = Instant::now() + ELECTION_LIMIT;
            loop {
                match self.leader().await {
                    Ok((leader, _)) => return Ok(vec![leader]),
                    Err(nobody) if Instant::now() >= until => return Err(nobody),
                    Err(_) => sleep(ASK_EVERY).await,
                }
            }
        })
    }

    fn change(&self, change: Change) -> BoxFuture<'_, Result<String, ChangeError>> {
        match change {
            Change::Transfer { pick } => Box::pin(self.transfer(pick)),
            other => Box::pin(async move {
                Err(ChangeError::Refused(format!(
                    "etcd has no such thing: {other:?}"
                )))
            }),
        }
    }

    fn inspect(&self) -> BoxFuture<'_, anyhow::Result<Vec<String>>> {
        Box::pin(self.copies_agree())
    }
}
