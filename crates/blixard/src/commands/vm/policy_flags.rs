//! Flags for the settings that a VM has by itself or from a policy: HA, replicas, backups and scheduled snapshots.

use blixard_api::{Client, PutDefinition};
use blixard_core::{
    BackupPolicy, FeatureLevel, Policy, PolicySetting, Retention, Rpo, Schedule, SnapshotPolicy,
    TargetName, VmDefinition,
};
use clap::Args;
use clap::builder::BoolishValueParser;

use crate::failure::Failure;
use crate::support::{output, values};

#[derive(Debug, Default, PartialEq, Args)]
pub(in crate::commands) struct PolicyFlags {
    /// Make scheduled backups to this target.
    #[arg(long, value_name = "TARGET")]
    backup: Option<TargetName>,
    /// Set the backup schedule: hourly, daily, weekly, monthly, on a day such as sun, or at an interval such as 6h. A
    /// time and its zone
    /// may follow, as in "daily@02:30 Europe/Berlin". Default: daily, in UTC.
    #[arg(long, value_name = "SCHEDULE")]
    every: Option<Schedule>,
    /// Set the retention: keep one backup for each of this many hours (h), days (d), weeks (w), months (mo) and years
    /// (y). A number without a unit keeps that many of the last backups, and `all` keeps all. Default: 7d,4w,6mo.
    #[arg(long, value_name = "COUNTS")]
    keep: Option<Retention>,
    /// Verify the checksums of all the VM's backups on this schedule, or never. Default: never.
    #[arg(long, value_name = "SCHEDULE", value_parser = schedule_or_never)]
    verify_every: Option<Verifications>,
    /// Make snapshots on a schedule, and keep some of them, as in hourly:24 or hourly:24h,7d.
    #[arg(long, value_name = "SCHEDULE:COUNTS")]
    snapshots: Option<SnapshotPolicy>,
    /// Keep this many replicas of the disk and the volumes on other hosts, for `blixard vm failover`.
    #[arg(long, value_name = "N", value_parser = values::replicas)]
    replicas: Option<u8>,
    /// Set the RPO: how far a replica may fall behind, up to 24h. With 0, which needs --ha, each flush waits for a
    /// replica, so that a failover loses no flushed write. Default: 30s.
    #[arg(long, value_name = "TIME")]
    rpo: Option<Rpo>,
    /// Restart the VM from a replica when its host is lost, until --ha=off. The guest pauses while its host cannot
    /// reach a majority of the voters.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    ha: Option<bool>,
}

/// Value of `--verify-every`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Verifications(Option<Schedule>);

fn schedule_or_never(text: &str) -> Result<Verifications, String> {
    if text.trim().eq_ignore_ascii_case("never") {
        return Ok(Verifications(None));
    }
    text.parse().map(|schedule| Verifications(Some(schedule)))
}

/// Says that the time of a schedule without a zone is in UTC.
fn remark_on_zone(schedule: Schedule) -> Option<String> {
    let time = schedule.time_in_utc()?;
    Some(format!(
        "{schedule} is at {time} UTC; for local time, add a zone, as in \"{schedule} Europe/Berlin\""
    ))
}

impl PolicyFlags {
    /// Prints a note for each schedule whose time may be taken for local time.
    pub(in crate::commands) fn note_zones(&self) {
        let verifications = self
            .verify_every
            .and_then(|Verifications(schedule)| schedule);
        let snapshots = self.snapshots.map(|policy| policy.every);
        for schedule in [self.every, verifications, snapshots].into_iter().flatten() {
            if let Some(remark) = remark_on_zone(schedule) {
                output::note(&format!("note: {remark}"));
            }
        }
    }

    /// Sets the settings of a VM whose flags were given.
    pub(super) fn edit_vm(&self, vm: &mut VmDefinition) -> anyhow::Result<()> {
        vm.ha = self.ha.unwrap_or(vm.ha);
        vm.replicas = self.replicas.unwrap_or(vm.replicas);
        vm.rpo = self.rpo.unwrap_or(vm.rpo);
        vm.snapshots = self.snapshots.or(vm.snapshots);
        self.edit_backup(&mut vm.backup, "the VM has no scheduled backups of its own")
    }

    /// Sets the settings of a policy whose flags were given.
    pub(in crate::commands) fn edit_policy(&self, policy: &mut Policy) -> anyhow::Result<()> {
        policy.ha = self.ha.unwrap_or(policy.ha);
        policy.replicas = self.replicas.unwrap_or(policy.replicas);
        policy.rpo = self.rpo.or(policy.rpo);
        policy.snapshots = self.snapshots.or(policy.snapshots);
        self.edit_backup(&mut policy.backup, "the policy has no scheduled backups")
    }

    fn edit_backup(&self, backup: &mut Option<BackupPolicy>, missing: &str) -> anyhow::Result<()> {
        if let Some(target) = &self.backup {
            let policy = backup.get_or_insert_with(|| BackupPolicy::new(target.clone()));
            policy.target = target.clone();
        }
        let Some(policy) = backup else {
            if self.every.is_none() && self.keep.is_none() && self.verify_every.is_none() {
                return Ok(());
            }
            return Err(Failure::usage(missing)
                .next_step("add --backup TARGET")
                .into());
        };
        policy.every = self.every.unwrap_or(policy.every);
        policy.keep = self.keep.unwrap_or(policy.keep);
        if let Some(Verifications(schedule)) = self.verify_every {
            policy.verify = schedule;
        }
        Ok(())
    }

    /// Returns the settings whose flags ask for the default value, as `--ha=off` does. In a definition, such a setting
    /// looks as if it were not set, so a policy would override it.
    fn explicit_defaults(&self) -> Vec<PolicySetting> {
        let mut settings = Vec::new();
        if self.ha == Some(false) {
            settings.push(PolicySetting::Ha);
        }
        if self.replicas == Some(0) {
            settings.push(PolicySetting::Replicas);
        }
        if self.rpo == Some(Rpo::default()) {
            settings.push(PolicySetting::Rpo);
        }
        settings
    }

    /// Lets flags such as `--ha=off` win over the policies that select these VMs.
    pub(super) async fn override_policies(
        &self,
        client: &Client,
        vms: &mut [PutDefinition],
    ) -> anyhow::Result<()> {
        let settings = self.explicit_defaults();
        if settings.is_empty() {
            return Ok(());
        }
        // Below this level there are no policies, and a node may not know the field.
        if client.feature_level(false).await?.level < FeatureLevel::FOURTH.number() {
            return Ok(());
        }
        for request in vms {
            request.chosen_defaults.clone_from(&settings);
        }
        Ok(())
    }
}
