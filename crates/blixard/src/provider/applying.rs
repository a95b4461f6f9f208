//! Carries out the plan of one resource.
//!
//! A write gets the values of the plan, never those of the configuration: with `ignore_changes`, the two differ.

use std::time::Duration;

use blixard_provider::{Reply, Value};

use super::refusals::{may_pass, with_advice, with_order_advice};
use super::resources::{Json, Resource, Run};
use super::session::Session;
use super::timeouts;
use super::values::{self, arguments, resolve};
use crate::failure::{Exit, Failure};

/// Ends a step at its time limit, except the step of a VM. `vms.rs` limits only its waits, because a VM that was
/// created must enter OpenTofu's state even if it does not run in time.
async fn within<T>(
    resource: Resource,
    limit: Option<Duration>,
    step: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let Some(limit) = limit.filter(|_| resource != Resource::Vm) else {
        return step.await;
    };
    let Ok(result) = tokio::time::timeout(limit, step).await else {
        let text = format!(
            "the step has not ended within {}",
            humantime::format_duration(limit)
        );
        let failure = Failure::new(Exit::WaitFailed, text);
        return Err(failure
            .next_step("raise the limit in the block `timeouts`")
            .into());
    };
    result
}

impl Session {
    /// Creates, changes or deletes a resource.
    pub(super) async fn apply(
        &self,
        resource: Resource,
        prior: &Value,
        planned: &Value,
        reply: &mut Reply,
    ) -> anyhow::Result<()> {
        let client = self.client()?;
        let mut stored = values::stored(prior);
        if let Some(stored) = &mut stored {
            self.detachments.update_revision(stored).await;
        }
        if *planned == Value::Null {
            let limit = timeouts::limit_of(prior, "delete")?;
            self.delete(resource, &stored.unwrap_or_default(), limit)
                .await?;
            reply.value = Value::Null;
            return Ok(());
        }

        let wanted = arguments(self.attributes(resource), planned);
        let stored = stored.as_ref();
        let mut step = "create";
        if let Some(stored) = stored {
            resource.check_revision(client, stored).await?;
            step = "update";
        }
        let limit = timeouts::limit_of(planned, step)?;
        let write = async || {
            let written = resource.write(client, &wanted, stored, Run::Real { limit });
            within(resource, limit, written).await
        };
        let written = self.retries.run(may_pass, write).await;
        let written = written.map_err(|error| with_advice(resource, &wanted, stored, error))?;

        reply.value = resolve(planned, &self.state_of(resource, written.fields));
        // The resource exists now, so a later problem is only a warning. After an error, OpenTofu would replace the
        // resource at the next apply, and a VM would lose its disk.
        reply.warnings.extend(written.later_problem);
        Ok(())
    }

    async fn delete(
        &self,
        resource: Resource,
        stored: &Json,
        limit: Option<Duration>,
    ) -> anyhow::Result<()> {
        let client = self.client()?;
        let delete = async || {
            if resource == Resource::Volume {
                self.detachments.detach_if_planned(client, stored).await?;
            }
            within(resource, limit, resource.delete(client, stored, limit)).await
        };
        let deleted = self.retries.run(may_pass, delete).await;
        deleted.map_err(|error| with_order_advice(resource, error))
    }
}
