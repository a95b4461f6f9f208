//! A plan as text for people.

use std::collections::BTreeMap;

use blixard_core::VolumeDefinition;

use super::super::vm::set::difference_text;
use super::plan::{Action, Plan, Step};
use crate::support::output;

/// Describes what a plan would do.
pub(super) fn planned(plan: &Plan) -> String {
    let verb = |action| match action {
        Action::Create => "to create",
        Action::Change => "to change",
        Action::Replace => "to replace with a new disk",
        Action::Delete => "to delete with the disk",
        Action::None => "unchanged",
    };
    let verbs = ["to import", "to create", "to change", "to attach"];
    let mut text = describe(plan, verbs, |step| verb(step.action));
    for sentence in &plan.ended_protections {
        text += &format!("warning: {}\n", output::clean(sentence));
    }
    text
}

/// Describes what was done of a plan.
pub(super) fn done(plan: &Plan) -> String {
    let verb = |step: &Step| match step.action {
        Action::None => "unchanged",
        _ if !step.done => "not done",
        Action::Create => "created",
        Action::Change => "changed",
        Action::Replace => "replaced",
        Action::Delete => "deleted",
    };
    describe(plan, ["imported", "created", "changed", "not done"], verb)
}

fn describe(
    plan: &Plan,
    [import, create, change, not_attached]: [&str; 4],
    verb: impl Fn(&Step) -> &'static str,
) -> String {
    let mut lines: Vec<String> = plan
        .images
        .iter()
        .map(|image| format!("image {image}: {import}"))
        .collect();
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
        let scope = grant.project.as_ref().map(|it| format!(" in {it}"));
        let role = format!("{}{}", grant.role, scope.unwrap_or_default());
        lines.push(format!(
            "grant for {}: {} ({role})",
            grant.client.short(),
            verb_for(step.is_new)
        ));
    }
    for step in &plan.teams.sso {
        let rule = output::clean(&step.entry.to_string());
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
        lines.extend(
            step.warnings
                .iter()
                .map(|warning| format!("  warning: {}", output::clean(warning))),
        );
    }
    for step in &plan.attachments {
        let state = match &step.paths {
            Some(paths) => format!("attached as {}", output::clean(&paths.join(", "))),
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
    plan.vms
        .iter()
        .for_each(|step| *counts.entry(verb(step)).or_default() += 1);
    let counts = counts
        .into_iter()
        .map(|(verb, count)| format!("{count} {verb}"));
    lines.push(format!("VMs: {}", output::list(counts)));
    lines.join("\n") + "\n"
}
