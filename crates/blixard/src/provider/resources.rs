//! The kinds of resources: their attributes, and the requests that read, write and delete one.
//!
//! A resource is JSON here: its definition in the form of the API, beside the attributes that only the provider sets.

use std::time::Duration;

use anyhow::Context;
use blixard_api::{
    Client, ClientError, ClientView, ErrorCode, Fault, FaultKind, PutGrant, PutLan, PutProject,
    PutVolume,
};
use blixard_client::internal::{AttachmentEntry, DeviceEntry, PoolEntry};
use blixard_core::{
    ClientRole, EndpointId, LanDefinition, Policy, Project, ProjectName, VmDefinition,
    VolumeDefinition, VolumeName,
};
use blixard_provider::{Attribute, Mode, Value};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{attachments, host_resources, images, policies, timeouts, vms};
use crate::failure::{Exit, Failure};
use crate::support::retry::patiently;

pub(super) type Json = serde_json::Value;

/// Kind of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Vm,
    Volume,
    Image,
    Network,
    Project,
    Grant,
    Policy,
    Pool,
    Device,
    Attachment,
}

/// Way in which a write is run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Run {
    /// The node only checks the write.
    Dry,
    /// The node carries the write out. `limit` is from the block `timeouts`.
    Real { limit: Option<Duration> },
}

/// Result of a write, or of its dry run.
#[derive(Default)]
pub(super) struct Written {
    pub(super) fields: Json,
    pub(super) is_unchanged: bool,
    /// Remarks for a plan.
    pub(super) warnings: Vec<String>,
    /// Failure after a successful write, such as that of a new VM to start. It becomes a warning.
    pub(super) later_problem: Option<String>,
}

/// Role of a key.
#[derive(JsonSchema, Serialize, Deserialize)]
struct GrantSpec {
    /// Id of the key, from `blixard client id`.
    client: EndpointId,
    /// The role: viewer, operator or admin.
    role: ClientRole,
    /// Project in which it holds. Without a value, the whole cluster.
    project: Option<ProjectName>,
    /// Display name of the key.
    name: Option<String>,
    /// Seconds after which the role ends. The next apply then grants it again.
    ttl_s: Option<u64>,
}

/// Attributes that each resource has.
#[derive(JsonSchema, Serialize)]
struct Identifiers {
    /// Text that identifies the resource.
    id: String,
    /// Hash of the definition, as the node has it.
    revision: String,
}

/// Attributes of a volume that only the provider sets.
#[derive(JsonSchema, Serialize)]
struct VolumeStatus {
    /// Name with the project.
    full_name: VolumeName,
    /// Serial number under which a guest finds it in /dev/disk/by-id.
    serial: VolumeName,
}

/// Returns the attributes for the fields of a type.
pub(super) fn attributes_of<T: JsonSchema>() -> Vec<Attribute> {
    let settings = schemars::generate::SchemaSettings::draft07()
        .with(|settings| settings.inline_subschemas = true);
    let schema = settings.into_generator().into_root_schema_for::<T>();
    let mut attributes = Attribute::all_of(schema.as_value());
    for attribute in &mut attributes {
        attribute.change_all(&|part| {
            part.is_sensitive =
                matches!(&*part.name, "user_data" | "inline_files" | "env" | "shares");
        });
    }
    attributes
}

/// Like `attributes_of`, but marks all as attributes that only the provider sets.
pub(super) fn computed_of<T: JsonSchema>() -> Vec<Attribute> {
    let mut attributes = attributes_of::<T>();
    for attribute in &mut attributes {
        attribute.change_all(&|part| part.mode = Mode::Computed);
    }
    attributes
}

pub(super) fn decode<T: DeserializeOwned>(value: &Json) -> anyhow::Result<T> {
    serde_path_to_error::deserialize(value).map_err(|error| Failure::usage(error).into())
}

/// Joins the fields of objects.
pub(super) fn joined(parts: impl IntoIterator<Item = Json>) -> Json {
    let mut all = serde_json::Map::new();
    for part in parts {
        if let Json::Object(fields) = part {
            all.extend(fields);
        }
    }
    all.into()
}

