//! The settings of containers, and their updates. `lost_copies.rs` mixes updates with faults.

use blixard_core::{
    Answer, Change, DefineVm, DiskId, DiskOwner, EventKind, FeatureLevel, Image, Manifest, NodeId,
    Observed, Outcome, Phase, Power, State, UnixMs, VmDefinition, VmId,
};
use serde_json::{Value, json};

use crate::definitions::apply;
use crate::disks::raise_to;
use crate::generator::{by_node, cluster, image, vm_id};
use crate::storage::{define, disk};

const NODE: NodeId = NodeId(2);

/// Returns the image `app-VERSION`, whose disk has this many GiB.
pub(crate) fn container(version: u8) -> Image {
    let mut image = image(2, 2, [NodeId(1)].into());
    if let Manifest::Kernel { cmdline, root, .. } = &mut image.manifest {
        *cmdline = format!("blixard.container={version}");
        root.as_mut().unwrap().virtual_bytes = u64::from(version) << 30;
    }
    image.id = image.manifest.id();
    image.name = format!("app-{version}").parse().unwrap();
    image
}

/// Returns the command that gives a VM the image `app-2`.
pub(crate) fn update(state: &State, id: VmId, successor: VmId) -> Option<DefineVm> {
    let mut definition = state.definition(state.vms.get(&id)?).into_owned();
    definition.image = container(2).name;
    let mut command = DefineVm::change(id, definition);
    command.successor = Some(successor);
    Some(command)
}

fn define_vm(state: &mut State, command: DefineVm) -> Outcome {
    apply(state, Change::DefineVm(Box::new(command)))
}

fn create(state: &mut State, image: &str, container: Value) -> Outcome {
    let definition =
        json!({ "name": "db", "image": image, "volumes": ["v1"], "container": container });
    let mut command = DefineVm::create(vm_id(1), serde_json::from_value(definition).unwrap());
    command.start = true;
    define_vm(state, command)
}

fn report(state: &mut State, phase: Phase) {
    let observed = Observed {
        epoch: 1,
        run: 1,
        phase,
        since: UnixMs(5),
        restarts: 0,
    };
    let id = vm_id(1);
    let node = NODE;
    let change = Change::ReportVm { id, node, observed };
    state.apply(&by_node(node.0, change)).unwrap();
}

fn forget(state: &mut State) {
    let id = vm_id(1);
    let node = NODE;
    let change = Change::ForgetVm { id, node, epoch: 1 };
    state.apply(&by_node(node.0, change)).unwrap();
    assert_eq!(state.check(), Ok(()));
}

fn with_images() -> State {
    let mut state = cluster(2);
    raise_to(&mut state, FeatureLevel::FOURTH);
    for change in [1, 2].map(container).map(Change::AddImage) {
        apply(&mut state, change).unwrap();
    }
    apply(&mut state, define(1, 100, 0)).unwrap();
    state
}

fn running() -> State {
    let mut state = with_images();
    let settings = json!({ "env": { "PASSWORD": "hunter2" }, "mounts": { "v1": "/data" } });
    create(&mut state, "app-1", settings).unwrap();
    let id = vm_id(1);
    let node = NODE;
    apply(&mut state, Change::PlaceVm { id, node, epoch: 1 }).unwrap();
    report(&mut state, Phase::Running);
    state
}

fn stopped() -> State {
    let mut state = running();
    report(&mut state, Phase::Stopped { reason: None });
    state
}

fn updating() -> State {
    let mut state = stopped();
    let command = update(&state, vm_id(1), vm_id(2)).unwrap();
    let answer = define_vm(&mut state, command).unwrap();
    assert!(matches!(answer, Answer::Redefined { id, .. } if id == vm_id(2)));
    state
}

fn definition(state: &State, number: u8) -> VmDefinition {
    state.definition(&state.vms[&vm_id(number)]).into_owned()
}

