//! Translates one service. Each of its keys has one entry here: an arm of `translate_key`, or a row of a table.

use blixard_core::{ContainerSettings, RestartPolicy, VmDefinition};

use super::findings::Translated;
use super::model::Model;
use super::reader::Reader;
use super::service::Service;
use super::tree::Node;
use super::volumes::Volumes;
use super::{
    config_files, dependencies, environment, extension, health, mounts, names, networks, ports,
    resources, values,
};

const OWN_KERNEL: &str = "each service has a kernel of its own";
const VM_IS_BOUNDARY: &str = "the VM isolates the service from its host";
const VM_HAS_SIZE: &str = "the VM has CPUs and memory of its own";
const NO_INPUT: &str = "the workload has no standard input; `blixard vm ssh` opens a shell";
const NO_METADATA: &str =
    "Blixard runs no program that reads it; `x-blixard` has `labels` for the VM";
const HOST_RESOLVES: &str = "a guest resolves names as its host does";
const NO_DEVICES: &str = "a container gets no device of its host";

/// Keys that have no effect, and without which a service still works. Each has the reason.
const IGNORED: &[(&str, &str)] = &[
    ("annotations", NO_METADATA),
    ("attach", "`blixard vm logs` shows the output"),
    ("blkio_config", "the VM has disks of its own"),
    ("cap_drop", VM_IS_BOUNDARY),
    ("cgroup", OWN_KERNEL),
    ("cgroup_parent", OWN_KERNEL),
    ("cpu_percent", VM_HAS_SIZE),
    ("cpu_period", VM_HAS_SIZE),
    ("cpu_quota", VM_HAS_SIZE),
    ("cpu_shares", VM_HAS_SIZE),
    ("cpuset", VM_HAS_SIZE),
    ("develop", "Blixard watches no files"),
    (
        "expose",
        "services of one network reach all ports of each other",
    ),
    ("label_file", NO_METADATA),
    ("labels", NO_METADATA),
    ("logging", "`blixard vm logs` shows the output"),
    ("mem_swappiness", "the VM has no swap"),
    ("memswap_limit", "the VM has no swap"),
    ("oom_kill_disable", VM_HAS_SIZE),
    ("oom_score_adj", VM_HAS_SIZE),
    ("pids_limit", OWN_KERNEL),
    ("security_opt", VM_IS_BOUNDARY),
    ("shm_size", "/dev/shm may take half of the VM's memory"),
    ("stdin_open", NO_INPUT),
    ("tty", NO_INPUT),
    (
        "ulimits",
        "the limits for open files and locked memory are high already",
    ),
    ("userns_mode", VM_IS_BOUNDARY),
];

/// Keys on which a service depends, and that Blixard cannot honour. Each has the reason.
const REFUSED: &[(&str, &str)] = &[
    ("cpu_rt_period", "a VM has no real-time scheduling"),
    ("cpu_rt_runtime", "a VM has no real-time scheduling"),
    ("credential_spec", "it is for Windows containers"),
    ("device_cgroup_rules", NO_DEVICES),
    ("dns", HOST_RESOLVES),
    ("dns_opt", HOST_RESOLVES),
    ("dns_search", HOST_RESOLVES),
    ("domainname", "write the whole name as `hostname`"),
    (
        "external_links",
        "use the name of the other VM, and a shared external network",
    ),
    ("gpus", NO_DEVICES),
    ("group_add", "the workload has the groups of its `user`"),
    ("ipc", OWN_KERNEL),
    ("isolation", "it is for Windows containers"),
    ("mac_address", "the private network assigns the addresses"),
    ("models", "it needs Docker's model runner"),
    ("pid", OWN_KERNEL),
    ("post_start", "run the command with `blixard vm exec`"),
    ("pre_stop", "run the command with `blixard vm exec`"),
    ("provider", "it needs a plugin of Docker"),
    ("runtime", "each service runs in a VM"),
    (
        "storage_opt",
        "`x-blixard` has `disk` for the size of the root",
    ),
    ("use_api_socket", "the hosts have no Docker"),
    ("uts", OWN_KERNEL),
    ("volumes_from", "a volume belongs to one VM"),
];

/// Devices that the guest's own kernel provides to a privileged workload.
const GUEST_DEVICES: [&str; 2] = ["/dev/net/tun", "/dev/fuse"];