/// Returns the fields of a resource for which the API has no revision. A hash of the definition serves as its revision.
pub(super) fn fields_of(id: impl ToString, definition: &impl Serialize) -> Json {
    let definition = json!(definition);
    let identifiers = Identifiers {
        id: id.to_string(),
        revision: blake3::hash(definition.to_string().as_bytes()).to_hex()[..32].to_owned(),
    };
    joined([definition, json!(identifiers)])
}

/// Returns `None` for an object that does not exist.
pub(super) fn existing<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(ClientError::Fault(fault))
            if fault.kind == FaultKind::NotFound && fault.code != ErrorCode::NeedsUpgrade =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Checks that the caller would see an object of a project if it existed. Nodes answer "not found" in both cases.
pub(super) async fn check_sees(client: &Client, project: &str) -> anyhow::Result<()> {
    let caller = patiently(client, async |client| client.caller().await).await?;
    let covers = |grant: &blixard_core::RoleGrant| {
        grant
            .project
            .as_ref()
            .is_none_or(|name| name.as_str() == project)
    };
    anyhow::ensure!(
        caller.grants.iter().any(covers) || caller.grants.is_empty(),
        "your key has no role in project {project}"
    );
    Ok(())
}

pub(super) fn name_taken(what: String) -> anyhow::Error {
    let text = format!("{what} exists already");
    ClientError::from(Fault::with_code(
        FaultKind::Conflict,
        ErrorCode::NameTaken,
        text,
    ))
    .into()
}

