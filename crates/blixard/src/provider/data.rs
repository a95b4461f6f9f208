//! The data sources of the provider.

use std::collections::BTreeMap;

use blixard_api::{Client, NodeState};
use blixard_core::{ImageId, ImageName, NodeId};
use blixard_provider::{Attribute, Mode};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;

use super::resources::{Json, Resource, computed_of, decode};
use crate::failure::{Exit, Failure};
use crate::support::retry::patiently;

const NODES: &str = "blixard_nodes";

#[derive(JsonSchema, Serialize)]
struct ImageData {
    /// Name of the image.
    name: ImageName,
    /// Hash of its manifest.
    id: ImageId,
    /// Size of its files.
    bytes: u64,
    /// Its architecture: amd64 or arm64.
    architecture: String,
}

#[derive(JsonSchema, Serialize)]
struct NodesData {
    /// The members of the cluster.
    nodes: Vec<NodeData>,
}

#[derive(JsonSchema, Serialize)]
struct NodeData {
    /// Number of the node.
    id: NodeId,
    /// Name of its host.
    name: Option<String>,
    /// Its state, such as `ready`.
    state: NodeState,
    /// Its labels.
    labels: BTreeMap<String, String>,
}

pub(super) fn schemas() -> BTreeMap<String, Vec<Attribute>> {
    let by_name = |mut attributes: Vec<Attribute>| {
        attributes.retain(|attribute| attribute.name != super::timeouts::NAME);
        for attribute in &mut attributes {
            attribute.change_all(&|part| part.mode = Mode::Computed);
            if attribute.name == "name" {
                attribute.mode = Mode::Required;
            }
        }
        attributes
    };
    let all = [
        (Resource::Vm.name(), by_name(Resource::Vm.attributes())),
        (Resource::Image.name(), by_name(computed_of::<ImageData>())),
        (NODES, computed_of::<NodesData>()),
    ];
    all.map(|(name, attributes)| (name.to_owned(), attributes))
        .into()
}

/// Returns the value of a data source. Those that describe one object take its name.
pub(super) async fn read(client: &Client, kind: &str, name: &Json) -> anyhow::Result<Json> {
    if kind == NODES {
        let cluster = patiently(client, async |client| {
            client.cluster_without_digest(false).await
        })
        .await?;
        let nodes = cluster.nodes.into_iter().map(|node| NodeData {
            id: node.id,
            name: node.name,
            state: node.state,
            labels: node.labels,
        });
        return Ok(json!(NodesData {
            nodes: nodes.collect()
        }));
    }

    if Resource::named(kind)? == Resource::Image {
        let name = decode(name)?;
        let view = patiently(client, async |client| client.image(&name).await).await?;
        return Ok(json!(ImageData {
            name: view.name,
            id: view.id,
            bytes: view.bytes,
            architecture: view.architecture,
        }));
    }

    let name = name.as_str().unwrap_or_default();
    let found = Resource::Vm
        .read(client, &Resource::Vm.key_of_import(name))
        .await?;
    Ok(
        found
            .ok_or_else(|| Failure::new(Exit::NotFound, format!("there is no VM named {name}")))?,
    )
}