/// Translates a service, and records each refusal.
pub(super) fn translate(
    reader: &mut Reader<'_>,
    model: &Model,
    volumes: &mut Volumes,
    name: &str,
    node: &Node,
) -> Translated<Service> {
    let mut service = Service::new(name, names::vm(name), node.position.to_string());
    service.definition.restart = RestartPolicy::Never;
    for (key, value) in node.fields()? {
        let translated = translate_key(reader, &mut service, key, value);
        reader.findings.keep(translated);
    }

    // These steps read several keys each. `x-blixard` replaces their results, and the volumes need its sizes.
    let results = [
        check_image(reader, node),
        resources::translate(reader, &mut service, node),
        environment::translate(reader, &mut service, node),
        networks::translate(reader, model, &mut service, node),
        dependencies::translate(reader, model, &mut service, node),
        extension::translate(reader, model, &mut service, node),
        mounts::translate(reader, model, volumes, &mut service, node),
        config_files::translate(reader, model, &mut service, node),
    ];
    for result in results {
        reader.findings.keep(result);
    }

    let limits = service.definition.check_limits();
    reader
        .findings
        .keep(limits.map_err(|rejection| node.finding(rejection)));
    Ok(service)
}

fn translate_key(
    reader: &mut Reader<'_>,
    service: &mut Service,
    key: &str,
    node: &Node,
) -> Translated {
    if matches!(key, "command" | "entrypoint" | "healthcheck") && node.uses_variables() {
        reader.findings.note(node.finding(format!(
            "the role viewer can read `{key}`, with the values of its variables"
        )));
    }

    let findings = &mut reader.findings;
    let settings = &mut service.definition.container;
    match key {
        "image" => service.reference = Some(node.parse("an image, such as postgres:17")?),
        "platform" => {
            let architecture = node.text()?.strip_prefix("linux/").unwrap_or_default();
            let parsed = architecture.trim_end_matches("/v8").parse();
            let expected = "linux/amd64 or linux/arm64";
            service.architecture = Some(parsed.map_err(|_| node.is_not(expected))?);
        }
        "pull_policy" => match node.text()? {
            "always" => service.follows_tag = true,
            "missing" | "if_not_present" => {}
            _ => findings.note(node.ignored(key, "a new tag or `--pull` causes a pull")),
        },
        "restart" => service.definition.restart = restart_policy(node)?,
        "command" => settings.command = Some(values::command(node, findings)?),
        "entrypoint" => settings.entrypoint = Some(values::command(node, findings)?),
        "healthcheck" => settings.health_check = Some(health::translate(node, findings)?),
        "init" => settings.init = node.boolean()?,
        "stop_grace_period" => settings.stop_timeout = Some(values::time(node)?),
        "read_only" => {
            if node.boolean()? {
                settings.read_only.insert("/".to_owned());
            }
        }

        // An empty value, as of a variable that is not set, keeps the value of the image.
        "working_dir" | "user" | "stop_signal" | "hostname" | "container_name"
            if node.text()?.is_empty() => {}
        "working_dir" => settings.workdir = Some(values::container_path(node)?),
        "user" => set_checked(settings, node, "USER or USER:GROUP", |settings, text| {
            settings.user = Some(text.to_owned());
        })?,
        "stop_signal" => set_checked(settings, node, "a signal", |settings, text| {
            settings.stop_signal = Some(text.to_owned());
        })?,
        "hostname" => {
            set_checked(settings, node, "a host name", |settings, text| {
                settings.hostname = Some(text.to_owned());
            })?;
            service.aliases.insert(node.text()?.to_owned());
        }
        "container_name" => {
            let vm = &service.definition.name;
            if node.text()? != vm.as_str() {
                findings.note(node.ignored(key, &format!("the VM has the name {vm}")));
                service.aliases.insert(node.text()?.to_owned());
            }
        }
        "sysctls" => {
            for (name, value) in node.entries()? {
                let expected = "the value of a valid sysctl";
                findings.keep(set_checked(settings, value, expected, |settings, text| {
                    settings.sysctls.insert(name.clone(), text.to_owned());
                }));
            }
        }
        "extra_hosts" => {
            for item in node.items()? {
                findings.keep(add_host(settings, item));
            }
        }

        "privileged" => settings.privileged |= node.boolean()?,
        "cap_add" | "devices" => {
            for item in node.items()? {
                if key == "devices" && findings.keep(check_device(item)).is_none() {
                    continue;
                }
                settings.privileged = true;
                findings.note(node.finding(format!(
                    "`{key}` makes the service privileged, inside its own VM only"
                )));
            }
        }
        "ports" => {
            for item in node.items()? {
                let translated = ports::translate(&mut service.definition, item, findings);
                findings.keep(translated);
            }
        }

        // `translate` has a step for each of these, and earlier steps have used `extends` and `profiles`.
        "build" | "configs" | "cpu_count" | "cpus" | "depends_on" | "deploy" | "env_file"
        | "environment" | "extends" | "links" | "mem_limit" | "mem_reservation"
        | "network_mode" | "networks" | "profiles" | "scale" | "secrets" | "tmpfs" | "volumes" => {}

        _ => match (reason_for(key, IGNORED), reason_for(key, REFUSED)) {
            (Some(reason), _) => findings.note(node.ignored(key, reason)),
            (_, Some(reason)) => return Err(node.unsupported(key, reason)),
            _ => return Err(node.unknown_key(key, "a service")),
        },
    }
    Ok(())
}

