//! A program written for release 0.1.0 of `blixard_node`. It must compile and run with every later release.
//!
//! It uses all public items of that release, and those of `blixard_core` that they need, with their paths, fields,
//! variants, signatures and traits. Add a module for each new release, as `second_release` for 0.2.0, but never
//! change or remove a line. When an item moves or gets a new name, re-export it under the old path.

#![allow(
    deprecated,
    reason = "released items must work after they are deprecated"
)]
#![allow(dead_code, reason = "it is enough that most functions compile")]
#![allow(clippy::type_complexity, reason = "the types are those of the release")]

/// Checks that tuple structs with one public field can be built and read.
macro_rules! newtypes {
    ($($name:ident($inner:ty))+) => {
        $(const _: fn($inner) -> $name = $name;
        const _: fn($name) -> $inner = |value| value.0;)+
    };
}

/// Checks structs that programs build from all their fields. A new field would break these programs, so it needs a new
/// struct.
macro_rules! built {
    ($($name:ident { $($field:ident: $type:ty),+ $(,)? })+) => {
        $(const _: fn($($type),+) -> $name = |$($field),+| $name { $($field),+ };)+
    };
}

/// Checks structs whose fields programs read. New fields are allowed.
macro_rules! fields {
    ($($name:ident { $($field:ident: $type:ty),+ $(,)? })+) => {
        $(const _: fn($name) = |value| {
            let $name { $($field,)+ .. } = value;
            $(let _: $type = $field;)+
        };)+
    };
}

/// Checks the variants of enums. New variants are allowed.
macro_rules! variants {
    ($($name:ident { $($variant:ident $(($($type:ty),+))? $({ $($field:ident: $field_type:ty),+ })?),+ $(,)? })+) => {
        $($(variant!($name $variant $(($($type),+))? $({ $($field: $field_type),+ })?);)+)+
    };
}

macro_rules! variant {
    ($name:ident $variant:ident) => {
        const _: fn() -> $name = || $name::$variant;
    };
    ($name:ident $variant:ident ($($type:ty),+)) => {
        const _: fn($($type),+) -> $name = $name::$variant;
    };
    ($name:ident $variant:ident { $($field:ident: $type:ty),+ }) => {
        const _: fn($name) = |value| {
            if let $name::$variant { $($field,)+ .. } = value {
                $(let _: $type = $field;)+
            }
        };
    };
}

/// Checks that types implement traits.
macro_rules! implements {
    ($($first:ident $(+ $other:ident)*: $($name:ident)+;)+) => {
        $(const _: () = {
            fn implements(_: impl $first $(+ $other)*) {}
            $(let _: fn($name) = implements;)+
        };)+
    };
}

/// Checks that text can be parsed as a type, and the type of the error.
macro_rules! parsed {
    ($($name:ident: $error:ty),+ $(,)?) => {
        $(const _: fn(&str) -> Result<$name, $error> = <$name as std::str::FromStr>::from_str;)+
    };
}

mod api;
mod client;
mod data;
mod fourth_release;
mod node;
mod renamed;
mod second_release;
mod shares;
mod third_release;
mod transport;
mod values;

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_core::{RestartPolicy, Seed, Strategy};
use blixard_node::Node;
use blixard_node::api::{AddImage, Client, CreateVm, ImageSource, VmView};
use blixard_node::config::{HypervisorKind, Layers};
use blixard_node::transport::Registry;
use blixard_node::user::UserState;
use bytes::Bytes;

/// Time limit of the program. It is far longer than needed, because test machines are busy.
const TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread")]
async fn a_program_creates_and_lists_vms_on_its_own_node() -> anyhow::Result<()> {
    let vms = tokio::time::timeout(TIMEOUT, create_and_list_vms()).await??;
    let shown: Vec<_> = vms
        .iter()
        .map(|vm| format!("{} from {}", vm.name, vm.image))
        .collect();
    assert_eq!(shown, ["web from empty"]);
    Ok(())
}

/// Starts a node with the fake hypervisor.
async fn start_node(dir: &std::path::Path) -> anyhow::Result<(Node, Client)> {
    let user = UserState::at(dir.join("user"));
    let mut config = Layers::defaults().flag("--id", "id", "1")?.config()?;
    config.bind.set_ip([127, 0, 0, 1].into());
    config
        .bind
        .set_port(blixard_lab::free_port(config.bind.ip())?);
    config.data_dir = dir.join("node");
    config.hypervisor = HypervisorKind::Fake;
    let node = Node::start(config, user.clone()).await?;
    let client = Client::open(
        user.client_key()?,
        vec![Registry::read(node.registry())?.address()],
    )
    .await?;
    Ok((node, client))
}

/// Starts a node, creates a VM from an empty disk, and lists the VMs.
async fn create_and_list_vms() -> anyhow::Result<Vec<VmView>> {
    let dir = tempfile::tempdir()?;
    let (node, client) = start_node(dir.path()).await?;

    let mut disk = vec![0_u8; 1 << 20];
    // Signature of a boot sector, without which the node refuses the disk.
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let blob = client
        .upload(futures::stream::iter([Ok(Bytes::from(disk))]))
        .await?;
    client
        .add_image(&AddImage {
            name: "empty".parse()?,
            source: ImageSource::Disk { disk: blob.hash },
        })
        .await?;
    let request = CreateVm {
        name: "web".parse()?,
        image: "empty".parse()?,
        vcpus: 1,
        memory_mib: 64,
        disk_mib: None,
        publish: Vec::new(),
        seed: Seed::default(),
        require: BTreeMap::new(),
        anti_affinity: None,
        strategy: Strategy::default(),
        node: None,
        restart: RestartPolicy::default(),
        config_files: Vec::new(),
        lazy: None,
        start: true,
    };
    client.create_vm(&request).await?;
    let vms = client.vms(false).await?;

    client.close().await;
    node.shutdown().await;
    Ok(vms)
}
