//! The defaults of a new VM: a request that shows them, and one that creates a VM with them.

use axum::extract::State;
use blixard_api::{DefaultsQuery, DefinedView, Fault, NewDefinition, PutDefinition};
use blixard_core::{GuestSystem, ImageNeeds, Manifest, Mebibytes, VmDefinition, VmName};
use futures::TryStreamExt;
use serde_json::{Value, json};
use tokio::io::AsyncRead;
use tokio_util::io::StreamReader;

use crate::api::handlers::{definition, image};
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::decode;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::Json;
use crate::api::state::Server;

/// Space that the root disk of a new container has beyond its image. The disk is sparse.
const CONTAINER_FREE_MIB: u64 = 4 << 10;
/// Fields with lists whose items are each merged with the default item. Any other list of the caller replaces the
/// default list.
const MERGED_LISTS: [&str; 1] = ["network_cards"];

pub(crate) async fn show(
    State(server): State<Server>,
    access: Access,
    context: RequestContext,
    Query(query): Query<DefaultsQuery>,
) -> Result<Json<VmDefinition>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let name = "new".parse().expect("this is a valid name");
    Ok(Json(
        defaults(&server, context, &access, name, &query).await,
    ))
}

pub(crate) async fn create(
    State(server): State<Server>,
    access: Access,
    Body(context, request): Body<NewDefinition>,
) -> Result<Json<DefinedView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let chosen = decode_request(&request.definition)?.definition;
    let name = access.vm(&chosen.name)?;
    let mut query = DefaultsQuery::new(chosen.image);
    query.os = request.os;
    query.cdrom = chosen.cdrom;

    let mut definition = json!(defaults(&server, context, &access, name.clone(), &query).await);
    overlay(&mut definition, request.definition, false);
    let mut put = decode_request(&definition)?;
    put.only_new = true;
    put.start = request.start;
    put.dry_run = request.dry_run;
    definition::put(State(server), access, Path(name), Body(context, put)).await
}

/// Decodes a definition so that an error names its field as the caller has sent it.
fn decode_request(definition: &Value) -> Result<PutDefinition, Fault> {
    decode::json(json!({ "definition": definition }).to_string().as_bytes())
}

/// Replaces the parts of a value that a caller has chosen.
fn overlay(value: &mut Value, chosen: Value, merges_items: bool) {
    match (value, chosen) {
        (Value::Object(fields), Value::Object(chosen)) => {
            for (key, chosen) in chosen {
                let merges_items = MERGED_LISTS.contains(&key.as_str());
                overlay(
                    fields.entry(key).or_insert(Value::Null),
                    chosen,
                    merges_items,
                );
            }
        }
        (Value::Array(items), Value::Array(chosen)) if merges_items => {
            let default_item = items.first().cloned().unwrap_or_default();
            items.clear();
            for chosen in chosen {
                let mut item = default_item.clone();
                overlay(&mut item, chosen, false);
                items.push(item);
            }
        }
        (value, chosen) => *value = chosen,
    }
}

async fn defaults(
    server: &Server,
    context: RequestContext,
    access: &Access,
    name: VmName,
    query: &DefaultsQuery,
) -> VmDefinition {
    let mut definition = VmDefinition::new(name, query.image.clone());
    definition.cdrom = query.cdrom;
    if query.os == GuestSystem::Windows {
        definition.suit_windows();
    } else {
        // A VM may be named with another project than that of the request.
        let project = definition.name.in_project(access.home()).project_name();
        let permitted = access.may_use(project.as_str()).then_some(project.as_str());
        definition.suit_image(needs_of(server, context, permitted, query).await);
    }
    definition
}

async fn needs_of(
    server: &Server,
    context: RequestContext,
    project: Option<&str>,
    query: &DefaultsQuery,
) -> ImageNeeds {
    let mut needs = ImageNeeds::default();
    let image = server.inner.raft.read(|state| {
        let image = state.image_in(project?, &query.image)?;
        Some((
            image.manifest.clone(),
            state.boot_mode_of_image(image.id),
            image.clone(),
        ))
    });
    match image {
        Some((manifest, ..)) if manifest.is_container() => {
            let image_bytes = manifest.disk().map_or(0, |disk| disk.virtual_bytes);
            let image_mib = image_bytes.div_ceil(1 << 20);
            needs.listed_disk = Some(Mebibytes(image_mib + CONTAINER_FREE_MIB));
            return needs;
        }
        // The library lists only bootable disks. If a kernel image has the name of an entry, that is a coincidence, and
        // the entry's sizes do not apply.
        Some((Manifest::Kernel { .. }, ..)) => return needs,
        Some((Manifest::Disk(disk), mode, image)) => {
            let content = open_disk(server, context, image);
            needs.virtual_bytes = disk.virtual_bytes;
            needs.is_cd = mode.cdrom
                || query.cdrom
                || blixard_images::is_hybrid_installer(&disk, content).await;
        }
        None => {}
    }

    if query.own_entry {
        needs.listed_memory = query.memory_mib.map(Mebibytes);
        needs.listed_disk = query.disk_mib.map(Mebibytes);
    } else if let Some(entry) = blixard_images::built_in_entry(&query.image) {
        needs.listed_memory = entry.memory_mib.map(Mebibytes);
        needs.listed_disk = entry.disk_mib.map(Mebibytes);
    }
    needs
}

async fn open_disk(
    server: &Server,
    context: RequestContext,
    image: blixard_core::Image,
) -> Option<impl AsyncRead> {
    let response = image::read_part(server, context, image, "disk").await;
    let content = response.ok()?.into_body().into_data_stream();
    Some(StreamReader::new(content.map_err(std::io::Error::other)))
}
