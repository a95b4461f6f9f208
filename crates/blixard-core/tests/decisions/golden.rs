//! Tests that the encodings in logs and snapshots, which are kept for years, do not change by a single byte.
//!
//! `tests/golden/` has one command for each kind of change and a whole state in each format, as hexadecimal text. A
//! difference means that a node could no longer read what it wrote before. `BLIXARD_BLESS=1` creates the file of a new
//! kind of change, and never changes an existing one.

mod fifth_level;
mod fourth_level;

use std::collections::BTreeSet;
use std::path::PathBuf;

use blixard_core::{
    Actor, AuditOperation, AvailabilityChange, BlobHash, BootMode, BootRecord, ByteRange, Change,
    Client, ClientRole, ClusterId, Command, ConfigFile, DefineVm, DiskId, DocumentsSecret,
    Failover, FeatureLevel, Firmware, HolderId, Job, JobKind, JobResult, LogPosition, LoginSecret,
    Mebibytes, NodeId, Note, Observed, Phase, PointVolume, PrefetchReason, Promotion, Replica,
    RestartPolicy, RestoreSource, Revision, SecretHash, Seed, Settings, State, StorageReport,
    Strategy, Token, TokenId, Topic, UnixMs, VmId, VmSpec,
};

use crate::generator::{USER, endpoint, image, manifest, node, prelude, request_key, spec, vm_id};
use crate::notifications::add_recipient;
use crate::vm_changes::{change, guest_report};
use crate::{points, storage};

/// A change of a vm with every field.
const FULL_CHANGE: &str = r#"{"name": "shop", "vcpus": 2, "memory_mib": 512, "disk_mib": 4096, "unpublish": [81],
    "publish": [{"host_port": 80, "guest_port": 8080, "protocol": "tcp"}], "restart": "never", "description": "sells",
    "labels": {"a": "b", "c": null}, "firmware": "uefi", "cdrom": true, "screen": true, "login": false}"#;

const LINE_DIGITS: usize = 120;

fn check(name: &str, bytes: &[u8]) {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let lines: Vec<&str> = hex
        .as_bytes()
        .chunks(LINE_DIGITS)
        .map(|line| std::str::from_utf8(line).unwrap())
        .collect();
    let text = lines.join("\n") + "\n";
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(format!("{name}.hex"));
    if std::env::var_os("BLIXARD_BLESS").is_some() && !path.exists() {
        std::fs::write(&path, &text).unwrap();
    }
    let known = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
    assert_eq!(text, known, "the encoding of {name} has changed");
}

fn full_node() -> blixard_core::Node {
    let mut full = node(300, 3);
    full.addresses.push("[2001:db8::7]:7001".parse().unwrap());
    full.relay_url = Some("https://relay.example".into());
    full.labels.insert("zone".into(), "a".into());
    full.joined_at = UnixMs(1_700_000_000_000);
    full
}

fn token() -> Token {
    Token {
        id: TokenId([3; 8]),
        secret_hash: SecretHash([4; 32]),
        uses_left: Some(2),
        expires_at: Some(UnixMs(1_800_000_000_000)),
        revoked: false,
        created_at: UnixMs(1_700_000_000_000),
    }
}

fn full_spec() -> VmSpec {
    VmSpec {
        publish: vec![
            "127.0.0.1:8080:80".parse().unwrap(),
            "5353:53/udp".parse().unwrap(),
        ],
        seed: Seed {
            user_data: Some("#cloud-config\n".into()),
            ssh_keys: vec!["ssh-ed25519 AAAA ada".into()],
        },
        require: [("zone".to_owned(), "a".to_owned())].into(),
        anti_affinity: Some("db".into()),
        strategy: Strategy::Pack,
        node: Some(NodeId(1)),
        restart: RestartPolicy::OnFailure { limit: 7 },
        config_files: vec![ConfigFile {
            source: "/etc/app.conf=doc:config/web/app.conf".parse().unwrap(),
            hash: BlobHash([6; 32]),
            content: b"level = 3\n".to_vec(),
        }],
        lazy: Some(true),
        ..spec(2)
    }
}

fn boot() -> BootRecord {
    BootRecord {
        ranges: [(512, 1000), (0, 16)]
            .map(|(start, end)| ByteRange { start, end })
            .into(),
        is_whole: true,
    }
}

