//! Requests for many VMs at once.

use std::collections::BTreeSet;

use http::Method;

use super::{Client, ClientError};
use crate::views::{DeleteDefinition, StopVm, VmBatch, VmStep, VmStepView};

/// Most bytes of the steps in one request. A node reads bodies of up to 1 MiB.
const STEPS_BYTES_MAX: usize = 1000 << 10;

/// Returns the number of the first steps that fit into one request, and name no VM twice. That is at least one.
fn count_fitting(steps: &[VmStep]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    let mut names = BTreeSet::new();
    for step in steps.iter().take(VmBatch::STEPS_MAX) {
        let Ok(json) = serde_json::to_vec(step) else {
            break;
        };
        // One more byte is for the comma.
        bytes += json.len() + 1;
        if bytes > STEPS_BYTES_MAX || !names.insert(step.name().clone()) {
            break;
        }
        count += 1;
    }
    count.max(1)
}

impl Client {
    /// Carries out any number of steps with few requests, and returns their results in order. A node before release
    /// 0.4.0 gets a request for each step.
    ///
    /// A request that fails as a whole is the last result. Its steps may have taken effect if the error says so.
    pub async fn change_vms(&self, batch: &VmBatch) -> Vec<Result<VmStepView, ClientError>> {
        let mut results = Vec::new();
        let mut rest = &batch.steps[..];
        let mut takes_batches = true;
        while let [first, ..] = rest {
            let count = if takes_batches {
                count_fitting(rest)
            } else {
                1
            };
            if count == 1 {
                results.push(self.take_step(first).await);
            } else {
                let mut part = VmBatch::new(rest[..count].to_vec());
                part.stop_at_failure = batch.stop_at_failure;
                match self.send_batch(&part).await {
                    Ok(more) => results.extend(more),
                    Err(error) if error.needs_upgrade() => {
                        takes_batches = false;
                        continue;
                    }
                    Err(error) => {
                        results.push(Err(error));
                        break;
                    }
                }
            }

            if batch.stop_at_failure && results.last().is_some_and(Result::is_err) {
                break;
            }
            rest = &rest[count..];
        }
        results
    }

    async fn send_batch(
        &self,
        batch: &VmBatch,
    ) -> Result<impl Iterator<Item = Result<VmStepView, ClientError>> + use<>, ClientError> {
        let views: Vec<VmStepView> = self
            .call(Method::POST, "/v1/vm-batches", Some(batch))
            .await?;
        Ok(views.into_iter().map(|mut view| match view.fault.take() {
            Some(fault) => Err(fault.into()),
            None => Ok(view),
        }))
    }

    /// Sends one step as the request that all releases know for it.
    async fn take_step(&self, step: &VmStep) -> Result<VmStepView, ClientError> {
        let name = step.name();
        let mut view = VmStepView::default();
        match *step {
            VmStep::Put(ref request) => {
                view.defined = Some(self.put_definition(name, request).await?)
            }
            VmStep::Start { .. } => view.vm = Some(self.start_vm(name).await?),
            VmStep::Stop { timeout_ms, .. } => {
                view.vm = Some(self.stop_vm(name, &StopVm { timeout_ms }).await?);
            }
            VmStep::Delete {
                id: None,
                revision: None,
                ..
            } => self.delete_vm(name).await?,
            VmStep::Delete { id, revision, .. } => {
                let conditions = DeleteDefinition {
                    id,
                    revision,
                    dry_run: false,
                };
                self.delete_definition(name, conditions).await?;
            }
        }
        Ok(view)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::VmDefinition;

    use super::*;
    use crate::PutDefinition;

    #[test]
    fn a_request_is_limited_in_steps_and_in_bytes_and_names_no_vm_twice() {
        let step = |number: usize, user_data_bytes: usize| {
            let name = format!("web-{number}").parse().unwrap();
            let mut definition = VmDefinition::new(name, "tiny".parse().unwrap());
            definition.first_boot.user_data = Some("x".repeat(user_data_bytes));
            VmStep::Put(Box::new(PutDefinition::new(definition)))
        };
        let count = |(steps, bytes)| {
            count_fitting(&Vec::from_iter(
                (0..steps).map(|number| step(number, bytes)),
            ))
        };
        let cases = [(1200, 1), (20, 64_000), (2, 2_000_000)];
        assert_eq!(cases.map(count), [1000, 15, 1]);
        assert_eq!(count_fitting(&[1, 2, 1].map(|number| step(number, 1))), 2);
    }
}