impl Resource {
    pub(super) const ALL: [Self; 10] = [
        Self::Vm,
        Self::Volume,
        Self::Image,
        Self::Network,
        Self::Project,
        Self::Grant,
        Self::Policy,
        Self::Pool,
        Self::Device,
        Self::Attachment,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Vm => "blixard_vm",
            Self::Volume => "blixard_volume",
            Self::Image => "blixard_image",
            Self::Network => "blixard_network",
            Self::Project => "blixard_project",
            Self::Grant => "blixard_grant",
            Self::Policy => "blixard_policy",
            Self::Pool => "blixard_pool",
            Self::Device => "blixard_device",
            Self::Attachment => "blixard_attachment",
        }
    }

    pub(super) fn named(name: &str) -> anyhow::Result<Self> {
        let found = Self::ALL
            .into_iter()
            .find(|resource| resource.name() == name);
        found.with_context(|| format!("the provider has no resource {name}"))
    }

    pub(super) fn attributes(self) -> Vec<Attribute> {
        let own = match self {
            Self::Vm => [
                attributes_of::<VmDefinition>(),
                attributes_of::<vms::Creation>(),
                computed_of::<vms::Status>(),
            ]
            .concat(),
            Self::Volume => [
                attributes_of::<VolumeDefinition>(),
                computed_of::<VolumeStatus>(),
            ]
            .concat(),
            Self::Image => [
                attributes_of::<images::ImageSpec>(),
                computed_of::<images::Status>(),
            ]
            .concat(),
            Self::Network => attributes_of::<LanDefinition>(),
            Self::Project => attributes_of::<Project>(),
            Self::Grant => attributes_of::<GrantSpec>(),
            Self::Policy => attributes_of::<Policy>(),
            Self::Pool => attributes_of::<PoolEntry>(),
            Self::Device => attributes_of::<DeviceEntry>(),
            Self::Attachment => [
                attributes_of::<AttachmentEntry>(),
                computed_of::<attachments::Status>(),
            ]
            .concat(),
        };
        [
            own,
            computed_of::<Identifiers>(),
            vec![timeouts::attribute()],
        ]
        .concat()
    }

    /// Returns the attributes that matter only for a write, so that no node reports them.
    pub(super) fn unreadable(self) -> &'static [&'static str] {
        match self {
            Self::Vm => &["start"],
            Self::Volume => &["image"],
            Self::Image => &["from", "checksum", "data", "project"],
            Self::Grant => &["ttl_s"],
            Self::Network
            | Self::Project
            | Self::Policy
            | Self::Pool
            | Self::Device
            | Self::Attachment => &[],
        }
    }

    /// Returns the changed attributes that force a replacement of the resource. For a VM the list is empty, because its
    /// disk must be lost only on request, with `-replace`.
    pub(super) async fn replacing(
        self,
        client: &Client,
        prior: &Value,
        config: &Value,
    ) -> anyhow::Result<Vec<&'static str>> {
        let mut names = match self {
            _ if *prior == Value::Null => vec![],
            Self::Vm => vec![],
            Self::Volume | Self::Network | Self::Project | Self::Policy => vec!["name"],
            // After `tofu import`, the state has no `from`, so only the name can be compared.
            Self::Image if *prior.get("from") == Value::Null => vec!["name"],
            Self::Image => vec!["name", "from", "checksum", "project"],
            Self::Grant => vec!["client", "project"],
            Self::Pool => vec!["name", "host", "path"],
            Self::Device => vec!["name", "host"],
            Self::Attachment => vec!["point", "to"],
        };
        names.retain(|name| prior.get(name) != config.get(name));

        // A volume is not deleted because its name is written with or without its project.
        if let (Self::Volume, [_], Some(name)) = (self, &names[..], config.get("name").to_json()) {
            let name = decode::<VolumeName>(&name)?.in_project(&client.home_project().await?);
            names.retain(|_| *prior.get("full_name") != json!(name).into());
        }
        Ok(names)
    }

    /// Returns the part of a state by which [`Self::read`] finds what `tofu import` names.
    pub(super) fn key_of_import(self, text: &str) -> Json {
        match self {
            Self::Grant => {
                let (client, project) = text.split_once('/').unzip();
                json!({ "client": client.unwrap_or(text), "project": project })
            }
            Self::Pool | Self::Device => {
                let (host, name) = text.split_once('/').unwrap_or(("", text));
                json!({ "name": name, "host": host })
            }
            Self::Attachment => {
                let (to, point) = text.split_once('/').unwrap_or((text, ""));
                json!({ "point": point, "to": to })
            }
            _ => json!({ "name": text, "full_name": text }),
        }
    }

    /// Returns the text by which `tofu import` names a configured resource.
    pub(super) fn name_for_import(self, wanted: &Json) -> String {
        let text = |name: &str| wanted[name].as_str().unwrap_or_default();
        match (self, text("project")) {
            (Self::Grant, "") => text("client").to_owned(),
            (Self::Grant, project) => format!("{}/{project}", text("client")),
            (Self::Pool | Self::Device, _) => format!("{}/{}", text("host"), text("name")),
            (Self::Attachment, _) => format!("{}/{}", text("to"), text("point")),
            _ => text("name").to_owned(),
        }
    }

    /// Checks that no other client has changed a resource since the plan. For a VM, the node checks that with the write.
    pub(super) async fn check_revision(self, client: &Client, stored: &Json) -> anyhow::Result<()> {
        if !matches!(
            self,
            Self::Volume | Self::Network | Self::Project | Self::Policy
        ) {
            return Ok(());
        }
        let present = self.read(client, stored).await?;
        if present.is_some_and(|present| present["revision"] == stored["revision"]) {
            return Ok(());
        }
        let name = self.name_for_import(stored);
        let text = format!("{} {name} was changed since the plan", self.name());
        Err(Failure::new(Exit::Conflict, text)
            .next_step("plan again")
            .into())
    }

    /// Returns a resource as it is now, or `None` if it is gone.
    pub(super) async fn read(self, client: &Client, stored: &Json) -> anyhow::Result<Option<Json>> {
        match self {
            Self::Vm => vms::read(client, stored).await,
            Self::Policy => policies::read(client, stored).await,
            Self::Attachment => attachments::read(client, stored).await,
            Self::Pool => host_resources::read::<PoolEntry>(client, stored).await,
            Self::Device => host_resources::read::<DeviceEntry>(client, stored).await,
            Self::Volume => {
                let name: VolumeName = decode(&stored["full_name"])?;
                let client = &volume_client(client, Some(stored))?;
                let found =
                    existing(patiently(client, async |client| client.volume(&name).await).await)?;
                let found =
                    found.filter(|view| stored["id"].is_null() || stored["id"] == json!(view.id));
                if found.is_none() && !stored["id"].is_null() {
                    check_sees(client, name.project()).await?;
                }
                Ok(found.map(|view| volume_fields(&view, &stored["name"])))
            }
            Self::Image => images::read(client, stored).await,
            Self::Network => {
                let all = patiently(client, async |client| client.lans().await).await?;
                let found = all.iter().find(|view| stored["name"] == view.name.as_str());
                Ok(found.map(|view| fields_of(&view.name, &view.definition())))
            }
            Self::Project => {
                let name: ProjectName = decode(&stored["name"])?;
                let found =
                    existing(patiently(client, async |client| client.project(&name).await).await)?;
                if found.is_none() {
                    check_sees(client, name.as_str()).await?;
                }
                Ok(found.map(|view| fields_of(&name, &view.definition)))
            }
            Self::Grant => {
                let key: EndpointId = decode(&stored["client"])?;
                let project = decode(&stored["project"])?;
                let all = patiently(client, async |client| client.clients().await).await?;
                let found = all.iter().find(|view| view.id == key);
                Ok(found.and_then(|view| grant_fields(view, project)))
            }
        }
    }

    /// Creates a resource, or changes the one that was stored.
    pub(super) async fn write(
        self,
        client: &Client,
        wanted: &Json,
        stored: Option<&Json>,
        run: Run,
    ) -> anyhow::Result<Written> {
        let dry_run = run == Run::Dry;
        let fields = match self {
            Self::Vm => return vms::write(client, wanted, stored, run).await,
            Self::Volume => {
                let client = volume_client(client, stored)?;
                write_volume(&client, wanted, stored, dry_run).await?
            }
            Self::Policy => policies::write(client, wanted, stored, dry_run).await?,
            Self::Attachment => attachments::write(client, wanted, stored, dry_run).await?,
            Self::Pool => {
                host_resources::write::<PoolEntry>(client, wanted, stored, dry_run).await?
            }
            Self::Device => {
                host_resources::write::<DeviceEntry>(client, wanted, stored, dry_run).await?
            }
            Self::Image => match stored {
                Some(stored) => joined([stored.clone(), wanted.clone()]),
                None => images::create(client, wanted, dry_run).await?,
            },
            Self::Network => {
                let lan: LanDefinition = decode(wanted)?;
                if stored.is_none() && self.read(client, wanted).await?.is_some() {
                    return Err(name_taken(format!("a network named {}", lan.name)));
                }
                let request = PutLan::new(&lan, dry_run);
                patiently(client, async |client| {
                    client.put_lan(&lan.name, &request).await
                })
                .await?;
                fields_of(&lan.name, &lan)
            }
            Self::Project => {
                let mut request = PutProject::new(decode(wanted)?);
                request.only_new = stored.is_none() && !request.definition.name.is_default();
                request.dry_run = dry_run;
                let view =
                    patiently(client, async |client| client.put_project(&request).await).await?;
                fields_of(&view.definition.name, &view.definition)
            }
            Self::Grant => {
                // An existing role is not taken over: a later destroy would revoke a role that this configuration has
                // not given.
                if stored.is_none() && self.read(client, wanted).await?.is_some() {
                    return Err(name_taken("a role of this key".to_owned()));
                }
                return write_grant(client, wanted, stored, dry_run).await;
            }
        };
        Ok(Written {
            is_unchanged: stored.is_some_and(|stored| stored["revision"] == fields["revision"]),
            fields,
            ..Written::default()
        })
    }

    /// Deletes a resource. One that is gone already counts as deleted.
    pub(super) async fn delete(
        self,
        client: &Client,
        stored: &Json,
        limit: Option<Duration>,
    ) -> anyhow::Result<()> {
        let deleted = match self {
            Self::Vm => return vms::delete(client, stored, limit).await,
            Self::Policy => return policies::delete(client, stored).await,
            Self::Attachment => return attachments::delete(client, stored).await,
            Self::Pool => return host_resources::delete::<PoolEntry>(client, stored).await,
            Self::Device => return host_resources::delete::<DeviceEntry>(client, stored).await,
            Self::Volume => {
                // Another volume may have the name by now.
                if self.read(client, stored).await?.is_none() {
                    return Ok(());
                }
                let name = decode(&stored["full_name"])?;
                let client = &volume_client(client, Some(stored))?;
                patiently(client, async |client| client.delete_volume(&name).await).await
            }
            Self::Image => return images::delete(client, stored).await,
            Self::Network => {
                let name = decode(&stored["name"])?;
                patiently(client, async |client| client.delete_lan(&name).await).await
            }
            Self::Project => {
                let name = decode(&stored["name"])?;
                patiently(client, async |client| client.delete_project(&name).await).await
            }
            Self::Grant => {
                let key = decode(&stored["client"])?;
                let project: Option<ProjectName> = decode(&stored["project"])?;
                patiently(client, async |client| {
                    client.revoke_grant(key, project.as_ref()).await
                })
                .await
            }
        };
        Ok(existing(deleted).map(drop)?)
    }
}

