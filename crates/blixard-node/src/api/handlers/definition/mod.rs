//! Requests about the definitions of VMs. One request creates or changes a VM with one command.

pub(crate) mod batch;
pub(crate) mod defaults;

use axum::extract::State;
use blixard_core::{Answer, Change, ClientRole, Revision, Vm, VmDefinition, VmId, VmName};

use crate::api::faults::{self, DefinitionFault, VmFault};
use crate::api::messages::access::Access;
use crate::api::messages::body::Body;
use crate::api::messages::request::{Freshness, Path, Query, RequestContext};
use crate::api::messages::response::{EncodedJson, Json};
use crate::api::services::outage::Source;
use crate::api::services::vm_lookup::{Labels, Page, VmFreshness, look_up};
use crate::api::state::Server;
use blixard_api::{
    DefinedView, DefinitionView, DeleteDefinition, Fault, FaultKind, PutDefinition, first_boot,
};

pub(crate) async fn list(
    State(server): State<Server>,
    // Release 0.3.0 has described this header for the route.
    _: RequestContext,
    access: Access,
    Query(freshness): Query<VmFreshness>,
    Query(labels): Query<Labels>,
    Query(page): Query<Page>,
) -> Result<(Source, EncodedJson), Fault> {
    let source = freshness.wait(&server).await?;
    let views = server.long_response(move |state, _| {
        Ok(Vec::from_iter(
            page.of(state, &labels, &access)
                .into_iter()
                .map(|vm| view(state, vm, &access)),
        ))
    });
    Ok((source, views.await?))
}

pub(crate) async fn show(
    State(server): State<Server>,
    // Release 0.3.0 has described this header for the route.
    _: RequestContext,
    access: Access,
    Path(name): Path<VmName>,
    Query(freshness): Query<VmFreshness>,
) -> Result<(Source, Json<DefinitionView>), Fault> {
    let source = freshness.wait(&server).await?;
    let id = look_up(&server, &name, source)?.id;
    let found = server
        .inner
        .raft
        .read(|state| Some(view(state, state.vms.get(&id)?, &access)));
    Ok((source, Json(found.ok_or(VmFault::Deleted)?)))
}

/// Returns a definition as the caller may see it. User data, files and variables often hold passwords.
fn view(state: &blixard_core::State, vm: &Vm, access: &Access) -> DefinitionView {
    let mut view = DefinitionView::new(vm.id, state.definition(vm).into_owned());
    view.deleting = vm.desired.deleting;
    if access.rights().in_project(vm.name.project()) < Some(ClientRole::Operator) {
        view.definition.first_boot.user_data = None;
        view.definition.first_boot.inline_files.clear();
        view.definition.container.hide_secrets();
    }
    hide_crossing_rules(&mut view.definition, access);
    view
}

/// Leaves out the `allow` rules that name a project, if the client may be of a release that cannot decode them.
fn hide_crossing_rules(definition: &mut VmDefinition, access: &Access) {
    if access.is_unaware() {
        for card in &mut definition.network_cards {
            card.allow.retain(|rule| !rule.names_project());
        }
    }
}

/// Adds the rules that `hide_crossing_rules` has hidden from the client to its new definition, so that the client does
/// not delete them unknowingly.
fn keep_crossing_rules(new: &mut VmDefinition, present: &VmDefinition, access: &Access) {
    if !access.is_unaware() {
        return;
    }
    for rule in &present.card().allow {
        if rule.names_project() && !new.card().allow.contains(rule) {
            new.card_mut().allow.push(rule.clone());
        }
    }
}

pub(crate) async fn put(
    State(server): State<Server>,
    access: Access,
    Path(name): Path<VmName>,
    Body(context, request): Body<PutDefinition>,
) -> Result<Json<DefinedView>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    let schedule = request.definition.backup.as_ref();
    let retention_note = server.retention_note(&access, &name, schedule).await;
    let mut defined = match prepare_put(&server, context, &access, &name, request).await? {
        Put::Answered(defined) => *defined,
        Put::Write(change, remarks) => {
            let answer = server.change(context, *change).await;
            server.await_updates(answer.iter()).await;
            remarks.complete(&server, answer)?
        }
    };
    let mut differences = defined.differences.iter_mut();
    if let Some(note) = retention_note
        && let Some(difference) =
            differences.find(|difference| difference.property.starts_with("backup"))
    {
        difference.note = Some(note);
    }
    hide_crossing_rules(&mut defined.definition, &access);
    Ok(Json(defined))
}

/// A checked request for a definition.
pub(super) enum Put {
    /// It needs no command.
    Answered(Box<DefinedView>),
    Write(Box<Change>, Remarks),
}

/// Findings of the check of a definition, which are added to the answer of its command.
pub(super) struct Remarks {
    warnings: Vec<String>,
    /// Path of the field for which the definition is rejected.
    field: Option<String>,
    /// True if the definition is rejected now, but a change of another VM could make it valid. A batch then checks the
    /// definition again after its earlier steps.
    pub(super) may_become_valid: bool,
}

