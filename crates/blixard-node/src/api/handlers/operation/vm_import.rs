//! Requests that begin the import of a VM, and create that VM with its volumes.
//!
//! Between the two, the client adds each disk as an image of the operation: see `image/mod.rs`.

use axum::extract::State;
use blixard_api::{BeginVmImport, CreateImportedVm, DefinedView, Fault, OperationView};
use blixard_core::{
    Change, DiskId, OperationChange, OperationId, OperationSteps, VmImportStep, VmName,
    VolumeDefinition,
};

use crate::api::faults::OperationFault;
use crate::api::handlers::definition::{Put, prepare_put};
use crate::api::handlers::operation;
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, new_id};
use crate::api::messages::response::Json;
use crate::api::state::Server;

fn change_for(id: OperationId, step: VmImportStep) -> Change {
    Change::Operation(id, OperationChange::ImportVm(Box::new(step)))
}

pub(crate) async fn begin(
    State(server): State<Server>,
    access: Access,
    Body(context, request): Body<BeginVmImport>,
) -> Result<Json<OperationView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let vm = request.name.in_project(access.home());
    let shares_images = access.image_owner(&vm.project_name())?.is_none();

    let id = OperationId(new_id(context)?);
    let step = VmImportStep::Begin { vm, shares_images };
    server.change(context, change_for(id, step)).await?;
    let (_, view) = operation::find(&server, &access, id)?;
    Ok(Json(view))
}

pub(crate) async fn create(
    State(server): State<Server>,
    access: Access,
    Path(id): Path<OperationId>,
    Body(context, request): Body<CreateImportedVm>,
) -> Result<Json<DefinedView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let (operation, _) = operation::find(&server, &access, id)?;
    let OperationSteps::VmImport(import) = operation.task else {
        return Err(OperationFault::ImportsNoVm(id).into());
    };
    let mut vm = request.vm;
    if vm.dry_run {
        return Err(Fault::invalid_field(
            "vm.dry_run",
            "an import has no dry run",
        ));
    }
    let volumes = new_volumes(id, &import.vm, request.volumes)?;

    // This node checks the VM without its volumes, which do not exist yet. The state machine checks the VM together
    // with the volumes when it applies the command.
    let listed_volumes = std::mem::take(&mut vm.definition.volumes);
    vm.only_new = true;
    let (change, remarks) = match prepare_put(&server, context, &access, &import.vm, vm).await? {
        Put::Answered(defined) => return Ok(Json(*defined)),
        Put::Write(change, remarks) => (change, remarks),
    };
    let Change::DefineVm(mut vm) = *change else {
        return Err(Fault::wrong_answer());
    };
    vm.definition.volumes = listed_volumes;

    let step = VmImportStep::CreateVm { vm, volumes };
    let answer = server.change(context, change_for(id, step)).await;
    remarks.complete(&server, answer).map(Json)
}

/// Gives each volume its id, and the project of the VM.
fn new_volumes(
    operation: OperationId,
    vm: &VmName,
    volumes: Vec<VolumeDefinition>,
) -> Result<Vec<(DiskId, VolumeDefinition)>, Fault> {
    let mut with_ids = Vec::new();
    for mut volume in volumes {
        volume.name = volume.name.in_project(&vm.project_name());
        if volume.name.project() != vm.project() {
            let problem = format!("volume {} is not in the project of VM {vm}", volume.name);
            return Err(Fault::invalid_field("volumes", problem));
        }

        let mut id = DiskId([0; 16]);
        let mut hasher = blake3::Hasher::new();
        hasher.update(&operation.0);
        hasher.update(volume.name.as_str().as_bytes());
        hasher.finalize_xof().fill(&mut id.0);
        with_ids.push((id, volume));
    }
    Ok(with_ids)
}
