//! Detects the features of this host's QEMU by asking it. A version number is not enough, because distributions omit
//! parts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::machine::{MICROVM, Q35, VIRT};
use crate::process;
use crate::qmp::commands::{
    DeviceListProperties, QmpCapabilities, QueryMachines, QueryQmpSchema, Quit,
};
use crate::qmp::migration::{QueryCpuDefinitions, QueryVersion};
use crate::qmp::{Request, answer_in};

/// Time limit for the answers. They take up to 100 ms on an idle host.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Type of virtio cards on any bus.
pub(super) const VIRTIO_CARD: &str = "virtio-net-device";
/// Properties of such a card that only newer kernels provide: segmentation of UDP and in tunnels, and with vhost-net the
/// reset of a queue.
const KERNEL_DEPENDENT: [&str; 8] = [
    "guest_tunnel",
    "guest_tunnel_csum",
    "guest_uso4",
    "guest_uso6",
    "host_tunnel",
    "host_tunnel_csum",
    "host_uso",
    "queue_reset",
];

/// Features that only some QEMU builds have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Features {
    program: Program,
    /// Newest version of the standard machine, such as `pc-q35-10.0` or `virt-10.0`.
    pub(super) pc_type: String,
    /// True when it has the `microvm` machine, which boots without firmware.
    pub(super) has_microvm: bool,
    /// True when it can switch the disk of a running guest to another base.
    can_reopen: bool,
    /// True when it has an option to wait for the server of a disk at its start.
    pub(super) has_open_timeout: bool,
    /// True when it can show a screen by VNC.
    pub(super) has_vnc: bool,
    /// True when it can open a file with io_uring.
    has_io_uring: bool,
    /// True when it can export a disk that has an I/O thread by NBD, as a point requires. Older versions abort.
    pub(super) can_export_with_io_thread: bool,
    /// True when a migration can miss writes of an emulated guest.
    pub(super) misses_emulated_writes: bool,
    /// True when an emulated guest must not use BMI2.
    pub(super) has_faulty_bmi2: bool,
    /// CPU model for emulated ARM guests. A cache without this field is from an earlier release, and is not read.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) emulated_arm_cpu: Option<String>,
    /// Versioned names of CPU models, by their plain names.
    pub(super) cpu_aliases: BTreeMap<String, String>,
    /// Those properties of its virtio cards that depend on the host's kernel.
    pub(super) kernel_dependent: Vec<String>,
}

/// Identity of a program. It changes with an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Program {
    path: PathBuf,
    inode: u64,
    changed_s: i64,
}

impl Program {
    pub(super) fn at(path: &Path) -> io::Result<Program> {
        let meta = std::fs::metadata(path)?;
        Ok(Program {
            path: path.to_owned(),
            inode: meta.ino(),
            changed_s: meta.ctime(),
        })
    }
}

impl Features {
    /// Queries the QEMU at `path`, unless `known` describes the same binary.
    pub(super) fn of(path: &Path, known: Option<Features>) -> io::Result<Features> {
        let program = Program::at(path)?;
        if let Some(known) = known
            && known.program == program
        {
            return Ok(known);
        }

        let requests = [
            Request::named(&QueryVersion {}),
            Request::named(&QueryMachines {}),
            Request::named(&QueryQmpSchema {}),
            Request::named(&QueryCpuDefinitions {}),
            Request::named(&DeviceListProperties {
                typename: VIRTIO_CARD,
            }),
        ];
        let features = ask(path, &[], &requests, |output| read(program, output))?;

        // Tests io_uring by opening a file with it; QEMU's own binary serves as that file. A build without io_uring
        // exits at this option, and so does an older QEMU on a host that forbids io_uring.
        let file = serde_json::json!({
            "driver": "file",
            "node-name": "probe",
            "filename": path.to_string_lossy(),
            "read-only": true,
            "locking": "off",
            "aio": "io_uring",
        });
        let options = ["-blockdev".into(), file.to_string().into()];
        let probe = ask(
            path,
            &options,
            &[Request::named(&QueryMachines {})],
            answer_in::<QueryMachines>,
        );
        Ok(Features {
            has_io_uring: features.has_io_uring && probe.is_ok(),
            ..features
        })
    }

    /// Returns true if a guest can boot from the NBD server of its image. QEMU 6.1 and 6.2 can switch to the file, but
    /// after a reconnection they keep a timer of the NBD client, and crash. The fix came with 7.0, as did
    /// `open-timeout`, so that option serves as the test.
    pub(super) fn can_boot_lazily(&self) -> bool {
        self.can_reopen && self.has_open_timeout
    }

    /// Returns true if a QEMU without privileges can use io_uring now.
    pub(super) fn can_use_io_uring(&self) -> bool {
        self.has_io_uring
            && kernel_has_io_uring(
                &kernel_setting("osrelease"),
                &kernel_setting("io_uring_disabled"),
            )
    }
}

fn kernel_setting(name: &str) -> String {
    std::fs::read_to_string(Path::new("/proc/sys/kernel").join(name)).unwrap_or_default()
}

/// Before Linux 5.15, rings count as locked memory, and their workers can outlive a killed process.
fn kernel_has_io_uring(release: &str, disabled: &str) -> bool {
    let version: Vec<u32> = release
        .split(['.', '-'])
        .take(2)
        .map_while(|number| number.parse().ok())
        .collect();
    version >= vec![5, 15] && matches!(disabled.trim(), "" | "0")
}

