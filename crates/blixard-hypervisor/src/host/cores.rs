//! Chooses the cores for guests on an ARM board that has cores of two kinds.
//!
//! KVM gives a guest the registers of the core on which its CPU was created, and fails when that CPU runs on another kind.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// Folder with a folder for each core.
pub(crate) const CORES: &str = "/sys/devices/system/cpu";

/// Returns the numbers of the cores of the strongest kind, unless all cores are alike.
pub(crate) fn of_one_kind(folder: &Path) -> Option<Vec<usize>> {
    let mut kinds = BTreeMap::<String, (u64, Vec<usize>)>::new();
    for entry in fs::read_dir(folder).ok()?.flatten() {
        let name = entry.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix("cpu")?.parse().ok());
        // Only ARM has this file, and only for cores that are online.
        let kind = fs::read_to_string(entry.path().join("regs/identification/midr_el1"));
        let (Some(number), Ok(kind)) = (number, kind) else {
            continue;
        };
        let capacity = fs::read_to_string(entry.path().join("cpu_capacity"))
            .ok()
            .and_then(|text| text.trim().parse().ok());
        let (total, cores) = kinds.entry(kind).or_default();
        *total += capacity.unwrap_or(1);
        cores.push(number);
    }
    if kinds.len() < 2 {
        return None;
    }
    let (_, mut cores) = kinds.into_values().max_by_key(|(total, _)| *total)?;
    cores.sort_unstable();
    Some(cores)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn guests_get_the_big_cores_of_a_board_with_two_kinds() {
        let dir = tempfile::tempdir().unwrap();
        let add = |numbers: std::ops::Range<usize>, kind: &str, capacity: &str| {
            for number in numbers {
                let core = dir.path().join(format!("cpu{number}"));
                fs::create_dir_all(core.join("regs/identification")).unwrap();
                fs::write(core.join("regs/identification/midr_el1"), kind).unwrap();
                fs::write(core.join("cpu_capacity"), capacity).unwrap();
            }
        };
        fs::create_dir(dir.path().join("cpufreq")).unwrap();

        add(0..4, "0x00000000412fd050\n", "414\n");
        assert_eq!(of_one_kind(dir.path()), None);
        add(4..8, "0x00000000414fd0b0\n", "1024\n");
        assert_eq!(of_one_kind(dir.path()), Some(vec![4, 5, 6, 7]));
    }
}
