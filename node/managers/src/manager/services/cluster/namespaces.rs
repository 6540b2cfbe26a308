//! Creates, alters, grows and looks up namespaces.

use super::super::tables::{TablesAccess, has_strict_tables, unexpected, unknown_namespace};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use understudy_proto::failure::{Failure, Reason};
use understudy_proto::limits;
use understudy_proto::v1::{
    AlterNamespaceRequest, CreateNamespaceRequest, GrowNamespaceRequest, NamespaceInfo,
    NamespacePolicy, RequestId,
};
use understudy_protocol::features::{Feature, FeatureLevel};
use understudy_protocol::tables::{
    Command, CommandResponse, GrowthStep, Namespace, NamespaceSettings, Refusal, Tables,
};
use understudy_wire::tables::{namespace, namespace_change, namespace_settings};

/// How long a request waits for a feature level. A new cluster raises its level shortly after it starts.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(3);
const LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Namespaces<'a>(pub &'a TablesAccess);

impl Namespaces<'_> {
    pub async fn create(
        &self,
        req: CreateNamespaceRequest,
        timeout: Duration,
    ) -> Result<NamespaceInfo, Failure> {
        if let Err(full) = crate::manager::disk_reserve::check(&self.0.group)
            && self.find(&req.name, timeout).await.is_err()
        {
            return Err(full);
        }
        let policy = req.policy.unwrap_or_default();
        let settings = namespace_settings(&policy, NamespaceSettings::default());
        self.check_level(&settings, timeout).await?;
        let shards = if policy.shards == 0 {
            limits::SHARDS_PER_NAMESPACE_DEFAULT
        } else {
            policy.shards
        };
        let command = Command::CreateNamespace {
            name: req.name.clone(),
            shards,
            settings: settings.clone(),
        };
        let refusal = match self.run(req.request_id, command, timeout).await? {
            Ok(created) => return Ok(namespace(&created, 0)),
            Err(refusal) => refusal,
        };
        if req.if_not_exists && matches!(refusal, Refusal::AlreadyExists { .. }) {
            let existing = self.find(&req.name, timeout).await?;
            if existing.settings == settings && existing.shards == shards {
                return Ok(self.info(&existing, timeout).await);
            }
        }
        Err(Failure::from(refusal))
    }

    pub async fn alter(
        &self,
        req: AlterNamespaceRequest,
        timeout: Duration,
    ) -> Result<NamespaceInfo, Failure> {
        let policy = req.policy.unwrap_or_default();
        if let Some(grow) = req.grow {
            if (NamespacePolicy {
                shards: 0,
                ..policy
            }) != NamespacePolicy::default()
            {
                let why = "a request with `grow` changes no other setting";
                return Err(Failure::field("policy", why));
            }
            return self.grow(req.request_id, req.name, grow, timeout).await;
        }
        let old = self.find(&req.name, timeout).await?;
        if policy.shards != 0 && policy.shards != old.shards {
            return Err(Failure::field(
                "policy.shards",
                "the number of shards changes only with the field `grow`",
            ));
        }
        let new = namespace_settings(&policy, old.settings.clone());
        if new.mode != old.settings.mode {
            let needed = Feature::ModeChanges.level();
            self.wait_for_level(needed, "changing the mode", timeout)
                .await?;
        }
        self.check_level(&new, timeout).await?;
        let view = self.0.group.stale()?;
        let mut change = namespace_change(&policy);
        if !view.with(|tables| tables.may_use(Feature::Expiry)) {
            // The field can only be false here, which changes nothing. A caller may have copied it from a response.
            change.expiry_paused = None;
        }
        if !view.with(|tables| tables.may_use(Feature::Transactions)) {
            // Likewise.
            change.transactions = None;
        }
        if !view.with(|tables| tables.may_use(Feature::ModeChanges)) {
            // Likewise, this can only be the current mode.
            change.mode = None;
        }
        // Older managers only know `AlterNamespace`, which carries all settings. With either command, a retry under the
        // same request id builds the same command, even after the first attempt has taken effect.
        let is_supported = view.with(has_strict_tables);
        let command = match is_supported {
            true => Command::ChangeNamespace {
                name: req.name,
                change,
            },
            false => Command::AlterNamespace {
                name: req.name,
                revision: None,
                settings: new,
            },
        };
        let altered = self.run(req.request_id, command, timeout).await?;
        Ok(self.info(&altered?, timeout).await)
    }

    async fn grow(
        &self,
        id: Option<RequestId>,
        name: String,
        req: GrowNamespaceRequest,
        timeout: Duration,
    ) -> Result<NamespaceInfo, Failure> {
        let shards = req.shards;
        if req.cancel && (shards != 0 || req.dry_run) {
            let why = "cancel excludes shards and dry_run";
            return Err(Failure::field("cancel", why));
        }
        self.wait_for_level(Feature::Growth.level(), "growing a namespace", timeout)
            .await?;
        if req.dry_run {
            let view = self.0.group.read(timeout).await?;
            let (may_separate, as_if) = (req.separate_keys, req.with_transactions);
            view.with(|tables| tables.check_growth_as_if(&name, shards, may_separate, as_if))?;
            return Ok(self.info(&self.find(&name, timeout).await?, timeout).await);
        }
        let step = match req.cancel {
            true => GrowthStep::Cancel { name, only: None },
            false => {
                crate::manager::disk_reserve::check(&self.0.group)?;
                GrowthStep::Begin {
                    name,
                    shards,
                    may_separate_keys: req.separate_keys,
                }
            }
        };
        let row = self.run(id, Command::Grow(step), timeout).await?;
        Ok(self.info(&row?, timeout).await)
    }

    pub async fn find(&self, name: &str, timeout: Duration) -> Result<Namespace, Failure> {
        let view = self.0.group.read(timeout).await?;
        let row = view.with(|tables| tables.namespace_by_name(name).cloned());
        row.ok_or_else(|| unknown_namespace(name))
    }

    /// Builds the response to a command that has succeeded, and so must not fail. If the current tables cannot be read,
    /// no shard counts as being in the namespace's mode.
    async fn info(&self, row: &Namespace, timeout: Duration) -> NamespaceInfo {
        let view = self.0.group.read(timeout / 2).await;
        let changing = view.map(|view| view.with(|tables| tables.shards_changing_mode(row)));
        namespace(row, changing.unwrap_or(row.shards))
    }

    /// Checks that every member can read the settings, so that no command is proposed that an older manager could not
    /// apply.
    async fn check_level(
        &self,
        settings: &NamespaceSettings,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let what = match (settings.transactions, settings.expiry_paused) {
            (true, _) => "turning on transactions across shards",
            (false, true) => "pausing expiry",
            (false, false) => "the cut-off policy merge",
        };
        self.wait_for_level(settings.required_level(), what, timeout)
            .await
    }

    async fn wait_for_level(
        &self,
        needed: FeatureLevel,
        what: &str,
        timeout: Duration,
    ) -> Result<(), Failure> {
        if needed == FeatureLevel::RELEASED {
            return Ok(());
        }
        let until = Instant::now() + LEVEL_TIMEOUT.min(timeout / 2);
        loop {
            let view = self.0.group.read(timeout).await?;
            let current = view.with(Tables::feature_level);
            if current >= needed {
                return Ok(());
            }
            let is_capped = view
                .with(Tables::feature_level_max)
                .is_some_and(|max| max < needed);
            if is_capped || Instant::now() >= until {
                let why = format!(
                    "{what} needs feature level {needed}, and the cluster has {current}: `understudy cluster status` says what it waits for"
                );
                return Err(Failure::no(Reason::NotAllowed, why));
            }
            sleep(LEVEL_POLL_INTERVAL).await;
        }
    }

    async fn run(
        &self,
        id: Option<RequestId>,
        command: Command,
        timeout: Duration,
    ) -> Result<Result<Namespace, Refusal>, Failure> {
        match self.0.run(id, command, timeout).await? {
            Ok(CommandResponse::Namespace(row)) => Ok(Ok(*row)),
            Ok(other) => Err(unexpected(&other)),
            Err(refusal) => Ok(Err(refusal)),
        }
    }
}
