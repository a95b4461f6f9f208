//! Generates random edits of an OpenTofu configuration, with changes by hand, and the cluster that each must leave.
//!
//! The expected cluster comes from the model in this file, not from the provider.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use anyhow::Result;

const EDITS: usize = 60;
const SEED: u64 = 1;
const VMS_MAX: usize = 4;

/// A generator of the xorshift family.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 8) as usize % limit
    }
}

/// A VM with a block of its own.
struct Vm {
    /// Key of its instance. A new key replaces the VM.
    key: usize,
    name: usize,
    memory_mib: usize,
    ignores_changes: bool,
    /// Memory that the VM has in the cluster.
    present_memory_mib: usize,
    has_label_by_hand: bool,
}

struct Volume {
    block: usize,
    name: usize,
    /// Index of the VM that refers to the volume.
    vm: Option<usize>,
    creates_first: bool,
}

#[derive(Default)]
struct Model {
    vms: Vec<Vm>,
    volumes: Vec<Volume>,
    /// Count of a further block of VMs.
    workers: usize,
    /// Last number that a key or name has got.
    last_number: usize,
}

impl Model {
    fn new_number(&mut self) -> usize {
        self.last_number += 1;
        self.last_number
    }

    /// Changes a VM as another client would. Returns the command.
    fn change_by_hand(&mut self, random: &mut Random) -> String {
        let index = random.below(2 * VMS_MAX);
        let Some(vm) = self.vms.get_mut(index) else {
            return String::new();
        };
        vm.present_memory_mib = 320 + 64 * random.below(3);
        vm.has_label_by_hand = true;
        format!(
            "blixard vm set vm{} --memory {}M --label by=hand\n",
            vm.name, vm.present_memory_mib
        )
    }

