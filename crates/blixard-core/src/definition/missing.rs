//! Fits the definition of a restored VM or volume to a cluster that has lost some of its pools, devices or domains.

use crate::vm::VmDefinition;
use crate::{NodeId, PoolName, State};

impl State {
    /// Replaces `pool` by the default pool if no host has it, or if it is reserved for other projects. With `node`,
    /// only the pools of that node count. Returns a sentence for the user if the pool was replaced.
    #[doc(hidden)]
    pub fn replace_missing_pool(
        &self,
        project: &str,
        pool: &mut PoolName,
        node: Option<NodeId>,
    ) -> Option<String> {
        let mut pools = self.pools.all().map(|pool| &pool.definition);
        let exists =
            pools.any(|known| known.name == *pool && node.is_none_or(|node| known.node == node));
        if pool.is_default() || exists && self.is_pool_open_to(project, pool) {
            return None;
        }
        let reason = if exists {
            "is reserved for other projects"
        } else {
            "is gone"
        };
        let missing = std::mem::take(pool);
        Some(format!(
            "pool {missing} {reason}, so pool {pool} gets the disk"
        ))
    }

    /// Removes from a definition the pool, the devices and the domains that no host has. With `node`, only the pools and
    /// devices of that node count. Returns a sentence for the user about each removal.
    #[doc(hidden)]
    pub fn leave_out_missing(&self, vm: &mut VmDefinition, node: Option<NodeId>) -> Vec<String> {
        let mut notes =
            Vec::from_iter(self.replace_missing_pool(vm.name.project(), &mut vm.pool, node));
        vm.hardware.devices.retain(|name| {
            let mut devices = self.devices.named(name);
            let exists =
                devices.any(|device| node.is_none_or(|node| device.definition.node == node));
            if !exists {
                notes.push(format!("device {name} is gone, so the VM no longer has it"));
            }
            exists
        });

        let project = vm.name.project().to_owned();
        for card in &mut vm.network_cards {
            card.domains.retain(|route| {
                let is_possible = self.can_serve(&project, route);
                if !is_possible {
                    let name = &route.name;
                    notes.push(format!(
                        "the host or the grant of domain {name} is gone, so the VM no longer has it"
                    ));
                }
                is_possible
            });
        }
        notes
    }
}
