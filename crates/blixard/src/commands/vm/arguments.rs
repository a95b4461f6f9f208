//! Commands of `blixard vm`, with their arguments and help texts.

use std::path::PathBuf;
use std::time::Duration;

use blixard_api::{LabelFilter, StopVm};
use blixard_core::limits::STOP_TIMEOUT_MS_DEFAULT;
use blixard_core::{PublishedPort, VmName};
use clap::{Args, Subcommand};

use super::ssh::{Destination, Patience};
use super::wait::Limit;
use super::{copy, create, logs, ssh};
use crate::failure::Exit;
use crate::support::confirmation::Confirmation;
use crate::support::output::Output;
use crate::support::values;

/// Time to wait for a stopped vm in addition to the guest's own time limit. Killing a guest takes milliseconds; the
/// rest is for the report to arrive.
const STOP_MARGIN: Duration = Duration::from_secs(60);

/// Commands of `blixard vm`.
#[derive(Debug, Subcommand)]
pub(in crate::commands) enum Verb {
    /// Create a vm and start it. The scheduler chooses its node.
    #[command(after_help = "Examples:
  blixard vm create web --image debian --vcpus 2 --memory 1G --publish 8080:80/tcp
  blixard vm create db --image debian --disk 50G --require disk=ssd --anti-affinity db
  blixard vm create probe --image tiny --node 3 --restart never
  blixard vm create web --image debian --ssh-key ~/.ssh/id_ed25519.pub --user-data cloud.yaml
  blixard vm create web --image debian --config-file /etc/app.conf=doc:config/app.conf
  blixard vm create web --image debian --count 3
  blixard vm create desktop --cdrom installer.iso --disk 20G --memory 4G
  blixard vm create office --os windows --cdrom windows-11.iso")]
    Create(Box<create::Create>),
    /// Create a VM with the disks and hardware of one from VMware, VirtualBox, Proxmox VE or libvirt.
    #[command(after_help = "Examples:
  blixard vm import appliance.ova --dry-run
  blixard vm import mail/mail.vmx --net office --start
  blixard vm import web.xml --disks /var/lib/libvirt/images
  blixard vm import /etc/pve/qemu-server/100.conf --disks /var/lib/vz/images/100")]
    Import(Box<super::import::Import>),
    /// Change the CD in a drive, also while the guest runs.
    #[command(subcommand)]
    Cd(super::cd::Verb),
    /// Open a shell in the guest, as root unless you name a user. This needs no published port.
    #[command(after_help = "Examples:
  blixard vm ssh web
  blixard vm ssh web 'ls /var/log | wc -l'
  blixard vm ssh debian@web      log in with a key of your own

The exit code is that of the command, 128 + N if signal N ends it, or 255 if the connection fails.")]
    Ssh(ssh::SshArgs),
    /// Run a command in the guest, with your standard input and output. Ctrl-C interrupts it there.
    #[command(after_help = "Examples:
  blixard vm exec web -- uname -a
  blixard vm exec web 'ls /var/log | wc -l'
  blixard vm exec -it web top
  blixard vm exec -u www-data -w /srv -e MODE=test web ./check

The exit code is that of the command, 128 + N if signal N ends it, or 255 if the connection fails.")]
    Exec(ssh::ExecArgs),
    /// Copy files and folders to or from a guest, with their links, modes and times.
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
    /// Change a vm. Prints what changes at once, and what at its next start.
    #[command(after_help = "Examples:
  blixard vm set web --memory 4G --publish 443:443/tcp
  blixard vm set web --disk 50G --label team=shop
  blixard vm set web --require disk=ssd --unset node
  blixard vm set db --backup offsite --every daily --keep 7d,4w,6mo
  blixard vm set db --replicas 1 --rpo 30s")]
    Set(Box<super::set::Set>),
    /// Give a vm another name.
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
    /// Save the disk of a VM on its node, and bring it back.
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
    /// Create a stopped copy of a running or stopped VM, on the same node.
    #[command(after_help = "Examples:
  blixard vm clone db db-test
  blixard vm clone db db-test --snapshot before-upgrade")]
    Clone(super::snapshot::CloneArgs),
    /// Move a VM with its disks, volumes and snapshots to another node. A running guest continues there.
    #[command(after_help = "Examples:
  blixard vm migrate web --to 2
  blixard vm migrate web --dry-run      show the node, the expected pause and what ends
  blixard vm migrate web --to 2 --cold  between hosts that differ too much

Ctrl-C cancels the move, and the guest runs on where it is.")]
    Migrate(super::migrate::MigrateArgs),
    /// Save the memory of a running guest on its node, and end it.
    #[command(after_help = "Examples:
  blixard vm suspend web

`blixard vm resume` continues the guest. `blixard vm stop` discards its memory.")]
    Suspend {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Continue a suspended guest.
    #[command(after_help = "Examples:
  blixard vm resume web")]
    Resume {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Continue a VM whose host is lost on the node of one of its replicas.
    #[command(after_help = "Examples:
  blixard vm failover db
  blixard vm failover db --to 3 --yes

Make sure first that the lost host is off. Without a terminal, the command needs --yes.")]
    Failover {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        failover: super::super::replicas::FailoverArgs,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Write the disk of a running or stopped VM to a qcow2 file that needs no other file.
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
    /// Start a vm that is stopped or has failed.
    #[command(after_help = "Examples:
  blixard vm start web
  blixard vm start web --no-wait")]
    Start {
        #[command(flatten)]
        vms: Names,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Stop a vm: ask the guest to shut down, and kill it after a time limit.
    #[command(after_help = "Examples:
  blixard vm stop web
  blixard vm stop web --timeout 2m
  blixard vm stop web --wait 10s || echo 'not stopped yet, or its node is unreachable'
  blixard vm stop web --force")]
    Stop {
        #[command(flatten)]
        vms: Names,
        #[command(flatten)]
        stopping: Stopping,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Restart a vm: stop it, and start it again on its node.
    #[command(after_help = "Examples:
  blixard vm restart web
  blixard vm restart web --force")]
    Restart {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        stopping: Stopping,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        output: Output,
    },
    /// Delete a vm, whether it runs or not. Its disk and snapshots go to the trash.
    #[command(after_help = "Examples:
  blixard vm delete web
  blixard vm delete web db --yes
  blixard vm delete web --purge")]
    Delete {
        #[command(flatten)]
        vms: Names,
        /// Erase its disk, snapshots and replicas at once, and its entries in the trash.
        #[arg(long)]
        purge: bool,
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        output: Output,
    },
    /// Show a vm: its settings, its node and its state.
    #[command(after_help = "Examples:
  blixard vm status web
  blixard vm status web -o json")]
    #[command(visible_alias = "show")]
    Status {
        #[command(flatten)]
        vm: Named,
        #[command(flatten)]
        output: Output,
    },
    /// Explain the placement of a vm: which nodes fit, and why the others do not.
    #[command(after_help = "Examples:
  blixard vm explain web
  blixard vm explain web -o name      only the nodes that fit")]
    Explain {
        #[command(flatten)]
        vm: Named,
        /// Show a line for every node. Default: many nodes are grouped by the reason that excludes them.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: Output,
    },
    /// List the vms.
    #[command(after_help = "Examples:
  blixard vm list
  blixard vm list --label team=shop
  blixard vm list --stale -o json
  blixard vm list -o name | xargs -n 1 blixard vm stop")]
    #[command(visible_alias = "ps")]
    List {
        /// Show the last state that the answering node knows, without asking the leader. Works without a leader.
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
    /// Connect to the guest's serial console. Ctrl-] leaves it; the guest continues to run.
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
    /// The name of the vm.
    #[arg(value_name = "NAME")]
    pub(super) name: VmName,
}

/// Arguments that name vms.
#[derive(Debug, Args)]
pub(in crate::commands) struct Names {
    /// The names of one or more vms.
    #[arg(value_name = "NAME", required = true)]
    pub(super) names: Vec<VmName>,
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
    /// Wait at most this long for the result. The request itself continues after that.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = values::duration, conflicts_with = "no_wait")]
    timeout: Duration,
}

impl Waiting {
    /// Returns the time limit of a wait that cannot be skipped.
    pub(in crate::commands) fn needed_limit(self) -> Limit {
        Limit {
            time: self.timeout,
            exit: Exit::WaitFailed,
        }
    }

    pub(in crate::commands) fn limit(self) -> Option<Limit> {
        (!self.no_wait).then_some(self.needed_limit())
    }
}

/// Arguments for stopping a vm.
#[derive(Debug, Clone, Copy, Args)]
pub(in crate::commands) struct Stopping {
    /// Give the guest this time to shut down before it is killed. [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    timeout: Option<Duration>,
    /// Kill the guest at once, as a power cut would. Data that it has not written is lost.
    #[arg(long, conflicts_with = "timeout")]
    force: bool,
    /// Return as soon as the request is accepted.
    #[arg(long)]
    no_wait: bool,
    /// Wait at most this long for the result, then end with exit code 9. The request itself continues after that.
    /// [default: 1m longer than the guest may take]
    #[arg(long, value_name = "TIME", value_parser = values::duration, conflicts_with = "no_wait")]
    wait: Option<Duration>,
}

impl Stopping {
    pub(super) fn request(self) -> StopVm {
        let ms = |timeout: Duration| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        StopVm {
            timeout_ms: if self.force {
                Some(0)
            } else {
                self.timeout.map(ms)
            },
        }
    }

    pub(super) fn limit(self) -> Option<Limit> {
        if let Some(time) = self.wait {
            return Some(Limit {
                time,
                exit: Exit::WaitEnded,
            });
        }
        let grace = if self.force {
            Duration::ZERO
        } else {
            Duration::from_millis(STOP_TIMEOUT_MS_DEFAULT)
        };
        let time = self.timeout.unwrap_or(grace).saturating_add(STOP_MARGIN);
        (!self.no_wait).then_some(Limit {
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