impl Remarks {
    pub(super) fn complete(
        self,
        server: &Server,
        answer: Result<Answer, Fault>,
    ) -> Result<DefinedView, Fault> {
        self.add_to(answer.and_then(|answer| written(server, answer)))
    }

    fn add_to(self, result: Result<DefinedView, Fault>) -> Result<DefinedView, Fault> {
        let mut defined = result.map_err(|fault| match self.field {
            Some(field) if fault.kind == FaultKind::BadRequest => {
                let of_field = Fault::invalid_field(field, &fault);
                match fault.next_step {
                    Some(next_step) => of_field.with_hint(next_step),
                    None => of_field,
                }
            }
            _ => fault,
        })?;
        defined.warnings.extend(self.warnings);
        Ok(defined)
    }
}

/// Checks a request against the state, which has to be current.
pub(super) async fn prepare_put(
    server: &Server,
    context: RequestContext,
    access: &Access,
    name: &VmName,
    mut request: PutDefinition,
) -> Result<Put, Fault> {
    if let Some(answer) = server.earlier_answer(context) {
        server.await_updates(answer.iter()).await;
        return Ok(Put::Answered(Box::new(written(server, answer?)?)));
    }

    let definition = &mut request.definition;
    definition.name = definition.name.in_project(&name.project_name());
    let present = server.inner.raft.read(|state| {
        // The command for a new VM is rejected later if the name is taken.
        if request.only_new {
            return None;
        }
        let vm = state.vm_named(name)?;
        let present = state.definition(vm);
        keep_crossing_rules(definition, &present, access);
        Some((vm.id, present.into_owned()))
    });
    let present_id = present.as_ref().map(|(id, _)| *id);
    server.inner.raft.read(|state| {
        state.choose_defaults(present_id, definition, &request.chosen_defaults);
    });
    check_conditions(name, &request, present_id)?;
    let (id, present) = present.unzip();
    check_mounts(&request.definition, present.as_ref())?;
    let mut old = present
        .map(|present| present.first_boot)
        .unwrap_or_default();
    // Documents belong to the whole cluster. A key of one project can still change the rest of the definition.
    if request.reread_files
        && access.rights().in_cluster() >= Some(ClientRole::Operator)
        && let Some(id) = id
    {
        // These files then count as added, and so are read from their documents.
        let outdated = server.outdated_files(id).await;
        old.files.retain(|source| !outdated.contains(source));
    }
    let warning = first_boot::check(
        &request.definition.first_boot,
        &old,
        !request.unchecked_user_data,
    );
    let warning = warning.map_err(|error| faults::definition::of_first_boot(&error))?;

    let mut command = server
        .define_command(context, id, request.definition, &old)
        .await?;
    command.revision = request.revision;
    command.start = request.start && id.is_none();
    server.prepare_update(&mut command).await?;
    let planned = server.check_definition(&command)?;
    let id = command.id;
    let is_new = command.is_new;
    let raft = &server.inner.raft;
    let mut remarks = Remarks {
        warnings: Vec::from_iter(warning.map(str::to_owned)),
        field: None,
        may_become_valid: false,
    };
    match &planned {
        Ok(plan) if is_new => {
            let warning = raft.read(|state| warning_about_space(state, plan.definition()));
            remarks.warnings.extend(warning);
            let warning = raft.read(|state| warning_about_volumes(state, plan.definition()));
            remarks.warnings.extend(warning);
        }
        Ok(_) => {}
        Err(rejection) => {
            let field = raft.read(|state| state.invalid_field(&command));
            remarks.field = field.map(|field| format!("definition.{field}"));
            remarks.may_become_valid =
                !matches!(rejection, blixard_core::Rejection::VmNameTaken(_));
        }
    }
    let change = raft.read(|state| state.change_for(command))?;

    let is_unchanged = !is_new
        && planned
            .as_ref()
            .is_ok_and(|plan| plan.differences().is_empty());
    if !is_unchanged && !request.dry_run {
        // A rejected definition is proposed too. The state machine rejects it again, and records that in the audit
        // trail.
        return Ok(Put::Write(Box::new(change), remarks));
    }
    if !is_unchanged {
        raft.read(|state| state.check_level(&change))?;
    }
    let defined = planned.map_err(Fault::from).map(|plan| {
        let differences = plan.differences().to_vec();
        let mut defined = DefinedView::new(is_new, differences, plan.definition().clone());
        if !request.dry_run {
            defined.vm = server.written_vm(id);
        }
        defined
    });
    Ok(Put::Answered(Box::new(remarks.add_to(defined)?)))
}

