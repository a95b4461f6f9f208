//! Commands of `blixard vm`, with their arguments and help texts.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use blixard_api::{Client, LabelFilter, StopVm};
use blixard_core::limits::STOP_TIMEOUT_MS_DEFAULT;
use blixard_core::{PublishedPort, VmName};
use clap::{Args, Subcommand};

use super::wait::Limit;
use super::{create, logs};
use crate::failure::{Exit, Failure};
use crate::ssh::{self, Destination, Patience, copy};
use crate::support::confirmation::Confirmation;
use crate::support::listing;
use crate::support::output::Output;
use crate::support::values;

/// Time to wait for a stopped VM in addition to the guest's own time limit. Killing a guest takes milliseconds; the
/// rest is for the report to arrive.
const STOP_MARGIN: Duration = Duration::from_secs(60);
/// Time limit of a wait for which the user has given none.
const WAIT_DEFAULT: Duration = Duration::from_secs(300);

/// Commands of `blixard vm`.
#[derive(Debug, Subcommand)]
pub(in crate::commands) enum Verb {
    /// Create a VM and start it. The scheduler chooses its host.
    #[command(after_help = "Examples:
  blixard image import debian
  blixard vm create web --image debian --vcpus 2 --memory 1G --publish 8080:80/tcp
  blixard vm create db --image debian --disk 50G --ha --backup offsite
  blixard vm create web --image debian --ssh-key ~/.ssh/id_ed25519.pub --user-data cloud.yaml
  blixard vm create web --image debian --count 3
  blixard vm create desktop --cdrom installer.iso --disk 20G --memory 4G
  blixard vm create office --os windows --cdrom windows-11.iso")]
    Create(Box<create::Create>),
    /// Import a VM from VMware, VirtualBox, Proxmox VE or libvirt. It keeps its disks and its hardware.
    #[command(after_help = "Examples:
  blixard vm import appliance.ova --dry-run
  blixard vm import mail/mail.vmx --net office --start
  blixard vm import web.xml --disks /var/lib/libvirt/images
  blixard vm import /etc/pve/qemu-server/100.conf --disks /var/lib/vz/images/100")]
    Import(Box<super::import::Import>),
    /// Change the CD in a drive, also while the guest runs.
    #[command(subcommand)]
    Cd(super::cd::Verb),
    /// Open a shell in the guest. You are root unless you name a user. This needs no published port.
    #[command(
        visible_alias = "shell",
        after_help = "Examples:
  blixard vm ssh web
  blixard vm ssh web 'ls /var/log | wc -l'
  blixard vm ssh debian@web      log in with a key of your own

The exit code is that of the command, 128 + N if signal N ends it, or 255 if the connection fails."
    )]
    Ssh(ssh::SshArgs),
    /// Run a command in the guest. The command uses your standard input and output, and Ctrl-C interrupts it.
    #[command(after_help = "Examples:
  blixard vm exec web -- uname -a
  blixard vm exec web 'ls /var/log | wc -l'
  blixard vm exec -it web top
  blixard vm exec -u www-data -w /srv -e MODE=test web ./check

