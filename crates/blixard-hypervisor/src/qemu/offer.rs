//! Finds the machine types and CPU models that this host can give to guests.

use std::ffi::OsString;
use std::io;
use std::sync::PoisonError;

use blixard_core::Hypervisor;

use super::QemuDriver;
use super::features::ask;
use super::machine::MICROVM;
use crate::Accelerator;
use crate::qmp::commands::QueryMachines;
use crate::qmp::migration::{QueryCpuDefinitions, QueryVersion};
use crate::qmp::{Request, answer_in};

impl QemuDriver {
    pub(super) fn query_hypervisor(&self) -> io::Result<Hypervisor> {
        let mut hypervisor = self.query_qemu()?;
        hypervisor.lacks_tpm = crate::tpm::program().is_none();
        hypervisor.lacks_secure_boot = !super::uefi::has_secure_boot();
        Ok(hypervisor)
    }

    /// Asks QEMU, unless the same binary has answered for the same accelerator.
    fn query_qemu(&self) -> io::Result<Hypervisor> {
        let program = self
            .options
            .program()
            .ok_or_else(|| io::Error::other("QEMU is not installed on this host"))?;
        let features = self.features(&program)?;
        let accelerator = self
            .accelerator(&self.probed()?)
            .map_err(io::Error::other)?;
        let mut offered = self.offered.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, known)) = offered
            .as_ref()
            .filter(|(of, it)| *of == features && it.accelerator == accelerator.to_string())
        {
            return Ok(known.clone());
        }

        let requests = [
            Request::named(&QueryVersion {}),
            Request::named(&QueryMachines {}),
            Request::named(&QueryCpuDefinitions {}),
        ];
        let options = ["-accel".into(), OsString::from(accelerator.to_string())];
        let mut hypervisor = ask(&program, &options, &requests, |output| {
            read(output, accelerator)
        })?;
        hypervisor.processor = processor(&std::fs::read_to_string("/proc/cpuinfo")?);
        Ok(offered.insert((features, hypervisor)).1.clone())
    }
}

fn read(output: &[u8], accelerator: Accelerator) -> Option<Hypervisor> {
    let mut hypervisor = Hypervisor::default();
    (hypervisor.accelerator, hypervisor.version) = (
        accelerator.to_string(),
        answer_in::<QueryVersion>(output)?.series(),
    );

    let names = answer_in::<QueryMachines>(output)?
        .into_iter()
        .map(|machine| machine.name);
    hypervisor.machine_types = names
        .filter(|name| name == MICROVM || name.starts_with("pc-q35-"))
        .collect();
    let numbers = |name: &String| {
        name.split(|c: char| !c.is_ascii_digit())
            .filter_map(|it| it.parse().ok())
            .collect::<Vec<u32>>()
    };
    hypervisor
        .machine_types
        .sort_by_key(|name| std::cmp::Reverse(numbers(name)));

    // An emulated CPU leaves out the features that QEMU lacks.
    let models = answer_in::<QueryCpuDefinitions>(output)?
        .into_iter()
        .filter(|model| model.migration_safe);
    let usable = models
        .filter(|model| accelerator != Accelerator::Kvm || model.unavailable_features.is_empty());
    hypervisor.cpu_models = usable.map(|model| model.name).collect();
    Some(hypervisor)
}

fn processor(cpuinfo: &str) -> String {
    let field = |name: &str| {
        let pairs = cpuinfo.lines().filter_map(|line| line.split_once(':'));
        pairs
            .filter(|(key, _)| key.trim() == name)
            .map(|(_, value)| value.trim())
            .next()
            .unwrap_or_default()
    };
    format!(
        "{:.64} {:.8}/{:.8}/{:.8}",
        field("model name"),
        field("cpu family"),
        field("model"),
        field("stepping")
    )
}