/// Returns a client in the project of a stored volume, which stays there when the provider gets another project.
fn volume_client(client: &Client, stored: Option<&Json>) -> anyhow::Result<Client> {
    let Some(stored) = stored.filter(|stored| !stored["id"].is_null()) else {
        return Ok(client.clone());
    };
    let name: VolumeName = decode(&stored["full_name"])?;
    Ok(client.clone().in_project(Some(&name.project_name())))
}

fn volume_fields(view: &blixard_api::VolumeView, name: &Json) -> Json {
    let status = VolumeStatus {
        full_name: view.name.clone(),
        serial: view.serial.clone(),
    };
    joined([
        fields_of(view.id, &view.definition()),
        json!(status),
        json!({ "name": name }),
    ])
}

async fn write_volume(
    client: &Client,
    wanted: &Json,
    stored: Option<&Json>,
    dry_run: bool,
) -> anyhow::Result<Json> {
    let is_new = stored.is_none();
    let definition: VolumeDefinition = decode(wanted)?;
    let name = &definition.name;
    if is_new
        && existing(patiently(client, async |client| client.volume(name).await).await)?.is_some()
    {
        return Err(name_taken(format!("a volume named {name}")));
    }
    let mut request = PutVolume::default();
    request.size = Some(definition.size);
    request.replicas = Some(definition.replicas);
    request.image.clone_from(&definition.image);
    // Nodes of earlier releases refuse a request that names a pool. So the request names the pool only if the old or
    // the new pool is not the default.
    let had_pool = stored.is_some_and(|stored| {
        stored["pool"]
            .as_str()
            .is_some_and(|pool| pool != "default")
    });
    request.pool = (had_pool || !definition.pool.is_default()).then(|| definition.pool.clone());
    request.only_new = is_new;
    request.dry_run = dry_run;
    let view = patiently(client, async |client| {
        client.put_volume(name, &request).await
    })
    .await?;
    Ok(volume_fields(&view, &wanted["name"]))
}