/// Returns one change of each kind. The match in [`file_of`] keeps the list complete.
pub(crate) fn changes() -> Vec<(&'static str, Change)> {
    let id = vm_id(5);
    let image_id = manifest(2).id();
    let member = NodeId(300);
    let client = || Client {
        key: USER,
        name: "ada".into(),
        added_at: UnixMs(1_700_000_000_000),
        role: ClientRole::Admin,
    };
    let settings = Settings {
        voters: 5,
        copies: 3,
    };
    let observed = Observed {
        epoch: 3,
        run: 2,
        phase: Phase::Failed {
            reason: "signal 9".into(),
            retrying: true,
        },
        since: UnixMs(1_700_000_000_001),
        restarts: 4,
    };
    let shown = Some((TokenId([3; 8]), SecretHash([4; 32])));
    let wanted = |holders: BTreeSet<NodeId>| blixard_core::Image {
        wanted: [NodeId(2)].into(),
        ..image(2, 1, holders)
    };
    let all = vec![
        Change::InitCluster {
            cluster: ClusterId([9; 32]),
            node: full_node(),
            client: client(),
            settings,
        },
        Change::ChangeSettings(settings),
        Change::CreateToken(token()),
        Change::RevokeToken(TokenId([3; 8])),
        Change::AdmitNode {
            node: full_node(),
            token: shown,
        },
        Change::UpdateNode(full_node()),
        Change::RemoveNode {
            node: member,
            force: true,
        },
        Change::GrantClient(client()),
        Change::RevokeClient(USER),
        Change::AddImage(wanted([NodeId(1), member].into())),
        Change::DeleteImage(image_id),
        Change::WantCopy {
            image: image_id,
            node: member,
        },
        Change::ReportCopy {
            image: image_id,
            node: member,
            present: true,
        },
        Change::CreateVm {
            id,
            name: "web-1".parse().unwrap(),
            spec: full_spec(),
            start: true,
        },
        Change::StartVm(id),
        Change::StopVm {
            id,
            timeout_ms: 30_000,
        },
        Change::RestartVm { id, timeout_ms: 0 },
        Change::DeleteVm(id),
        Change::PlaceVm {
            id,
            node: member,
            epoch: 3,
        },
        Change::ReportVm {
            id,
            node: member,
            observed,
        },
        Change::ForgetVm {
            id,
            node: member,
            epoch: 3,
        },
        Change::Note(Note::Started { adopted: vec![id] }),
        Change::SetDocumentsSecret(DocumentsSecret([8; 32])),
        Change::ReleaseCopy {
            image: image_id,
            node: member,
        },
        Change::RecordDeed {
            node: member,
            client: USER,
            deed: AuditOperation::PauseTransfer,
            object: "big on node 300".into(),
        },
        Change::RecordBoot {
            image: image_id,
            node: member,
            record: boot(),
        },
        Change::Prefetch {
            image: image_id,
            node: member,
            reason: PrefetchReason::Site("a".into()),
        },
        Change::EndPrefetch {
            image: image_id,
            node: member,
            is_refused: true,
        },
        Change::Recover {
            node: member,
            client: USER,
            lost: [NodeId(1), NodeId(2)].into(),
            after: LogPosition {
                term: 7,
                index: 300,
            },
        },
        Change::RaiseLevel {
            level: FeatureLevel::SECOND,
        },
        Change::AddImageWithMode {
            image: wanted([member].into()),
            mode: BootMode {
                firmware: Firmware::Uefi,
                cdrom: true,
            },
        },
        Change::ChangeVm {
            id,
            change: change(FULL_CHANGE),
        },
        Change::ReportGuest {
            id,
            node: member,
            run: 2,
            report: guest_report(),
        },
        add_recipient("ops", &Topic::ALL),
        Change::RemoveRecipient("ops".parse().unwrap()),
        Change::ReportDelivery {
            name: "ops".parse().unwrap(),
            number: 3,
        },
        Change::ReportDisk {
            node: member,
            is_full: true,
            free_mib: 70,
        },
        Change::DefineVm(Box::new(full_definition(id))),
        Change::DeleteVmAt {
            id,
            revision: Revision([3; 16]),
        },
        Change::ReportVmDisk {
            disk: DiskId::of_vm(id),
            node: member,
            epoch: 3,
            present: true,
        },
        Change::RotateLogins(LoginSecret([9; 32])),
        Change::ReportLogin {
            id,
            generation: 2,
            is_exclusive: true,
        },
        points::add_nas(),
        Change::RemoveTarget(points::nas()),
        Change::AddJob {
            id,
            job: Job::new(
                points::id(1),
                JobKind::DeleteBackup(points::nas(), points::id(2)),
            ),
        },
        Change::DefineVmFrom {
            vm: Box::new(full_definition(id)),
            job: points::id(1),
            source: RestoreSource::Snapshot(id, points::id(2)),
            volumes: vec![PointVolume::new(storage::name(1), Mebibytes(8))],
        },
        Change::EndJob {
            id,
            node: member,
            job: points::id(1),
            result: points::made(1, 7),
        },
        storage::define(1, 8, 1),
        Change::DeleteVolume(storage::disk(1)),
        Change::SetReplicas {
            group: storage::disk(1),
            nodes: [member].into(),
        },
        Change::FailOver(Failover::new(
            storage::disk(1),
            Some(NodeId(1)),
            Promotion::new(points::id(1), member),
            UnixMs(7),
        )),
        Change::ReportStorage {
            node: member,
            report: StorageReport::Deleted(storage::disk(1), Replica::Retired),
        },
        Change::Availability(AvailabilityChange::SetHolder {
            node: member,
            epoch: 3,
            holder: Some(HolderId([5; 16])),
            length_ms: 3_500,
        }),
        crate::network::define_lan("lan", "br0", Some(20)),
        Change::DeleteLan("lan".parse().unwrap()),
        crate::network::offer(member, &["private", "lan"]),
        Change::ConnectClient {
            node: member,
            session: 7,
        },
        crate::moves::begin(id, 1, 2, true),
        Change::ReportHostName {
            node: member,
            name: "attic".to_owned(),
        },
        Change::CancelJobs(crate::generator::vm_id(1)),
        crate::trash::report_halt(id, member),
        crate::trash::restore_volume(1, member, true),
        crate::hosts::report_run(id, member),
        crate::backups::record_access(member),
        Change::SetSubnet("10.77.0.0/16".parse().unwrap()),
        crate::operations::restore(id, true),
        crate::labels::change(member, &[("name", "attic")], &["zone"]),
        Change::AddImageFor {
            image: wanted([member].into()),
            mode: BootMode::default(),
            architecture: blixard_core::Architecture::Arm64,
        },
        crate::teams::create_project(serde_json::json!({
            "name": "shop", "vms": 20, "vcpus": 40, "memory": "64G", "disk": "1T",
            "lans": ["office"], "targets": ["offsite"], "ports": ["8000-8099"], "outbound": "none",
        })),
        crate::policies::define(serde_json::json!({
            "name": "prod.shop", "labels": { "env": "prod" }, "ha": true, "replicas": 2, "rpo": "10s",
            "backup": { "target": "offsite", "every": "6h" }, "snapshots": "daily@02:30 Europe/Berlin:7d,4w",
        })),
        crate::attachments::example(),
        crate::pools::add(member, 1024),
        crate::devices::define_usb("zigbee", member),
        crate::copies::report_stamp(id, member),
        crate::copies::recover(id, member),
    ];
    all.into_iter()
        .chain(crate::vm_imports::examples())
        .chain([crate::target_limits::limit_nas(
            2 << 20,
            "08:00-23:00 Europe/Berlin",
        )])
        .chain([
            crate::domains::upload("wiki.example.org"),
            crate::domains::set_authority("home.arpa", "https://ca.home.arpa/directory"),
        ])
        .map(|change| (file_of(&change), change))
        .collect()
}

