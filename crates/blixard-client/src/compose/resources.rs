//! Translates the keys for the size of a service, and `deploy`.

use blixard_core::{Mebibytes, RestartPolicy};

use super::findings::{Findings, Translated};
use super::reader::Reader;
use super::service::Service;
use super::tree::Node;
use super::values;

/// Memory that a VM gets beyond the limit of its service. Docker's limit does not count a kernel.
const KERNEL_MIB: u64 = 128;

/// Memory and CPUs that a file names.
#[derive(Default)]
struct Sizes {
    limit_mib: u64,
    reservation_mib: u64,
    cpus: f64,
}

pub(super) fn translate(reader: &mut Reader<'_>, service: &mut Service, node: &Node) -> Translated {
    let findings = &mut reader.findings;
    let mut sizes = Sizes::default();
    for (key, value) in node.fields()? {
        let translated = match key {
            "mem_limit" => sizes.set("limits", "memory", value, findings),
            "mem_reservation" => sizes.set("reservations", "memory", value, findings),
            "cpus" | "cpu_count" => sizes.set("limits", "cpus", value, findings),
            "scale" => check_count(key, value),
            _ => continue,
        };
        findings.keep(translated);
    }
    if let Some(deploy) = node.get("deploy") {
        for (key, value) in deploy.fields()? {
            let translated = translate_deploy(service, &mut sizes, key, value, findings);
            findings.keep(translated);
        }
    }

    // Zero stands for no limit.
    let definition = &mut service.definition;
    if sizes.limit_mib > 0 {
        definition.memory = Mebibytes(sizes.limit_mib.saturating_add(KERNEL_MIB));
    }
    let reserved = Mebibytes(sizes.reservation_mib.saturating_add(KERNEL_MIB));
    definition.memory = definition.memory.max(reserved);
    definition.vcpus = definition.vcpus.max(sizes.cpus.ceil() as u32);
    Ok(())
}

impl Sizes {
    /// Reads one key of `limits` or `reservations`.
    fn set(&mut self, group: &str, key: &str, node: &Node, findings: &mut Findings) -> Translated {
        match (group, key) {
            ("limits", "memory") => self.limit_mib = values::size(node)?.0,
            (_, "memory") => self.reservation_mib = values::size(node)?.0,
            (_, "cpus") => self.cpus = self.cpus.max(node.parse("a number of CPUs")?),
            (_, "pids") => findings.note(node.ignored(key, "each service has a kernel of its own")),
            (_, "devices" | "generic_resources") => {
                return Err(node.unsupported(key, "a container gets no device of its host"));
            }
            _ => return Err(node.unknown_key(key, "`resources`")),
        }
        Ok(())
    }
}

fn translate_deploy(
    service: &mut Service,
    sizes: &mut Sizes,
    key: &str,
    node: &Node,
    findings: &mut Findings,
) -> Translated {
    match key {
        "resources" => {
            for (group, entries) in node.fields()? {
                if !matches!(group, "limits" | "reservations") {
                    return Err(entries.unknown_key(group, "`resources`"));
                }
                for (key, value) in entries.fields()? {
                    let translated = sizes.set(group, key, value, findings);
                    findings.keep(translated);
                }
            }
        }
        "replicas" => check_count(key, node)?,
        "restart_policy" => service.definition.restart = restart_policy(node, findings)?,
        "endpoint_mode" | "labels" | "mode" | "placement" | "rollback_config" | "update_config" => {
            findings.note(node.ignored(key, "it is for Docker Swarm"));
        }
        _ => return Err(node.unknown_key(key, "`deploy`")),
    }
    Ok(())
}

fn check_count(key: &str, node: &Node) -> Translated {
    if node.text()? == "1" {
        return Ok(());
    }
    Err(node.unsupported(key, "a service is exactly one VM"))
}

fn restart_policy(node: &Node, findings: &mut Findings) -> Translated<RestartPolicy> {
    let mut policy = RestartPolicy::Always;
    let mut attempts = None;
    for (key, value) in node.fields()? {
        match (key, value.text()?) {
            ("condition", "any") => {}
            ("condition", "none") => policy = RestartPolicy::Never,
            ("condition", "on-failure") => policy = RestartPolicy::default(),
            ("condition", _) => return Err(value.is_not("none, on-failure or any")),
            ("max_attempts", _) => attempts = Some(value),
            ("delay" | "window", _) => {
                findings.note(value.ignored(key, "Blixard chooses the delay of a restart"));
            }
            _ => return Err(value.unknown_key(key, "`restart_policy`")),
        }
    }
    match (&mut policy, attempts) {
        (RestartPolicy::OnFailure { limit }, Some(attempts)) => {
            *limit = attempts.parse("a whole number")?;
        }
        (_, Some(attempts)) => {
            findings.note(attempts.ignored("max_attempts", "it needs `condition: on-failure`"));
        }
        (_, None) => {}
    }
    Ok(policy)
}
