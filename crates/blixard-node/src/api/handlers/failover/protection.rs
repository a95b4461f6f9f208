//! The request for the protections that a change would end.

use axum::extract::State;
use blixard_api::Fault;
use blixard_core::Proposal;
use blixard_core::limits::POLICIES_PER_PROJECT_MAX;

use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::Freshness;
use crate::api::messages::response::EncodedJson;
use crate::api::state::Server;

/// Most policies in one request. Each is compared with every VM of its project.
const POLICIES_MAX: usize = 4 * POLICIES_PER_PROJECT_MAX;

pub(crate) async fn ended(
    State(server): State<Server>,
    access: Access,
    Body(_, proposal): Body<Proposal>,
) -> Result<EncodedJson, Fault> {
    if proposal.policies.len() + proposal.deleted_policies.len() > POLICIES_MAX {
        let text = format!("a request names at most {POLICIES_MAX} policies");
        return Err(Fault::invalid_field("policies", text));
    }
    server.read_barrier(Freshness::default()).await?;
    let sentences = server.long_response(move |state, _| {
        Ok(state.protections_ended_by(&proposal, |project| access.lists(project)))
    });
    sentences.await
}