fn full_definition(id: VmId) -> DefineVm {
    let mut command = DefineVm::create(id, serde_json::from_str(crate::definitions::FULL).unwrap());
    command.revision = Some(Revision([3; 16]));
    command.files = full_spec().config_files;
    command.start = true;
    command
}

/// Returns the file name of a change. A new kind of change does not compile until it has one, and then the test
/// requires the file.
fn file_of(change: &Change) -> &'static str {
    match change {
        Change::InitCluster { .. } => "init_cluster",
        Change::ChangeSettings(_) => "change_settings",
        Change::CreateToken(_) => "create_token",
        Change::RevokeToken(_) => "revoke_token",
        Change::AdmitNode { .. } => "admit_node",
        Change::UpdateNode(_) => "update_node",
        Change::RemoveNode { .. } => "remove_node",
        Change::GrantClient(_) => "grant_client",
        Change::RevokeClient(_) => "revoke_client",
        Change::AddImage(_) => "add_image",
        Change::DeleteImage(_) => "delete_image",
        Change::WantCopy { .. } => "want_copy",
        Change::ReportCopy { .. } => "report_copy",
        Change::CreateVm { .. } => "create_vm",
        Change::StartVm(_) => "start_vm",
        Change::StopVm { .. } => "stop_vm",
        Change::RestartVm { .. } => "restart_vm",
        Change::DeleteVm(_) => "delete_vm",
        Change::PlaceVm { .. } => "place_vm",
        Change::ReportVm { .. } => "report_vm",
        Change::ForgetVm { .. } => "forget_vm",
        Change::Note(_) => "note",
        Change::SetDocumentsSecret(_) => "set_documents_secret",
        Change::ReleaseCopy { .. } => "release_copy",
        Change::RecordDeed { .. } => "record_deed",
        Change::RecordBoot { .. } => "record_boot",
        Change::Prefetch { .. } => "prefetch",
        Change::EndPrefetch { .. } => "end_prefetch",
        Change::Recover { .. } => "recover",
        Change::RaiseLevel { .. } => "raise_level",
        Change::AddImageWithMode { .. } => "add_image_with_mode",
        Change::ChangeVm { .. } => "change_vm",
        Change::ReportGuest { .. } => "report_guest",
        Change::AddRecipient { .. } => "add_recipient",
        Change::RemoveRecipient(_) => "remove_recipient",
        Change::ReportDelivery { .. } => "report_delivery",
        Change::ReportDisk { .. } => "report_disk",
        Change::DefineVm(_) => "define_vm",
        Change::DeleteVmAt { .. } => "delete_vm_at",
        Change::ReportVmDisk { .. } => "report_vm_disk",
        Change::RotateLogins(_) => "rotate_logins",
        Change::ReportLogin { .. } => "report_login",
        Change::AddTarget { .. } => "add_target",
        Change::RemoveTarget(_) => "remove_target",
        Change::AddJob { .. } => "add_job",
        Change::DefineVmFrom { .. } => "define_vm_from",
        Change::EndJob { .. } => "end_job",
        Change::DefineVolume { .. } => "define_volume",
        Change::DeleteVolume(_) => "delete_volume",
        Change::SetReplicas { .. } => "set_replicas",
        Change::FailOver(_) => "fail_over",
        Change::ReportStorage { .. } => "report_storage",
        Change::Availability(_) => "availability",
        Change::DefineLan(_) => "define_lan",
        Change::DeleteLan(_) => "delete_lan",
        Change::ReportNetworks { .. } => "report_networks",
        Change::ConnectClient { .. } => "connect_client",
        Change::Move(_) => "move",
        Change::ReportHostName { .. } => "report_host_name",
        Change::CancelJobs(_) => "cancel_jobs",
        Change::ReportHalt { .. } => "report_halt",
        Change::Trash(_) => "trash",
        Change::ReportRun { .. } => "report_run",
        Change::RecordAccess { .. } => "record_access",
        Change::SetSubnet(_) => "set_subnet",
        Change::Operation(_, blixard_core::OperationChange::Recover(_)) => "recover_vm",
        Change::Operation(_, blixard_core::OperationChange::ImportVm(step)) => match **step {
            blixard_core::VmImportStep::Begin { .. } => "begin_vm_import",
            blixard_core::VmImportStep::AddDisk { .. } => "add_imported_disk",
            _ => "create_imported_vm",
        },
        Change::Operation(..) => "operation",
        Change::LabelNode(..) => "label_node",
        Change::AddImageFor { .. } => "add_image_for",
        Change::Team(_) => "team",
        Change::Policy(_) => "policy",
        Change::Attachment(..) => "attachment",
        Change::Pool(_) => "pool",
        Change::Device(_) => "device",
        Change::ReportStamp(..) => "report_stamp",
        Change::LimitTarget { .. } => "limit_target",
        Change::Domain(..) => "domain",
        Change::Authority(..) => "authority",
    }
}

