//! Warns of deleted disks that the trash has no room for.

use blixard_api::{Client, VmView};

use crate::support::output;

/// A trash erases its entries while the free space of their file system is below a reserve: the size divided by
/// `RESERVE_DIVISOR`, and at least `RESERVE_MIB_MIN`.
const RESERVE_DIVISOR: u64 = 10;
const RESERVE_MIB_MIN: u64 = 1024;

fn is_short_of_space(size_mib: u64, free_mib: u64) -> bool {
    free_mib < RESERVE_MIB_MIN.max(size_mib / RESERVE_DIVISOR)
}

/// Prints a warning for each VM whose pool is short of space. Prints nothing if the pools cannot be listed.
pub(super) async fn warn(client: &Client, vms: &[VmView]) {
    let Ok(pools) = client.pools().await else {
        return;
    };
    for vm in vms.iter().filter(|vm| vm.disk_mib > 0) {
        let mut pools = pools.iter();
        let own =
            pools.find(|pool| Some(pool.node) == vm.node && pool.name == vm.options.pool.name);
        if let Some(pool) = own
            && let Some(free_mib) = pool.free_mib
            && is_short_of_space(pool.size_mib, free_mib)
        {
            output::note(&format!(
                "warning: pool {} has only {} free, so the trash may erase the disk of {} at once",
                pool.name,
                output::mebibytes(free_mib),
                vm.name
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_pool_is_short_of_space_below_a_tenth_or_a_gibibyte() {
        for (size_mib, free_mib, is_short) in [
            (2048, 1000, true),
            (2048, 1100, false),
            (50_000, 4_000, true),
            (50_000, 6_000, false),
        ] {
            assert_eq!(
                super::is_short_of_space(size_mib, free_mib),
                is_short,
                "{free_mib} of {size_mib}"
            );
        }
    }
}
