//! Reads, writes and deletes the policies of the provider. The id of one is its name with its project.

use blixard_api::{Client, PolicyView, PutPolicy};
use blixard_core::PolicyName;
use serde_json::json;

use super::resources::{Json, check_sees, decode, existing, fields_of, joined};
use crate::support::retry::patiently;

/// Returns the full name of a stored policy, with a client in its project. The policy stays in that project when the
/// provider gets another one.
async fn locate(client: &Client, stored: &Json) -> anyhow::Result<(Client, PolicyName)> {
    let name = match decode::<Option<PolicyName>>(&stored["id"])? {
        Some(name) => name,
        None => decode::<PolicyName>(&stored["name"])?.in_project(&client.home_project().await?),
    };
    Ok((client.clone().in_project(Some(&name.project_name())), name))
}

/// Returns the fields of a policy, with its name as the configuration has it.
fn fields(view: &PolicyView, name: &Json) -> Json {
    let policy = &view.definition;
    joined([fields_of(&policy.name, policy), json!({ "name": name })])
}

pub(super) async fn read(client: &Client, stored: &Json) -> anyhow::Result<Option<Json>> {
    let (client, name) = locate(client, stored).await?;
    let found = existing(patiently(&client, async |client| client.policy(&name).await).await)?;
    if found.is_none() {
        // A key without access to the project finds no policy either. That must not count as a deletion.
        check_sees(&client, name.project()).await?;
    }
    Ok(found.map(|view| fields(&view, &stored["name"])))
}

pub(super) async fn write(
    client: &Client,
    wanted: &Json,
    stored: Option<&Json>,
    dry_run: bool,
) -> anyhow::Result<Json> {
    let (client, name) = locate(client, stored.unwrap_or(wanted)).await?;
    let mut request = PutPolicy::new(decode(wanted)?);
    request.definition.name = name;
    request.only_new = stored.is_none();
    request.dry_run = dry_run;
    let view = patiently(&client, async |client| client.put_policy(&request).await).await?;
    Ok(fields(&view, &wanted["name"]))
}

pub(super) async fn delete(client: &Client, stored: &Json) -> anyhow::Result<()> {
    let (client, name) = locate(client, stored).await?;
    let deleted = patiently(&client, async |client| client.delete_policy(&name).await).await;
    // A policy that is gone already is no error.
    existing(deleted)?;
    Ok(())
}