    /// Makes one edit of the configuration. Returns its description, or `None` if it is not possible now.
    fn edit(&mut self, random: &mut Random) -> Option<&'static str> {
        let number = self.new_number();
        let vm = random.below(self.vms.len().max(1));
        let volume = random.below(self.volumes.len().max(1));
        let holder = (vm < self.vms.len()).then_some(vm);
        match random.below(12) {
            0 | 1 if self.vms.len() < VMS_MAX => {
                self.vms.push(Vm {
                    key: number,
                    name: number,
                    memory_mib: 64,
                    ignores_changes: false,
                    present_memory_mib: 64,
                    has_label_by_hand: false,
                });
                Some("add a VM")
            }
            2 => {
                self.vms.pop()?;
                for volume in &mut self.volumes {
                    volume.vm = volume.vm.filter(|index| *index < self.vms.len());
                }
                Some("remove a VM")
            }
            3 => {
                self.vms.get_mut(vm)?.name = number;
                Some("rename a VM")
            }
            4 => {
                let vm = self.vms.get_mut(vm)?;
                vm.key = number;
                vm.present_memory_mib = vm.memory_mib;
                vm.has_label_by_hand = false;
                Some("give a VM another key")
            }
            5 => {
                let vm = self.vms.get_mut(vm)?;
                vm.ignores_changes = !vm.ignores_changes;
                vm.memory_mib = 64 + 64 * random.below(3);
                Some("change a lifecycle block and the memory")
            }
            6 => {
                self.workers = random.below(3);
                Some("change a count")
            }
            7 if self.volumes.len() < 3 => {
                self.volumes.push(Volume {
                    block: number,
                    name: number,
                    vm: holder,
                    creates_first: random.below(3) == 0,
                });
                Some("add a volume with a reference")
            }
            8 => self
                .volumes
                .pop()
                .map(|_| "remove a volume with its reference"),
            9 => {
                self.volumes.get_mut(volume)?.name = number;
                Some("rename a volume")
            }
            10 | 11 => {
                self.volumes.get_mut(volume)?.vm = holder;
                Some("give a volume to another VM")
            }
            _ => None,
        }
    }

    /// Does to the model what an apply must do to the cluster.
    fn apply(&mut self) {
        for vm in self.vms.iter_mut().filter(|vm| !vm.ignores_changes) {
            vm.present_memory_mib = vm.memory_mib;
            vm.has_label_by_hand = false;
        }
    }

    fn volumes_of(&self, vm: usize) -> impl Iterator<Item = &Volume> {
        self.volumes
            .iter()
            .filter(move |volume| volume.vm == Some(vm))
    }

    fn configuration(&self, description: &str) -> Result<String> {
        let mut text = format!("# {description}\n");
        for volume in &self.volumes {
            writeln!(text, "resource \"blixard_volume\" \"v{}\" {{", volume.block)?;
            writeln!(text, "name = \"data{}\"\nsize = \"8M\"", volume.name)?;
            writeln!(
                text,
                "lifecycle {{ create_before_destroy = {} }}\n}}",
                volume.creates_first
            )?;
        }
        for (index, vm) in self.vms.iter().enumerate() {
            let references = self
                .volumes_of(index)
                .map(|volume| format!("blixard_volume.v{}.name", volume.block));
            let ignored = if vm.ignores_changes {
                "memory, labels"
            } else {
                ""
            };
            writeln!(text, "resource \"blixard_vm\" \"vm{index}\" {{")?;
            writeln!(
                text,
                "for_each = toset([\"k{}\"])\nname = \"vm{}\"",
                vm.key, vm.name
            )?;
            writeln!(
                text,
                "image = \"base\"\nstart = false\nmemory = \"{}M\"",
                vm.memory_mib
            )?;
            writeln!(text, "description = \"Edit {}\"", self.last_number)?;
            writeln!(
                text,
                "volumes = [{}]",
                Vec::from_iter(references).join(", ")
            )?;
            writeln!(text, "lifecycle {{ ignore_changes = [{ignored}] }}\n}}")?;
        }
        writeln!(
            text,
            "resource \"blixard_vm\" \"worker\" {{\ncount = {}",
            self.workers
        )?;
        writeln!(
            text,
            "name = \"worker${{count.index}}\"\nimage = \"base\"\nmemory = \"64M\"\n}}"
        )?;
        Ok(text)
    }

    /// Returns a line for each VM, and one with the names of all volumes.
    fn cluster(&self) -> String {
        fn names<'a>(volumes: impl Iterator<Item = &'a Volume>) -> String {
            let names = BTreeSet::from_iter(volumes.map(|volume| format!("data{}", volume.name)));
            Vec::from_iter(names).join(" ")
        }
        let mut lines = BTreeSet::new();
        for (index, vm) in self.vms.iter().enumerate() {
            let labels = u8::from(vm.has_label_by_hand);
            let volumes = names(self.volumes_of(index));
            lines.insert(format!(
                "vm{} {} {labels} [{volumes}]\n",
                vm.name, vm.present_memory_mib
            ));
        }
        lines.extend((0..self.workers).map(|index| format!("worker{index} 64 0 []\n")));
        format!(
            "{}{}\n",
            String::from_iter(lines),
            names(self.volumes.iter())
        )
    }
}

/// Writes three files for each edit: `N.tf`, the changes by hand before its apply in `N.sh`, and `N.expected`.
pub(super) fn write(folder: &Path) -> Result<()> {
    let mut random = Random(SEED.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    // All numbers have three digits, so that names sort in the same way everywhere.
    let mut model = Model {
        last_number: 100,
        ..Model::default()
    };
    for number in 1..=EDITS {
        let by_hand = model.change_by_hand(&mut random);
        let description = loop {
            if let Some(description) = model.edit(&mut random) {
                break description;
            }
        };
        model.apply();
        let path = folder.join(number.to_string());
        std::fs::write(path.with_extension("tf"), model.configuration(description)?)?;
        std::fs::write(path.with_extension("sh"), by_hand)?;
        std::fs::write(path.with_extension("expected"), model.cluster())?;
    }
    Ok(())
}