#[test]
fn each_kind_of_command_keeps_its_encoding() {
    let mut files = BTreeSet::new();
    for (index, (file, change)) in (0_u8..).zip(changes()) {
        let by = if index % 2 == 0 {
            Actor::Node(NodeId(300))
        } else {
            Actor::Client(endpoint(7))
        };
        let request = (index % 2 == 1).then_some(request_key(index, index + 100));
        let command = Command {
            request,
            at: UnixMs(1_700_000_000_000),
            by,
            change,
        };
        check(&format!("command_{file}"), &command.encode());
        assert_eq!(Command::decode(&command.encode()), Ok(command));
        files.insert(format!("command_{file}.hex"));
    }
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let found = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let found: BTreeSet<String> = found.filter(|name| !name.starts_with("state")).collect();
    assert_eq!(
        found, files,
        "each kind of change has one file, and there are no others"
    );
}

/// Returns a state in which every part has content. Its kept answers include a rejection.
fn full_state() -> State {
    let mut state = State::default();
    for command in prelude(3) {
        state.apply(&command).unwrap();
    }
    let mut request = 0;
    let mut apply = |by: Actor, change: Change| {
        request += 1;
        let command = Command {
            request: Some(request_key(request, request + 100)),
            at: UnixMs(1_700_000_000_000),
            by,
            change,
        };
        let _ = state.apply(&command);
    };
    let user = Actor::Client(USER);
    let first = Actor::Node(NodeId(1));
    apply(user, Change::CreateToken(token()));
    let mut labelled = node(1, 1);
    labelled.labels.insert("zone".into(), "a".into());
    labelled.labels.insert("site".into(), "b".into());
    apply(first, Change::UpdateNode(labelled));
    apply(
        first,
        Change::WantCopy {
            image: manifest(0).id(),
            node: NodeId(2),
        },
    );
    let reason = PrefetchReason::Failing(NodeId(1));
    apply(
        first,
        Change::Prefetch {
            image: manifest(1).id(),
            node: NodeId(2),
            reason,
        },
    );
    let create = |number: u8, spec: VmSpec| {
        let name = format!("web-{number}").parse().unwrap();
        Change::CreateVm {
            id: vm_id(number),
            name,
            spec,
            start: number == 1,
        }
    };
    apply(user, create(1, full_spec()));
    apply(
        user,
        create(
            2,
            VmSpec {
                restart: RestartPolicy::Always,
                ..spec(1)
            },
        ),
    );
    apply(user, create(2, spec(1)));
    apply(
        first,
        Change::PlaceVm {
            id: vm_id(1),
            node: NodeId(1),
            epoch: 1,
        },
    );
    let observed = Observed {
        epoch: 1,
        run: 1,
        phase: Phase::Running,
        since: UnixMs(1_700_000_000_005),
        restarts: 0,
    };
    apply(
        first,
        Change::ReportVm {
            id: vm_id(1),
            node: NodeId(1),
            observed,
        },
    );
    apply(
        user,
        Change::RemoveNode {
            node: NodeId(3),
            force: false,
        },
    );
    apply(user, Change::StartVm(VmId([250; 16])));
    apply(first, Change::Note(Note::Leads { term: 4 }));
    apply(
        first,
        Change::Note(Note::Voters([NodeId(1), NodeId(2)].into())),
    );
    apply(first, Change::Note(Note::Lost(NodeId(2))));
    apply(first, Change::SetDocumentsSecret(DocumentsSecret([8; 32])));
    apply(
        first,
        Change::RecordBoot {
            image: manifest(0).id(),
            node: NodeId(1),
            record: boot(),
        },
    );
    state
}

