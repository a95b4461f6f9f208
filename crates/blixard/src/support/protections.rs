//! Says which protections a command ends, before it changes anything.

use blixard_api::Client;
pub(crate) use blixard_client::internal::{ended_by, outline};
use blixard_core::Proposal;

use super::confirmation::Confirmation;
use super::output;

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
        output::note(&output::sentence(sentence));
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
