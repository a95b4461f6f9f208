//! Reads, writes and deletes the VMs of the provider. Each write names the id and revision that the plan has read.

use std::net::Ipv4Addr;
use std::time::Duration;

use blixard_api::{Client, DefinitionView, DeleteDefinition, Effect, PutDefinition, VmView};
use blixard_client::internal::{FailureKind, Goal, TimeLimit, VmWait};
use blixard_core::{Applies, NodeId, VmDefinition, VmId, VmName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::resources::{Json, Run, Written, check_sees, decode, existing, joined};
use crate::commands::vm::set::difference_text;

use crate::commands::vm::wait;
use crate::support::retry::patiently;

/// Time for which an apply waits until a VM runs or is gone, unless the block `timeouts` has another.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);

fn wait_limit(configured: Option<Duration>) -> TimeLimit {
    TimeLimit {
        time: configured.unwrap_or(WAIT_TIMEOUT),
        kind: FailureKind::WaitFailed,
    }
}

/// Attributes of a VM that matter only at its creation.
#[derive(JsonSchema, Deserialize)]
pub(super) struct Creation {
    /// False to create the VM without starting it. An existing VM is neither started nor stopped.
    start: Option<bool>,
}

/// Attributes of a VM that only the provider sets.
#[derive(JsonSchema, Serialize)]
pub(super) struct Status {
    /// Name with the project.
    full_name: VmName,
    /// Number of its node.
    node: Option<NodeId>,
    /// Its address in the private network.
    address: Option<Ipv4Addr>,
    /// Its phase, such as `running`.
    phase: String,
}

fn fields(definition: &VmDefinition, vm: &VmView) -> Json {
    let status = Status {
        full_name: vm.name.clone(),
        node: vm.node,
        address: vm.options.network.as_ref().map(|card| card.address),
        phase: vm.phase.clone(),
    };
    let identifiers = json!({ "id": vm.id, "revision": definition.revision() });
    joined([json!(definition), json!(status), identifiers])
}

/// Finds a VM by its name, or by its id if another client has renamed it.
async fn find(client: &Client, stored: &Json) -> anyhow::Result<Option<DefinitionView>> {
    let name: VmName = decode(&stored["full_name"])?;
    let id: Option<VmId> = decode(&stored["id"])?;
    if id.is_none() {
        return Ok(existing(
            patiently(client, async |client| client.definition(&name).await).await,
        )?);
    }

    // `full_name` determines the project, even if it has no dot. The provider's project must not apply to it.
    let client = &client.clone().in_project(Some(&name.project_name()));
    let named = existing(patiently(client, async |client| client.definition(&name).await).await)?;
    if let Some(view) = named.filter(|view| Some(view.id) == id) {
        return Ok(Some(view));
    }
    check_sees(client, name.project()).await?;
    let all = existing(patiently(client, async |client| client.definitions(&[]).await).await)?;
    Ok(all.into_iter().flatten().find(|view| Some(view.id) == id))
}

pub(super) async fn read(client: &Client, stored: &Json) -> anyhow::Result<Option<Json>> {
    let Some(view) = find(client, stored).await?.filter(|view| !view.deleting) else {
        return Ok(None);
    };
    let name = &view.definition.name;
    let client = &client.clone().in_project(Some(&name.project_name()));
    let vm = patiently(client, async |client| client.vm(name).await).await?;
    let mut fields = fields(&view.definition, &vm);
    // The node may have left the user data out of the definition. Its hash would then differ from the node's revision.
    fields["revision"] = json!(view.revision);
    if stored["id"].is_null() {
        fields["name"] = stored["name"].clone();
        // No node reports `start`. With any stored value but null, the plan after `tofu import` shows no change.
        fields["start"] = json!(true);
    }
    Ok(Some(fields))
}

pub(super) async fn write(
    client: &Client,
    wanted: &Json,
    stored: Option<&Json>,
    run: Run,
) -> anyhow::Result<Written> {
    let creation: Creation = decode(wanted)?;
    let mut definition = wanted.clone();
    definition
        .as_object_mut()
        .map(|fields| fields.remove("start"));
    let mut request = PutDefinition::new(decode(&definition)?);
    request.dry_run = run == Run::Dry;
    request.start = creation.start.unwrap_or(true);

    let mut name = request.definition.name.clone();
    let mut client = client.clone();
    match stored {
        Some(stored) => {
            name = decode(&stored["full_name"])?;
            client = client.in_project(Some(&name.project_name()));
            request.id = decode(&stored["id"])?;
            request.revision = decode(&stored["revision"])?;
        }
        None => request.only_new = true,
    }
    let defined = patiently(&client, async |client| {
        client.put_definition(&name, &request).await
    })
    .await?;

    let later = defined
        .differences
        .iter()
        .filter(|difference| difference.applies != Applies::Now || difference.property == "image");
    let later = later.map(|difference| format!("VM {name}: {}", difference_text(difference)));
    let mut written = Written {
        fields: json!(defined.definition),
        is_unchanged: defined.effect == Effect::Unchanged,
        warnings: later.chain(defined.warnings).collect(),
        later_problem: None,
    };
    let Some(mut vm) = defined.vm else {
        return Ok(written);
    };
    if let Run::Real { limit } = run
        && request.only_new
        && request.start
    {
        let wait = VmWait {
            name: vm.name.clone(),
            id: vm.id,
            goal: Goal::Settled(vm.desired),
            limit: wait_limit(limit),
        };
        match wait::with_status_line(&client, &wait).await {
            Ok(running) => vm = running.unwrap_or(vm),
            Err(error) => written.later_problem = Some(format!("{error:#}")),
        }
    }
    written.fields = fields(&defined.definition, &vm);
    Ok(written)
}

pub(super) async fn delete(
    client: &Client,
    stored: &Json,
    limit: Option<Duration>,
) -> anyhow::Result<()> {
    let Some(view) = find(client, stored).await? else {
        return Ok(());
    };
    let name = view.definition.name.clone();
    let client = &client.clone().in_project(Some(&name.project_name()));
    if !view.deleting {
        let mut conditions = DeleteDefinition::expecting(&view);
        conditions.revision = decode(&stored["revision"])?;
        existing(
            patiently(client, async |client| {
                client.delete_definition(&name, conditions).await
            })
            .await,
        )?;
    }

    // Waits until the VM is gone, because later steps can delete its volumes and its image only then.
    let wait = VmWait {
        name,
        id: view.id,
        goal: Goal::Gone,
        limit: wait_limit(limit),
    };
    wait::with_status_line(client, &wait).await.map(drop)
}
