//! Requests about migrations, suspended guests and cordons. [`ClientError`] describes the errors of all of them.

use blixard_core::{NodeId, PlannedMigration, VmName};
use http::Method;

use super::{Client, ClientError};
use crate::views::{
    CordonView, DrainView, Migrate, MigrationPlan, MigrationView, PutCordon, VmView,
};

impl Client {
    /// Begins to move a VM to another node.
    pub async fn migrate(
        &self,
        name: &VmName,
        request: &Migrate,
    ) -> Result<MigrationPlan, ClientError> {
        self.call(Method::POST, &format!("/v1/vms/{name}/move"), Some(request))
            .await
    }

    /// Returns the progress of a VM's migration, and the result of its last migration.
    pub async fn vm_move(&self, name: &VmName) -> Result<MigrationView, ClientError> {
        self.get(&format!("/v1/vms/{name}/move")).await
    }

    /// Cancels the migration of a VM.
    pub async fn cancel_move(&self, name: &VmName) -> Result<(), ClientError> {
        self.call(Method::DELETE, &format!("/v1/vms/{name}/move"), None::<&()>)
            .await
    }

    /// Has the memory of a guest saved. The VM's next start continues the guest.
    pub async fn suspend_vm(&self, name: &VmName) -> Result<VmView, ClientError> {
        self.call(
            Method::POST,
            &format!("/v1/vms/{name}/suspend"),
            None::<&()>,
        )
        .await
    }

    /// Lists the cordoned nodes, as the queried node knows them.
    pub async fn cordons(&self) -> Result<Vec<CordonView>, ClientError> {
        self.get("/v1/cluster/cordons").await
    }

    /// Keeps new VMs off a node, or drains it.
    pub async fn cordon(&self, node: NodeId, request: &PutCordon) -> Result<(), ClientError> {
        self.call(
            Method::PUT,
            &format!("/v1/nodes/{node}/cordon"),
            Some(request),
        )
        .await
    }

    /// Ends the cordon and the drain of a node.
    pub async fn uncordon(&self, node: NodeId) -> Result<(), ClientError> {
        self.call(
            Method::DELETE,
            &format!("/v1/nodes/{node}/cordon"),
            None::<&()>,
        )
        .await
    }

    /// Returns what a drain of a node has to move.
    pub async fn drain_plan(
        &self,
        node: NodeId,
        allows_cold: bool,
    ) -> Result<DrainView, ClientError> {
        self.get(&format!("/v1/nodes/{node}/drain?allows_cold={allows_cold}"))
            .await
    }

    /// Returns the migrations that would restore placement rules, and even out the load.
    pub async fn rebalancing(&self) -> Result<Vec<PlannedMigration>, ClientError> {
        self.get("/v1/cluster/rebalance").await
    }
}