The exit code is that of the command, 128 + N if signal N ends it, or 255 if the connection fails.")]
    Exec(ssh::ExecArgs),
    /// Copy files and folders to or from a guest. Links, modes and times are preserved.
    #[command(after_help = "Examples:
  blixard vm cp ./site web:/var/www        makes /var/www/site
  blixard vm cp ./site/. web:/var/www      copies only the content of the folder
  blixard vm cp web:/var/log/syslog .")]
    Cp(copy::CopyArgs),
    /// Forward TCP ports of this host to the guest, until Ctrl-C. Every user and guest of this host can use them.
    #[command(after_help = "Examples:
  blixard vm forward web 8080:80      localhost:8080 reaches port 80 of the guest
  blixard vm forward db 5432")]
    Forward {
        #[command(flatten)]
        vm: Named,
        /// The ports: [[ADDRESS:]LOCAL_PORT:]GUEST_PORT. The default address is 127.0.0.1.
        #[arg(value_name = "PORTS", required = true, value_parser = super::forward::ports)]
        ports: Vec<PublishedPort>,
    },
    /// Offer the guest's screen to a VNC viewer on this host, until Ctrl-C. Prints a new password each time.
    #[command(after_help = "Examples:
  blixard vm screen desktop")]
    Screen {
        #[command(flatten)]
        vm: Named,
        /// Listen on this port of 127.0.0.1. Default: the first free one from 5900.
        #[arg(long, value_name = "PORT")]
        port: Option<u16>,
    },
    /// Change a VM. Prints what changes at once, and what at its next start.
    #[command(after_help = "Examples:
  blixard vm set web --memory 4G --publish 443:443/tcp
  blixard vm set web --disk 50G --label team=shop
  blixard vm set web --require disk=ssd --unset host
  blixard vm set db --backup offsite --every daily --keep 7d,4w,6mo
  blixard vm set db --replicas 1 --rpo 30s")]
    Set(Box<super::set::Set>),
    /// Give a VM another name.
    #[command(after_help = "Examples:
  blixard vm rename web shop")]
    Rename {
        #[command(flatten)]
        vm: Named,
        /// The new name.
        #[arg(value_name = "NEW_NAME")]
        new: VmName,
        #[command(flatten)]
        output: Output,
    },
    /// Create, restore and delete snapshots of a VM's disks.
    #[command(subcommand)]
    Snapshot(super::snapshot::Verb),
    /// Cancel the snapshots and backups of a VM that are in progress.
    #[command(after_help = "Examples:
  blixard vm cancel db")]
    Cancel {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        output: Output,
    },
    /// Create a stopped copy of a VM, on the same host. The VM may run.
    #[command(after_help = "Examples:
  blixard vm clone db db-test
  blixard vm clone db db-test --snapshot before-upgrade")]
    Clone(super::snapshot::CloneArgs),
    /// Migrate a VM to another host, also while it runs. Its disks, volumes and snapshots move with it.
    #[command(
        visible_alias = "move",
        after_help = "Examples:
  blixard vm migrate web --to attic
  blixard vm migrate web --dry-run          show the host, the expected pause and the effects
  blixard vm migrate web --to attic --cold  between hosts that differ too much

Ctrl-C cancels the migration, and the guest keeps running on its current host."
    )]
    Migrate(super::migration::MigrateArgs),
    /// Suspend running guests to disk, like hibernation.
    #[command(after_help = "Examples:
  blixard vm suspend web

