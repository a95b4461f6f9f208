//! A plan as text for people.

use std::collections::BTreeMap;

use blixard_core::{Difference, Mebibytes, VolumeDefinition};

use super::plan::{Action, Plan, Step, Steps};
use crate::text::{clean, list};

/// Describes what a plan would do. `difference_text` words one difference of a VM. A warning follows for each
/// protection that the plan ends, such as HA.
pub fn planned(plan: &Plan, difference_text: fn(&Difference) -> String) -> String {
    let verbs = ["to import", "to create", "to change", "to attach"];
    let mut text = translation(&plan.steps);
    text += &describe(&plan.steps, verbs, planned_verb, difference_text);
    for sentence in plan.ended_protections() {
        text += &format!("warning: {}\n", clean(sentence));
    }
    text
}

/// Describes the services of a Compose project.
fn translation(plan: &Steps) -> String {
    if plan.services.is_empty() {
        return String::new();
    }
    let mut text: String = plan.services.iter().map(ToString::to_string).collect();
    let sizes = plan.services.iter().map(|service| service.memory.0);
    let memory = Mebibytes(sizes.sum());
    text += &format!("the services reserve {memory} of memory\n");
    text
}

fn planned_verb(step: &Step) -> &'static str {
    match step.action {
        Action::Create => "to create",
        Action::Change => "to change",
        Action::Replace => "to replace with a new disk",
        Action::Delete => "to delete with the disk",
        Action::None => "unchanged",
    }
}

/// Describes what was done of a plan, also after the write of a VM or an attachment has failed.
///
/// Call this only after `write_prerequisites` has succeeded: only VMs and attachments can read "not done". Images,
/// networks and all other prerequisites are always described as done.
pub fn done(plan: &Plan, difference_text: fn(&Difference) -> String) -> String {
    let verbs = ["imported", "created", "changed", "not done"];
    describe(&plan.steps, verbs, done_verb, difference_text)
}

fn done_verb(step: &Step) -> &'static str {
    match step.action {
        Action::None => "unchanged",
        _ if !step.done => "not done",
        Action::Create => "created",
        Action::Change => "changed",
        Action::Replace => "replaced",
        Action::Delete => "deleted",
    }
}

fn describe(
    plan: &Steps,
    [import, create, change, not_attached]: [&str; 4],
    verb: fn(&Step) -> &'static str,
    difference_text: fn(&Difference) -> String,
) -> String {
    let mut lines = Vec::new();
    for note in &plan.notes {
        lines.push(format!("note: {}", clean(note)));
    }
    for image in &plan.images {
        lines.push(format!("image {image}: {import}"));
    }
    for step in &plan.networks {
        let lan = &step.definition;
        let verb = if step.is_new { create } else { change };
        lines.push(format!("network {}: {verb} ({lan})", lan.name));
    }
    let verb_for = |is_new| if is_new { create } else { change };
    for (subject, is_new) in plan.hosts.subjects() {
        lines.push(format!("{subject}: {}", verb_for(is_new)));
    }
    for step in &plan.teams.projects {
        let project = &step.entry;
        lines.push(format!(
            "project {}: {} ({project})",
            project.name,
            verb_for(step.is_new)
        ));
    }
    for step in &plan.teams.grants {
        let grant = &step.entry;
        let role = match &grant.project {
            Some(project) => format!("{} in {project}", grant.role),
            None => grant.role.to_string(),
        };
        lines.push(format!(
            "grant for {}: {} ({role})",
            grant.client.short(),
            verb_for(step.is_new)
        ));
    }
    for step in &plan.teams.sso {
        let rule = clean(&step.entry.to_string());
        lines.push(format!("rule {}: {create} ({rule})", step.entry.id()));
    }
    for step in &plan.policies {
        let policy = &step.definition;
        let verb = verb_for(step.is_new);
        lines.push(format!("policy {}: {verb} ({policy})", policy.name));
    }
    for step in &plan.volumes {
        let VolumeDefinition {
            name,
            size,
            replicas,
            pool,
            ..
        } = &step.definition;
        let verb = if step.is_new { create } else { change };
        let pool = if pool.is_default() {
            String::new()
        } else {
            format!(", pool {pool}")
        };
        lines.push(format!(
            "volume {name}: {verb} (size {size}, replicas {replicas}{pool})"
        ));
    }
    for step in plan
        .vms
        .iter()
        .filter(|step| step.action != Action::None || !step.warnings.is_empty())
    {
        let unchecked = if step.checked {
            ""
        } else {
            " (checked once its image, networks and volumes exist)"
        };
        lines.push(format!("VM {}: {}{unchecked}", step.name, verb(step)));
        lines.extend(
            step.differences
                .iter()
                .map(|difference| format!("  {}", difference_text(difference))),
        );
        if let Some(snapshot) = &step.snapshot {
            lines.push(format!("  snapshot {snapshot} has the earlier version"));
        }
        lines.extend(
            step.warnings
                .iter()
                .map(|warning| format!("  warning: {}", clean(warning))),
        );
    }
    for step in &plan.attachments {
        let state = match &step.paths {
            Some(paths) => format!("attached as {}", clean(&paths.join(", "))),
            None => not_attached.to_owned(),
        };
        lines.push(format!("attachment {}: {state}", step.entry));
    }
    lines.extend(
        plan.left_over
            .iter()
            .map(|name| format!("VM {name}: no longer in the file; --prune deletes it")),
    );

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for step in &plan.vms {
        *counts.entry(verb(step)).or_default() += 1;
    }
    let counts = counts
        .into_iter()
        .map(|(verb, count)| format!("{count} {verb}"));
    lines.push(format!("VMs: {}", list(counts)));
    lines.join("\n") + "\n"
}
