//! The random faults of the series: hosts die and return with wrong clocks, and pools fail and return with old content.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::bench::Bench;
use crate::clocks::Clock;
use crate::random::Random;

const HOSTS: [usize; 2] = [1, 2];

#[derive(Default)]
pub(super) struct Faults {
    pub(super) dead: Option<usize>,
    /// True once a pool has returned with old content.
    pub(super) has_old_pool: bool,
    has_pools: bool,
    /// Host whose pool is not mounted.
    unmounted: Option<usize>,
    /// Copy of each pool that has not been brought back yet.
    saved_pools: BTreeMap<usize, PathBuf>,
}

impl Faults {
    pub(super) fn add_pools(&mut self, bench: &Bench) {
        for host in HOSTS {
            bench.add_pool(host, &bench.pool_path(host));
        }
        self.has_pools = true;
    }

    /// Copies the pools. No guest may run.
    pub(super) fn save_pools(&mut self, bench: &Bench) {
        for host in HOSTS {
            self.saved_pools.insert(host, bench.save_pool(host));
        }
    }

    /// Causes or ends a fault. Returns its description.
    pub(super) fn change(&mut self, bench: &mut Bench, random: &mut Random) -> String {
        let any_host = HOSTS[random.below(2) as usize];
        if self.has_pools && random.below(4) == 0 {
            if let Some(host) = self.mount_pool(bench) {
                return format!("the pool of host {host} returns");
            }
            bench.unmount_pool(any_host);
            self.unmounted = Some(any_host);
            return format!("the pool of host {any_host} fails");
        }

        let Some(dead) = self.dead.take() else {
            bench.kill_host(any_host);
            self.dead = Some(any_host);
            return format!("host {any_host} dies");
        };
        if random.below(2) == 0 {
            return self.boot(bench, dead, random);
        }
        let other = 3 - dead;
        bench.kill_host(other);
        self.dead = Some(other);
        let boot = self.boot(bench, dead, random);
        format!("host {other} dies too, and {boot}")
    }

    /// Mounts the pool that has failed, if there is one. Returns its host.
    pub(super) fn mount_pool(&mut self, bench: &Bench) -> Option<usize> {
        let host = self.unmounted.take()?;
        bench.mount_pool(host);
        Some(host)
    }

    fn boot(&mut self, bench: &mut Bench, host: usize, random: &mut Random) -> String {
        let mut text = format!("host {host} returns");
        if self.unmounted != Some(host)
            && random.below(2) == 0
            && let Some(saved) = self.saved_pools.remove(&host)
        {
            bench.replace_pool(host, &saved);
            self.has_old_pool = true;
            text += ", with an old pool";
        }

        if random.below(3) > 0 {
            bench.start_host(host);
            return text;
        }
        let clock = Clock::set(&bench.cluster, "-7d\n");
        bench.cluster.spawn_with(host, &[], &clock.environment());
        bench.cluster.wait_ready(host);
        text + ", with last week's time"
    }
}