`blixard vm resume` continues the guest. `blixard vm stop` discards its memory.")]
    Suspend {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Resume suspended guests.
    #[command(after_help = "Examples:
  blixard vm resume web")]
    Resume {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Bring back a VM whose disks are lost, from its best replica, snapshot or backup.
    Recover(super::recover::Arguments),
    /// Restart a VM from a replica, after the loss of its host.
    #[command(after_help = "Examples:
  blixard vm failover db
  blixard vm failover db --to cloud --yes

Make sure first that the lost host is off. Without a terminal, the command needs --yes.")]
    Failover {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        failover: super::super::replica::FailoverArgs,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Write the disk of a VM to a qcow2 file. The VM may run, and the file needs no backing file.
    #[command(after_help = "Examples:
  blixard vm export-disk db db.qcow2
  blixard vm export-disk db db.qcow2 --snapshot before-upgrade
  blixard vm export-disk db data.qcow2 --volume data")]
    ExportDisk(super::super::disk_export::ExportDisk),
    /// Connect standard input and output to the guest's ssh server. ssh runs this as its proxy command.
    #[command(hide = true)]
    SshProxy {
        /// The host name that ssh connects to.
        to: Destination,
        /// Pass ssh a connection to this socket, behind which another command has a tunnel.
        #[arg(long, value_name = "FILE")]
        socket: Option<PathBuf>,
        #[command(flatten)]
        patience: Patience,
    },
    /// Fetch the certificate for a login. The configuration of `blixard ssh-config` runs this.
    #[command(hide = true)]
    SshLogin {
        /// The host name that ssh connects to.
        to: Destination,
        /// Write the key and the certificate into this folder.
        #[arg(long, value_name = "DIR")]
        folder: Option<PathBuf>,
    },
    /// Start VMs that are stopped or have failed.
    #[command(after_help = "Examples:
  blixard vm start web
  blixard vm start --label team=shop --no-wait")]
    Start {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Shut VMs down. A guest that takes too long is killed.
    #[command(after_help = "Examples:
  blixard vm stop web
  blixard vm stop web --grace 2m
  blixard vm stop web --wait 10s || echo 'not stopped yet, or its host is unreachable'
  blixard vm stop web --force")]
    Stop {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        stopping: Stopping,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Shut VMs down, and start them again. The VMs restart one at a time, and the command stops at the first failure.
    #[command(after_help = "Examples:
  blixard vm restart web
  blixard vm restart web --force")]
    Restart {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        stopping: Stopping,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Delete VMs, whether they run or not. Their disks and snapshots go to the trash.
    #[command(after_help = "Examples:
  blixard vm delete web
  blixard vm delete web db --yes
  blixard vm delete web --purge")]
    Delete {
        #[command(flatten)]
        vms: Selection,
        /// Erase the VM's disk, snapshots and replicas at once, bypassing the trash. Also erase the VM's entries in the
        /// trash.
        #[arg(long)]
        purge: bool,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Show a VM: its settings, its host and its state.
    #[command(after_help = "Examples:
  blixard vm show web
  blixard vm show web -o json")]
    #[command(alias = "status")]
    Show {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        output: Output,
    },
    /// Show which hosts fit a VM, and why the others do not.
    #[command(after_help = "Examples:
  blixard vm explain web
  blixard vm explain web -o name      only the hosts that fit")]
    Explain {
        #[command(flatten)]
        vm: Named,
        /// Show a line for every host. Default: many hosts are grouped by the reason that excludes them.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: Output,
    },
    /// List the VMs.
    #[command(after_help = "Examples:
  blixard vm list
  blixard vm list --label team=shop
  blixard vm list --stale -o json
  blixard vm list -o name")]
    #[command(visible_alias = "ps")]
    List {
        /// Show the last state that the answering host knows, without asking the leader. Works without a leader.
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        labels: Labels,
        #[command(flatten)]
        output: Output,
    },
    /// Print the output of the guest's serial console.
    #[command(after_help = "Examples:
  blixard vm logs web
  blixard vm logs -f --tail 20 web")]
    Logs(logs::Logs),
    /// Connect to the guest's serial console. Ctrl-] disconnects; the guest continues to run.
    #[command(after_help = "Examples:
  blixard vm console web
  echo 'uname -a' | blixard vm console web      type this, print the answer, and exit")]
    Console {
        #[command(flatten)]
        vm: Named,
    },
}

/// Argument that names a vm.
#[derive(Debug, Args)]
pub(in crate::commands) struct Named {
    /// The name of the VM.
    #[arg(value_name = "NAME")]
    pub(super) name: VmName,
}

/// Arguments that select VMs by their names or by their labels.
#[derive(Debug, Args)]
pub(in crate::commands) struct Selection {
    /// The names of one or more VMs.
    #[arg(
        value_name = "NAME",
        required_unless_present = "filters",
        conflicts_with = "filters"
    )]
    names: Vec<VmName>,
    #[command(flatten)]
    labels: Labels,
}

impl Selection {
    /// Returns the names of the selected VMs. Fails if the labels match no VM.
    pub(in crate::commands) async fn names(&self, client: &Client) -> anyhow::Result<Vec<VmName>> {
        if !self.names.is_empty() {
            return Ok(self.names.clone());
        }
        let mut vms = client.vms_with_labels(false, &self.labels.filters).await?;
        // A node of release 0.1.0 ignores the labels, and lists all VMs.
        vms.retain(|vm| {
            !vm.desired.deleting && LabelFilter::all_match(&self.labels.filters, &vm.options.labels)
        });
        if vms.is_empty() {
            let failure = Failure::new(Exit::NotFound, "no VM has these labels");
            bail!(failure.next_step("`blixard vm show NAME` shows the labels of a VM"));
        }
        let names = vms.into_iter().map(|vm| vm.name).collect();
        Ok(listing::sorted(names, |name: &VmName| name.as_str()))
    }
}

/// Arguments that select VMs by their labels.
#[derive(Debug, Args)]
pub(in crate::commands) struct Labels {
    /// Select only the VMs with this label, or with any value of this key. May be repeated.
    #[arg(long = "label", value_name = "KEY[=VALUE]")]
    pub(in crate::commands) filters: Vec<LabelFilter>,
}

/// Arguments for waiting.
#[derive(Debug, Clone, Copy, Args)]
pub(in crate::commands) struct Waiting {
    /// Return as soon as the request is accepted.
    #[arg(long)]
    no_wait: bool,
    /// Wait at most this long, then exit with code 9. Default: 5m, then exit code 8.
    ///
    /// The request itself continues after that.
    #[arg(long, value_name = "TIME", value_parser = values::duration, conflicts_with = "no_wait")]
    wait: Option<Duration>,
    /// Earlier form of --wait, which ends with exit code 8.
    #[arg(long, hide = true, value_name = "TIME", value_parser = values::duration, conflicts_with_all = ["no_wait", "wait"])]
    timeout: Option<Duration>,
}

impl Waiting {
    /// Returns the time limit of the wait, and ignores `--no-wait`.
    pub(in crate::commands) fn needed_limit(self) -> Limit {
        match self.wait {
            Some(time) => Limit {
                time,
                exit: Exit::WaitEnded,
            },
            None => Limit {
                time: self.timeout.unwrap_or(WAIT_DEFAULT),
                exit: Exit::WaitFailed,
            },
        }
    }

    pub(in crate::commands) fn limit(self) -> Option<Limit> {
        if self.no_wait {
            return None;
        }
        Some(self.needed_limit())
    }
}

/// Arguments for stopping a vm.
#[derive(Debug, Clone, Copy, Args)]
pub(in crate::commands) struct Stopping {
    /// Give the guest this time to shut down before it is killed. [default: 30s; for a container 10s or its --stop-timeout]
    #[arg(long = "grace", alias = "timeout", value_name = "TIME", value_parser = values::duration)]
    timeout: Option<Duration>,
    /// Kill the guest at once, as a power cut would. Data that it has not written is lost.
    #[arg(long, conflicts_with = "timeout")]
    force: bool,
    /// Return as soon as the request is accepted.
    #[arg(long)]
    no_wait: bool,
    /// Wait at most this long for the result, then exit with code 9. The request itself continues after that.
    /// [default: 1m longer than the guest may take]
    #[arg(long, value_name = "TIME", value_parser = values::duration, conflicts_with = "no_wait")]
    wait: Option<Duration>,
}

impl Stopping {
    pub(super) fn request(self) -> StopVm {
        let timeout_ms = match self.timeout {
            _ if self.force => Some(0),
            Some(timeout) => Some(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)),
            None => None,
        };
        StopVm { timeout_ms }
    }

    /// Returns the limit for a stop that the node has accepted. A container may have a longer time of its own.
    pub(super) fn limit_for(mut self, vm: &blixard_api::VmView) -> Option<Limit> {
        if !self.force {
            self.timeout = Some(Duration::from_millis(vm.desired.stop_timeout_ms));
        }
        self.limit()
    }

    fn limit(self) -> Option<Limit> {
        if let Some(time) = self.wait {
            return Some(Limit {
                time,
                exit: Exit::WaitEnded,
            });
        }
        if self.no_wait {
            return None;
        }

        let grace = if self.force {
            Duration::ZERO
        } else {
            Duration::from_millis(STOP_TIMEOUT_MS_DEFAULT)
        };
        let time = self.timeout.unwrap_or(grace).saturating_add(STOP_MARGIN);
        Some(Limit {
            time,
            exit: Exit::WaitFailed,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_flags_set_the_time_of_the_guest_and_the_time_limit() {
        let stopping = |timeout, force| Stopping {
            timeout,
            force,
            no_wait: false,
            wait: None,
        };
        let failed_after = |time| {
            Some(Limit {
                time,
                exit: Exit::WaitFailed,
            })
        };
        assert_eq!(stopping(None, true).request().timeout_ms, Some(0));
        assert_eq!(stopping(None, true).limit(), failed_after(STOP_MARGIN));
        assert_eq!(stopping(None, false).request().timeout_ms, None);
        assert_eq!(
            stopping(None, false).limit(),
            failed_after(STOP_MARGIN + Duration::from_secs(30))
        );
        let minutes = Some(Duration::from_secs(120));
        assert_eq!(stopping(minutes, false).request().timeout_ms, Some(120_000));
        assert_eq!(
            Stopping {
                no_wait: true,
                ..stopping(minutes, false)
            }
            .limit(),
            None
        );
        let short = Duration::from_secs(5);
        let limit = Stopping {
            wait: Some(short),
            ..stopping(minutes, false)
        }
        .limit();
        assert_eq!(
            limit,
            Some(Limit {
                time: short,
                exit: Exit::WaitEnded
            })
        );
    }
}