#[test]
fn a_successor_has_all_of_its_predecessor_but_the_root_disk() {
    let before = stopped();
    let mut state = updating();
    let Some(DiskOwner::Vm(old)) = state.owner_of(DiskId::of_vm(vm_id(1))) else {
        panic!("the old disk has no owner");
    };
    assert_eq!(old.definition.image.as_str(), "app-1");
    apply(&mut state, Change::DeleteImage(container(2).id)).unwrap_err();
    forget(&mut state);

    let mut expected = definition(&before, 1);
    expected.image = container(2).name;
    expected.disks[0].size.0 = 2048;
    assert_eq!(definition(&state, 2), expected);
    let vm = state.vm_named(&expected.name).unwrap();
    assert_eq!((vm.id, vm.image()), (vm_id(2), container(2).id));
    assert_eq!(
        (vm.placement.unwrap().node, vm.desired.power),
        (NODE, Power::Off)
    );
    assert_eq!(state.storage.volumes[&disk(1)].vm, Some(vm.id));
    let address = before.network.address(vm_id(1)).unwrap();
    assert_eq!(state.network.address(vm.id), Some(address));
    let mut events = state.history.events.iter();
    assert!(!events.any(|event| matches!(event.what, EventKind::VmDeleted { .. })));
}

#[test]
fn a_deletion_during_an_update_leaves_no_vm() {
    let mut state = updating();
    apply(&mut state, Change::DeleteVm(vm_id(1))).unwrap();
    forget(&mut state);
    assert!(state.vms.is_empty());
}

#[test]
fn the_removal_of_its_node_ends_an_update() {
    let mut state = updating();
    let node = NODE;
    apply(&mut state, Change::RemoveNode { node, force: true }).unwrap();
    assert_eq!(Vec::from_iter(state.vms.keys()), [&vm_id(2)]);
    assert_eq!(state.vms[&vm_id(2)].placement, None);
}