/// Sends requests to a QEMU without a machine, and reads its output.
pub(super) fn ask<T>(
    path: &Path,
    options: &[OsString],
    requests: &[Request],
    read: impl FnOnce(&[u8]) -> Option<T>,
) -> io::Result<T> {
    let mut command: Vec<OsString> = vec![path.into()];
    command.extend(
        [
            "-machine",
            "none",
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
            "-qmp",
            "stdio",
        ]
        .map(Into::into),
    );
    command.extend_from_slice(options);

    let requests = [
        &[Request::new(&QmpCapabilities {})],
        requests,
        &[Request::new(&Quit {})],
    ]
    .concat();

    let input: String = requests.iter().map(Request::line).collect();
    let output = process::run_tool(&command, input.as_bytes(), ANSWER_TIMEOUT)?;
    read(&output.stdout).ok_or_else(|| {
        let stderr = if output.stderr.is_empty() {
            "it printed no error".to_owned()
        } else {
            output.stderr
        };
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{} does not list its features: {stderr}", path.display()),
        )
    })
}

fn read(program: Program, output: &[u8]) -> Option<Features> {
    let machines = answer_in::<QueryMachines>(output)?;
    let schema = answer_in::<QueryQmpSchema>(output)?;
    let version = answer_in::<QueryVersion>(output)?;
    let newest_pc = machines
        .iter()
        .find(|machine| matches!(machine.alias.as_deref(), Some(Q35 | VIRT)));
    let mut members = schema.iter().flat_map(|entry| &entry.members);
    let models = answer_in::<QueryCpuDefinitions>(output).unwrap_or_default();
    let properties = answer_in::<DeviceListProperties>(output).unwrap_or_default();
    let mut arm_cpus = super::cpu::EMULATED_ARM_CPUS.into_iter();
    let arm_cpu = arm_cpus.find(|name| models.iter().any(|model| model.name == *name));

    Some(Features {
        emulated_arm_cpu: arm_cpu.map(str::to_owned),
        cpu_aliases: models
            .into_iter()
            .filter_map(|model| Some((model.name, model.alias_of?)))
            .collect(),
        kernel_dependent: KERNEL_DEPENDENT
            .into_iter()
            .filter(|name| properties.iter().any(|property| property.name == *name))
            .map(str::to_owned)
            .collect(),
        program,
        pc_type: newest_pc.map_or(Q35, |machine| &machine.name).to_owned(),
        has_microvm: machines.iter().any(|machine| machine.name == MICROVM),
        can_reopen: schema.iter().any(|entry| entry.name == "blockdev-reopen"),
        has_open_timeout: members.any(|member| member.name.as_deref() == Some("open-timeout")),
        has_vnc: schema.iter().any(|entry| entry.name == "query-vnc"),
        has_io_uring: version.has_sound_io_uring(),
        can_export_with_io_thread: version.can_export_with_io_thread(),
        misses_emulated_writes: version.misses_emulated_writes(),
        has_faulty_bmi2: version.has_faulty_bmi2(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn io_uring_needs_a_recent_kernel_that_allows_it() {
        let hosts = [
            ("6.1.0-13-amd64", ""),
            ("5.15.0", "0\n"),
            ("5.10.0-26-amd64", ""),
            ("6.8.0", "1\n"),
            ("", ""),
        ];
        assert_eq!(
            hosts.map(|(release, disabled)| kernel_has_io_uring(release, disabled)),
            [true, true, false, false, false]
        );
    }

    #[test]
    fn features_are_read_from_the_answers() {
        let program = || Program {
            path: "/bin/qemu".into(),
            inode: 1,
            changed_s: 2,
        };
        let answers = |major: u32, machine: &str, command: &str, member: &str| {
            let lines = [
                json!({ "QMP": { "version": {} } }),
                json!({ "return": {} }),
                json!({ "return": { "qemu": { "major": major, "minor": 2 } }, "id": "query-version" }),
                json!({ "return": [
                    { "name": "pc-q35-9.2" }, { "name": "pc-q35-10.0", "alias": "q35" }, { "name": machine },
                ], "id": "query-machines" }),
                json!({ "return": [
                    { "name": command, "meta-type": "command" },
                    { "name": "297", "meta-type": "object", "members": [{ "name": member }] },
                ], "id": "query-qmp-schema" }),
            ];
            lines
                .map(|line| format!("{line}\r\n"))
                .concat()
                .into_bytes()
        };
        let new = read(
            program(),
            &answers(9, "microvm", "blockdev-reopen", "open-timeout"),
        )
        .unwrap();
        assert!(new.has_microvm && new.can_reopen && new.has_open_timeout);
        assert_eq!(new.pc_type, "pc-q35-10.0");
        let old = read(
            program(),
            &answers(8, "pc", "x-blockdev-reopen", "reconnect-delay"),
        )
        .unwrap();
        assert!(!old.has_microvm && !old.can_reopen && !old.has_open_timeout);
        assert!(new.can_export_with_io_thread && !old.can_export_with_io_thread);
        assert!(old.misses_emulated_writes && !new.misses_emulated_writes);
        let of_ubuntu = read(
            program(),
            &answers(6, "microvm", "blockdev-reopen", "reconnect-delay"),
        )
        .unwrap();
        assert!(new.can_boot_lazily() && !of_ubuntu.can_boot_lazily());
        let has_io_uring = |major| {
            let output = answers(major, "microvm", "blockdev-reopen", "open-timeout");
            read(program(), &output).unwrap().has_io_uring
        };
        assert_eq!([7, 10, 11].map(has_io_uring), [false, false, true]);
        assert_eq!(read(program(), br#"{"QMP": {}}"#), None);
    }
}