fn reason_for(key: &str, table: &[(&str, &'static str)]) -> Option<&'static str> {
    let (_, reason) = table.iter().find(|(listed, _)| *listed == key)?;
    Some(reason)
}

fn check_image(reader: &mut Reader<'_>, service: &Node) -> Translated {
    match (service.get("build"), service.get("image")) {
        (Some(build), None) => Err(build.unsupported(
            "build",
            "build the image, push it to a registry, and name it as `image`",
        )),
        (Some(build), Some(_)) => {
            let note = build.ignored("build", "the image comes from its registry");
            reader.findings.note(note);
            Ok(())
        }
        // An `image` without a value is refused already, for its variable.
        (None, _)
            if service
                .entries()?
                .get("image")
                .is_some_and(|image| image.has_variable) =>
        {
            Ok(())
        }
        (None, _) => service.require("image").map(drop),
    }
}

fn restart_policy(node: &Node) -> Translated<RestartPolicy> {
    match node.text()? {
        "" | "no" | "false" => Ok(RestartPolicy::Never),
        // A VM that a user has stopped stays stopped with any policy.
        "unless-stopped" => Ok(RestartPolicy::Always),
        _ => node.parse("no, always, unless-stopped or on-failure"),
    }
}

/// Sets a value if the cluster accepts it. The cluster's own refusal would quote the value, and name no line.
fn set_checked(
    settings: &mut ContainerSettings,
    node: &Node,
    expected: &str,
    set: impl Fn(&mut ContainerSettings, &str),
) -> Translated {
    let text = node.text()?;
    let image = "probe".parse().expect("this is a valid name");
    let mut probe = VmDefinition::new(names::vm("probe"), image);
    set(&mut probe.container, text);
    probe.check_limits().map_err(|_| node.is_not(expected))?;
    set(settings, text);
    Ok(())
}

fn add_host(settings: &mut ContainerSettings, item: &Node) -> Translated {
    let expected = "NAME=ADDRESS";
    let text = item.text()?;
    let pair = text.split_once('=').or_else(|| text.split_once(':'));
    let (name, address) = pair.ok_or_else(|| item.is_not(expected))?;
    if address == "host-gateway" {
        return Err(item.unsupported("host-gateway", "a guest does not reach its host"));
    }

    let address = address.trim_matches(['[', ']']);
    if settings
        .hosts
        .get(name)
        .is_some_and(|earlier| earlier != address)
    {
        return Err(item.finding("a name of `extra_hosts` can have only one address"));
    }
    set_checked(settings, item, expected, |settings, _| {
        settings.hosts.insert(name.to_owned(), address.to_owned());
    })
}

fn check_device(item: &Node) -> Translated {
    let source = item.get("source").unwrap_or(item);
    let mut parts = source.text()?.split(':');
    let path = parts.next().unwrap_or_default();
    let target = match item.get("target") {
        Some(target) => target.text()?,
        None => parts.find(|part| part.starts_with('/')).unwrap_or(path),
    };
    if GUEST_DEVICES.contains(&path) && target == path {
        return Ok(());
    }
    Err(item.finding(format!(
        "{} is a device of the host: a container gets only /dev/net/tun and /dev/fuse",
        source.shown()
    )))
}