/// Warns of a new disk that is larger than the free space of its pool on each host. Placement counts only the size of a
/// pool and its disks, while other files may take its space.
fn warning_about_space(state: &blixard_core::State, vm: &VmDefinition) -> Option<String> {
    let pools = state
        .pools
        .all()
        .filter(|pool| pool.definition.name == vm.pool);
    let free_mib = pools.map(|pool| pool.status.free_mib).max()?;
    let disk_mib = vm.disk_mib();
    if disk_mib <= free_mib {
        return None;
    }
    Some(format!(
        "pool {} has at most {free_mib} MiB free, and the disk can grow to {disk_mib} MiB: the \
         guest pauses when the pool is full",
        vm.pool
    ))
}

/// Warns of a new container whose image declares a `VOLUME` that would be on the root disk.
fn warning_about_volumes(state: &blixard_core::State, vm: &VmDefinition) -> Option<String> {
    let image = state.image_in(vm.name.project(), &vm.image)?;
    let folders = vm.container.unmounted_volumes(&image.manifest);
    // A workload that never restarts is a job, which gets no updates.
    if folders.is_empty() || vm.restart == blixard_core::RestartPolicy::Never {
        return None;
    }
    Some(format!(
        "the image keeps its data in {}: VM {} cannot be updated until a volume is mounted there",
        folders.join(" and "),
        vm.name
    ))
}

/// Checks that each new mount has its volume. The copy of a VM finds its volumes by their serial numbers instead.
fn check_mounts(new: &VmDefinition, present: Option<&VmDefinition>) -> Result<(), Fault> {
    for (name, path) in &new.container.mounts {
        let is_listed = new
            .volumes
            .iter()
            .any(|volume| volume.base() == name.base());
        let is_known =
            present.is_some_and(|present| present.container.mounts.contains_key(&name.base()));
        if !is_listed && !is_known {
            return Err(Fault::from(DefinitionFault::MountWithoutVolume {
                volume: name.clone(),
                path: path.to_string(),
            }));
        }
    }
    Ok(())
}

/// Checks that a request fits the VM that has the name of its path, if there is one.
fn check_conditions(
    name: &VmName,
    request: &PutDefinition,
    present: Option<VmId>,
) -> Result<(), Fault> {
    let expects_vm = request.id.is_some() || request.revision.is_some();
    if expects_vm && request.only_new {
        return Err(DefinitionFault::OnlyNewWithConditions.into());
    }
    match present {
        Some(id) => check_id(name, id, request.id),
        None if expects_vm => Err(VmFault::VmNotFound(name.clone()).into()),
        None if request.definition.name != *name => {
            Err(Fault::from(DefinitionFault::NamesDiffer {
                in_path: name.clone(),
                in_definition: request.definition.name.clone(),
            }))
        }
        None => Ok(()),
    }
}

fn check_id(name: &VmName, id: VmId, expected: Option<VmId>) -> Result<(), Fault> {
    if expected.is_none_or(|expected| expected == id) {
        return Ok(());
    }
    let name = name.clone();
    Err(DefinitionFault::OtherVm { name, id }.into())
}

/// Returns the result of a command that was applied.
fn written(server: &Server, answer: Answer) -> Result<DefinedView, Fault> {
    let (id, is_new, differences) = match answer {
        Answer::Vm { id, .. } => (id, true, Vec::new()),
        Answer::Redefined { id, differences } => (id, false, differences),
        _ => return Err(Fault::wrong_answer()),
    };
    server.check_updated(id, &differences)?;
    let definition = server
        .inner
        .raft
        .read(|state| Some(state.definition(state.vms.get(&id)?).into_owned()));
    let mut view = DefinedView::new(is_new, differences, definition.ok_or(VmFault::Deleted)?);
    view.vm = Some(server.written_vm(id).ok_or(VmFault::Deleted)?);
    Ok(view)
}

pub(crate) async fn delete(
    State(server): State<Server>,
    context: RequestContext,
    Path(name): Path<VmName>,
    Query(conditions): Query<DeleteDefinition>,
) -> Result<Json<()>, Fault> {
    server.read_barrier(Freshness::default()).await?;
    if !conditions.dry_run
        && let Some(answer) = server.earlier_answer(context)
    {
        return answer.map(|_| Json(()));
    }

    let (id, change) = deletion(&server, &name, conditions.id, conditions.revision)?;
    if conditions.dry_run {
        server.inner.raft.read(|state| {
            state
                .check_level(&change)
                .and(state.check_deletion(id, conditions.revision))
        })?;
    } else {
        server.change(context, change).await?;
    }
    Ok(Json(()))
}

/// Returns a VM, and the change that deletes it if it has this id and revision.
pub(super) fn deletion(
    server: &Server,
    name: &VmName,
    expected: Option<VmId>,
    revision: Option<Revision>,
) -> Result<(VmId, Change), Fault> {
    let id = look_up(server, name, Source::AsRequested)?.id;
    check_id(name, id, expected)?;
    let change = match revision {
        Some(revision) => Change::DeleteVmAt { id, revision },
        None => Change::DeleteVm(id),
    };
    Ok((id, change))
}
