//! Says which protections a command ends, before it changes anything.

use blixard_api::{Client, ClientError, FaultKind};
use blixard_core::{FirstBoot, Proposal, VmDefinition};

use super::confirmation::Confirmation;
use super::output;

/// Returns a sentence for each protection that a proposal ends.
pub(crate) async fn ended_by(client: &Client, proposal: &Proposal) -> anyhow::Result<Vec<String>> {
    let everywhere = client.clone().in_project(None);
    match everywhere.ended_protections(proposal).await {
        Ok(sentences) => Ok(sentences),
        Err(error) if error.needs_upgrade() => Ok(Vec::new()),
        // The command itself gets the refusal, in the words that fit it.
        Err(ClientError::Fault(fault)) if fault.kind != FaultKind::Unavailable => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Returns a definition without its large parts, which protect nothing.
pub(crate) fn outline(definition: &VmDefinition) -> VmDefinition {
    let mut outline = definition.clone();
    outline.first_boot = FirstBoot::default();
    outline.container = Default::default();
    outline
}

/// Prints sentences about losses, and asks on a terminal if there are any.
pub(crate) async fn confirm_losses(
    sentences: &[String],
    confirmation: Confirmation,
    question: &str,
) -> anyhow::Result<()> {
    if sentences.is_empty() {
        return Ok(());
    }
    for sentence in sentences {
        output::note(&output::clean(sentence));
    }
    confirmation.ask(question).await
}

/// Prints the protections that a proposal ends, and asks on a terminal if there are any.
pub(crate) async fn confirm(
    client: &Client,
    proposal: &Proposal,
    confirmation: Confirmation,
    question: &str,
) -> anyhow::Result<()> {
    confirm_losses(&ended_by(client, proposal).await?, confirmation, question).await
}