#[test]
fn only_a_stopped_container_changes_to_another_container() {
    let refusal = |mut state: State, edit: fn(&mut DefineVm)| {
        let mut command = update(&state, vm_id(1), vm_id(2)).unwrap();
        edit(&mut command);
        let vms = state.vms.clone();
        let text = define_vm(&mut state, command).unwrap_err().to_string();
        assert_eq!(state.vms, vms);
        text
    };
    for (text, expected) in [
        (refusal(running(), |_| {}), "first `blixard vm stop db`"),
        (refusal(updating(), |_| {}), "delet"),
        (
            refusal(stopped(), |command| command.successor = None),
            "needs a new VM",
        ),
        (
            refusal(stopped(), |command| command.successor = Some(vm_id(1))),
            "exists already",
        ),
        (
            refusal(stopped(), |command| {
                command.definition.image = "image-2".parse().unwrap()
            }),
            "only a container",
        ),
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn a_volume_that_leaves_loses_its_mount_and_no_record_shows_a_variable() {
    let mut state = stopped();
    let mut changed = definition(&state, 1);
    changed.volumes.clear();
    changed.container.env.insert("A".into(), "hunter3".into());
    let answer = define_vm(&mut state, DefineVm::change(vm_id(1), changed)).unwrap();
    assert!(definition(&state, 1).container.mounts.is_empty());
    let records = format!("{answer:?} {:?} {:?}", state.audit, state.history);
    assert!(records.contains("2 variables") && !records.contains("hunter"));
}

#[test]
fn bad_settings_are_refused() {
    let large = "x".repeat(64 << 10);
    for (image, settings, expected) in [
        ("image-2", json!({ "user": "1" }), "is not a container"),
        ("app-1", json!({ "user": "www" }), "give its number"),
        ("app-1", json!({ "user": "+1" }), "give its number"),
        (
            "app-1",
            json!({ "user": "1:4294967295" }),
            "give its number",
        ),
        ("app-1", json!({ "env": { "A=B": "" } }), "cannot have `=`"),
        ("app-1", json!({ "command": ["a\u{0}"] }), "zero byte"),
        ("app-1", json!({ "env": { "A": large } }), "at most 65536"),
        ("app-1", json!({ "entrypoint": [] }), "needs a command"),
        ("app-1", json!({ "workdir": "srv" }), "must begin with /"),
        (
            "app-1",
            json!({ "mounts": { "v1": "//." } }),
            "cannot be mounted",
        ),
        (
            "app-1",
            json!({ "mounts": { "v1": "/a/../proc" } }),
            "cannot be mounted",
        ),
        (
            "app-1",
            json!({ "mounts": { "v1": "/a", "v2": "/a/" } }),
            "two volumes",
        ),
    ] {
        let text = create(&mut with_images(), image, settings)
            .unwrap_err()
            .to_string();
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn newer_settings_need_their_level_and_valid_values() {
    let mut state = with_images();
    let refusal = create(&mut state, "app-1", json!({ "privileged": true })).unwrap_err();
    assert!(refusal.to_string().contains("level 5"), "{refusal}");

    raise_to(&mut state, FeatureLevel::FIFTH);
    for (settings, expected) in [
        (json!({ "user": "a:b:c" }), "is not a user"),
        (
            json!({ "sysctls": { "net/../../x": "1" } }),
            "is not a sysctl",
        ),
        (json!({ "hostname": "a\"b" }), "is not a host name"),
        (json!({ "hosts": { "nas": "nas" } }), "is not an IP address"),
        (json!({ "stop_signal": "RTMIN+31" }), "is not a signal"),
        (
            json!({ "shares": { "/a": { "source": "/srv" } } }),
            "SERVER:/EXPORT",
        ),
        (
            json!({ "tmpfs": ["/data/"], "mounts": { "v1": "/data" } }),
            "another mount",
        ),
        (json!({ "tmpfs": ["/proc/1"] }), "belongs to the system"),
        (json!({ "read_only": ["/data"] }), "no volume or share"),
    ] {
        let refusal = create(&mut state, "app-1", settings).unwrap_err();
        assert!(refusal.to_string().contains(expected), "{refusal}");
    }
}

#[test]
fn the_options_of_a_share_are_a_secret() {
    let share = json!({ "source": "//nas/music", "options": "password=hunter2" });
    let mut settings: blixard_core::ContainerSettings =
        serde_json::from_value(json!({ "shares": { "/music": share } })).unwrap();
    assert!(settings.env_hash().is_some());

    settings.hide_secrets();
    assert_eq!(
        json!(settings),
        json!({ "shares": { "/music": { "source": "//nas/music" } } })
    );
    assert_eq!(settings.env_hash(), None);
}

#[test]
fn the_workload_gets_the_whole_grace_of_a_stop() {
    let state = running();
    let times = [None, Some(0), Some(120_000)].map(|grace| state.stop_timeout_ms(vm_id(1), grace));
    assert_eq!(times, [30_000, 0, 140_000]);
}

#[test]
fn an_update_loses_no_declared_volume() {
    for (declared, is_accepted) in [("/data", true), ("/data/wal", true), ("/database", false)] {
        let mut state = stopped();
        raise_to(&mut state, FeatureLevel::FIFTH);
        let mut image = container(3);
        if let Manifest::Kernel { cmdline, .. } = &mut image.manifest {
            *cmdline += &format!(" {}", Manifest::volumes_argument(&[declared.to_owned()]));
        }
        image.id = image.manifest.id();
        let mut changed = definition(&state, 1);
        changed.image = image.name.clone();
        apply(&mut state, Change::AddImage(image)).unwrap();

        // The old image lists no volumes. A mount that comes with the update would get none of the old data.
        changed.container.tmpfs.insert("/database".to_owned());
        let outcome = define_vm(&mut state, DefineVm::change(vm_id(1), changed));
        assert_eq!(outcome.is_ok(), is_accepted, "{declared}: {outcome:?}");
    }
}