/// Returns the role that an admin has given a client in a project.
fn grant_fields(view: &ClientView, project: Option<ProjectName>) -> Option<Json> {
    let grant = view
        .grants
        .iter()
        .find(|grant| grant.project == project && grant.rule.is_none())?;
    let id = match &project {
        Some(project) => format!("{}/{project}", view.id),
        None => view.id.to_string(),
    };
    let spec = GrantSpec {
        client: view.id,
        role: grant.role,
        project,
        name: Some(view.name.clone()),
        ttl_s: None,
    };
    Some(fields_of(id, &spec))
}

async fn write_grant(
    client: &Client,
    wanted: &Json,
    stored: Option<&Json>,
    dry_run: bool,
) -> anyhow::Result<Written> {
    let spec: GrantSpec = decode(wanted)?;
    let mut written = Written::default();
    if dry_run {
        let name = stored.map_or(json!(spec.client.short()), |stored| stored["name"].clone());
        written.fields = joined([json!({ "name": name }), wanted.clone()]);
        let is_same = |stored: &Json| {
            ["role", "name", "ttl_s"]
                .iter()
                .all(|name| stored[name] == written.fields[name])
        };
        written.is_unchanged = stored.is_some_and(is_same);
        return Ok(written);
    }

    let mut request = PutGrant::new(spec.role, spec.project.clone());
    request.name = spec.name;
    request.ttl_s = spec.ttl_s;
    let view = patiently(client, async |client| {
        client.put_grant(spec.client, &request).await
    })
    .await?;
    written.fields =
        grant_fields(&view, spec.project).context("the role has ended right after its grant")?;
    Ok(written)
}