#[test]
fn the_whole_state_keeps_its_encoding() {
    let state = full_state();
    assert_eq!(state.check(), Ok(()));
    let parts = [
        state.nodes.len(),
        state.removed.len(),
        state.tokens.len(),
        state.images.len(),
        state.vms.len(),
    ];
    assert_eq!(parts, [2, 1, 2, 3, 2]);
    assert!(state.answered.iter().any(|(_, outcome)| outcome.is_err()));
    assert!(state.vms[&vm_id(1)].observed.is_some() && state.boots.len() == 1);
    assert_eq!((state.prefetches.len(), state.starts.len()), (1, 1));
    assert!(
        state
            .audit
            .entries
            .iter()
            .any(|entry| entry.rejection.is_some())
            && state.audit.entries.len() > 5
    );
    assert!(
        state.history.events.len() > 10
            && state.history.leader.is_some()
            && !state.history.lost.is_empty()
    );
    check("state", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn the_state_of_level_2_keeps_its_encoding() {
    let mut state = full_state();
    crate::level::upgrade_all(&mut state);
    state.apply(&crate::level::raise()).unwrap();
    check("state_level_2", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn the_sections_of_level_2_keep_their_encoding() {
    let mut state = full_state();
    crate::level::upgrade_all(&mut state);
    let id = vm_id(1);
    let node = NodeId(1);
    let mode = BootMode {
        firmware: Firmware::Uefi,
        cdrom: false,
    };
    let image = state
        .images
        .values()
        .find(|image| state.vms_using(image.id).next().is_none())
        .unwrap()
        .clone();
    let changes = [
        Change::RaiseLevel {
            level: FeatureLevel::SECOND,
        },
        Change::AddImageWithMode { image, mode },
        Change::ChangeVm {
            id,
            change: change(r#"{"memory_mib": 100, "labels": {"a": "b"}, "screen": true}"#),
        },
        Change::ReportGuest {
            id,
            node,
            run: 1,
            report: guest_report(),
        },
    ];
    for change in changes {
        state.apply(&crate::generator::by_node(1, change)).unwrap();
    }
    assert!(
        state.vm_options[&id].resize.is_some()
            && state.boot_modes.len() == 1
            && state.guests.len() == 1
    );
    check("state_sections", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn notifications_keep_their_encoding() {
    let mut state = crate::notifications::three_voters();
    for change in [
        add_recipient("ops", &Topic::ALL),
        Change::Note(Note::Lost(NodeId(3))),
    ] {
        state.apply(&crate::generator::by_node(1, change)).unwrap();
    }
    check("state_notifications", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn records_of_disks_keep_their_encoding() {
    let mut state = full_state();
    crate::disks::raise_to(&mut state, FeatureLevel::THIRD);
    assert!(state.is_disk_made(vm_id(1)));
    check("state_disks", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn login_secrets_keep_their_encoding() {
    let mut state = full_state();
    crate::disks::raise_to(&mut state, FeatureLevel::THIRD);
    for byte in [8, 9] {
        state
            .apply(&crate::generator::by_user(
                9,
                Change::RotateLogins(LoginSecret([byte; 32])),
            ))
            .unwrap();
    }
    assert_eq!(state.vms_with_earlier_login().count(), 1);
    check("state_logins", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn points_keep_their_encoding() {
    let mut state = full_state();
    crate::disks::raise_to(&mut state, FeatureLevel::THIRD);
    let id = vm_id(1);
    let node = state.vms[&vm_id(1)].placement.unwrap().node;
    state
        .apply(&crate::generator::by_user(9, points::add_nas()))
        .unwrap();
    let backup = || JobKind::Backup(points::nas());
    let jobs = [
        (points::snapshot("a"), Some(points::made(0, 7))),
        (backup(), Some(points::made(1, 8))),
        (backup(), Some(JobResult::Failed("full".into()))),
        (points::snapshot("b"), None),
    ];
    for (job, (task, result)) in (0..).map(points::id).zip(jobs) {
        state
            .apply(&crate::generator::by_user(
                9,
                Change::AddJob {
                    id,
                    job: Job::new(job, task),
                },
            ))
            .unwrap();
        if let Some(result) = result {
            state
                .apply(&crate::generator::by_node(
                    node.0,
                    Change::EndJob {
                        id,
                        node,
                        job,
                        result,
                    },
                ))
                .unwrap();
        }
    }
    check("state_points", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn volumes_and_replicas_keep_their_encoding() {
    let state = storage::state_in_a_failover();
    check("state_storage", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}

#[test]
fn leases_and_protections_keep_their_encoding() {
    let state = crate::availability::state_after_a_move();
    check("state_availability", &state.encode());
    assert_eq!(State::decode(&state.encode()), Ok(state));
}
