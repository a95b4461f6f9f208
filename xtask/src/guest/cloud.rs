//! Builds a cloud image of Debian from its packages: systemd, cloud-init, ssh and the guest agent.

use super::{disk, folder, packages};
use crate::{process, setup};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const RELEASE: &str = "trixie";
const PACKAGES: &str = "systemd-sysv,udev,dbus,kmod,iproute2,sudo,netplan.io,linux-image-cloud-amd64,initramfs-tools,\
                        cloud-init,cloud-guest-utils,e2fsprogs,openssh-server,qemu-guest-agent,libnss-myhostname";
/// Turns the installation into an image: each guest makes its own identity, and looks only for a seed disk.
const GENERALISE: &str = r#"cd "$1"
rm -f etc/ssh/ssh_host_* etc/resolv.conf
echo uninitialized >etc/machine-id
echo '/dev/vda1 / ext4 defaults 0 0' >etc/fstab
printf 'datasource_list: [NoCloud]\nlocale: false\n' >etc/cloud/cloud.cfg.d/99-image.cfg
chroot . systemctl enable systemd-networkd
chroot . systemctl mask systemd-firstboot.service apt-daily.timer apt-daily-upgrade.timer"#;

/// Returns the path of the image. Builds it unless an earlier run has.
pub(crate) fn image() -> Result<PathBuf> {
    let (image, system) = (folder().join(format!("debian-{RELEASE}.qcow2")), folder().join("debian"));
    if image.is_file() {
        return Ok(image);
    }
    ensure!(nix::unistd::geteuid().is_root(), "building the Debian image needs root");
    setup::install_missing(setup::CLOUD_IMAGE)?;
    super::run(false, false)?;
    println!("guest: building {}, which takes minutes", image.display());
    // An interrupted build may have left its folder.
    let _ = fs::remove_dir_all(&system);
    let mut command = Command::new("mmdebstrap");
    command.args(["--variant=minbase", "--format=directory", "--include", PACKAGES]);
    process::output(command.args(["--customize-hook", GENERALISE, RELEASE]).arg(&system))?;
    let read = |name: &str| fs::read(system.join(name)).with_context(|| format!("read /{name} of the image"));
    let tools = packages::fetch(packages::for_booting, &folder(), false)?;
    disk::make(&tools.root, &read("vmlinuz")?, &read("initrd.img")?, Some(&system), &image)?;
    fs::remove_dir_all(&system).with_context(|| format!("remove {}", system.display()))?;
    Ok(image)
}
