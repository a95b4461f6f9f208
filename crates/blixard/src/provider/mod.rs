//! The provider for OpenTofu and Terraform. `blixard-provider` speaks their protocol, and this module has the resources.
//!
//! ```text
//! session.rs          answers the calls of one run of OpenTofu, in the same way for all kinds of resources
//! planning.rs         plans the change of a resource
//! applying.rs         carries out that plan
//! references.rs       what the steps of a plan need of each other
//! retries.rs          lets a refused step wait for the steps beside it
//! detachments.rs      lets one apply detach a volume and delete it
//! refusals.rs         the next step after each refusal
//! values.rs           combines configurations, plans and states
//! timeouts.rs         the block `timeouts`
//! resources.rs        the kinds, their attributes, and the requests for each
//! vms.rs              those requests for VMs
//! images.rs           those for images
//! policies.rs         those for policies
//! attachments.rs      those for attachments
//! host_resources.rs   those for pools and devices
//! data.rs             the data sources
//! ```

mod applying;
mod attachments;
mod data;
mod detachments;
mod host_resources;
mod images;
mod planning;
mod policies;
mod references;
mod refusals;
mod resources;
mod retries;
mod session;
mod timeouts;
mod values;
mod vms;

use futures::StreamExt;
use tokio::sync::mpsc;

use crate::failure::Failure;
use crate::support::output;

use session::Session;

/// Answers the calls of OpenTofu until OpenTofu ends the plugin.
pub(crate) async fn serve() -> anyhow::Result<()> {
    if !blixard_provider::is_started_as_plugin() {
        let failure = Failure::usage("only OpenTofu and Terraform run this command");
        return Err(failure
            .next_step("run `blixard provider install`, and then `tofu init`")
            .into());
    }
    // Ignores Ctrl-C, which reaches the whole process group. OpenTofu then waits for the calls that it has begun, so
    // the provider must go on answering.
    let _interrupts = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;

    let (send, mut calls) = mpsc::channel(1);
    let session = Session::new();
    // This fails only if OpenTofu has ended.
    let announce = |line: &str| drop(output::print(format!("{line}\n").as_bytes()));
    let served = blixard_provider::serve(session.schemas().clone(), send, announce);
    let answered = futures::stream::poll_fn(|context| calls.poll_recv(context))
        .for_each_concurrent(None, async |(call, reply)| {
            drop(reply.send(session.answer(call).await))
        });
    let result = tokio::select! {
        result = served => result,
        () = answered => Ok(()),
    };
    session.close().await;
    result
}
