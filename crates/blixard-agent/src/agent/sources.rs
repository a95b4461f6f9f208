//! Sources from which a node can fetch an image.

use std::collections::BTreeSet;

use blixard_core::{ImageId, Manifest, Node, NodeId, SITE_LABEL, State};

use blixard_blobs::Holder;

fn site_of(node: &Node) -> Option<&String> {
    node.labels.get(SITE_LABEL)
}

/// Returns the manifest of an image and the other nodes that share it: those that hold it, and those that are fetching
/// it, which serve the parts that they already have. Returns `None` when the image is not in the catalog.
///
/// No node needs to announce its fetches: a node fetches the images that the replicated state assigns to it, so the
/// state shows which nodes are fetching.
pub(super) fn sources(
    state: &State,
    me: NodeId,
    image: ImageId,
) -> Option<(Manifest, Vec<Holder>)> {
    let record = state.images.get(&image)?;
    let placed = state
        .vms_using(image)
        .filter_map(|vm| vm.placement)
        .map(|placement| placement.node);
    let ahead = state
        .prefetches_of(image)
        .filter(|(_, ahead)| !ahead.is_refused)
        .map(|(node, _)| node);
    let mut nodes: BTreeSet<NodeId> = record
        .holders
        .union(&record.wanted)
        .copied()
        .chain(placed)
        .chain(ahead)
        .collect();
    nodes.remove(&me);
    let own_site = state.nodes.get(&me).and_then(site_of);
    let sharing = nodes
        .iter()
        .filter_map(|node| state.nodes.get(node))
        .filter(|node| node.shares_images);
    let holders = sharing.map(|node| Holder {
        endpoint: node.endpoint,
        is_whole: record.holders.contains(&node.id),
        same_site: match (own_site, site_of(node)) {
            (Some(own), Some(other)) => Some(own == other),
            _ => None,
        },
        catalog_secret: None,
    });
    Some((record.manifest.clone(), holders.collect()))
}

#[cfg(test)]
#[allow(deprecated, reason = "the test builds a VM without a command")]
mod tests {
    use std::collections::BTreeMap;

    use blixard_core::{
        BlobHash, Capacity, Desired, EndpointId, Image, Part, Placement, Power, Resources,
        RestartPolicy, Seed, Strategy, UnixMs, Vm, VmId, VmSpec,
    };

    use super::*;

    fn key(number: u64) -> EndpointId {
        EndpointId([u8::try_from(number).expect("a small number"); 32])
    }

    fn node(number: u64, site: Option<&str>) -> Node {
        Node {
            id: NodeId(number),
            endpoint: key(number),
            addresses: Vec::new(),
            relay_url: None,
            capacity: Capacity {
                physical: Resources {
                    vcpus: 1,
                    memory_mib: 1,
                    disk_mib: 1,
                },
                overcommit_vcpus_percent: 100,
                overcommit_memory_percent: 100,
                overcommit_disk_percent: 100,
            },
            labels: site
                .map(|site| (SITE_LABEL.to_owned(), site.to_owned()))
                .into_iter()
                .collect(),
            shares_images: true,
            version: String::new(),
            joined_at: UnixMs(0),
        }
    }

    fn vm_on(number: u64, image: &Image) -> Vm {
        let spec = VmSpec {
            image: image.id,
            image_name: image.name.clone(),
            vcpus: 1,
            memory_mib: 1,
            disk_mib: 0,
            publish: Vec::new(),
            seed: Seed::default(),
            require: BTreeMap::new(),
            anti_affinity: None,
            strategy: Strategy::Spread,
            node: None,
            restart: RestartPolicy::Never,
            config_files: Vec::new(),
            lazy: None,
        };
        Vm {
            id: VmId([1; 16]),
            name: "web".parse().expect("a name"),
            spec,
            desired: Desired {
                power: Power::On,
                run: 1,
                stop_timeout_ms: 0,
                deleting: false,
            },
            placement: Some(Placement {
                node: NodeId(number),
                epoch: 1,
            }),
            epoch: 1,
            observed: None,
            created_at: UnixMs(0),
        }
    }

    #[test]
    fn nodes_that_hold_or_fetch_a_shared_image_are_its_sources() {
        let manifest = blixard_blobs::testing::disk(Part {
            hash: BlobHash([1; 32]),
            bytes: 7,
        });
        let image = Image {
            id: manifest.id(),
            name: "tiny".parse().expect("a name"),
            manifest,
            added_at: UnixMs(0),
            holders: [1, 5, 8].map(NodeId).into(),
            wanted: [2, 3].map(NodeId).into(),
        };
        let id = image.id;
        let mut state = State::default();
        let sites = [
            Some("here"),
            Some("here"),
            Some("here"),
            None,
            Some("there"),
            None,
            None,
        ];
        for (number, site) in (1..).zip(sites) {
            state.nodes.insert(NodeId(number), node(number, site));
        }
        state
            .nodes
            .entry(NodeId(3))
            .and_modify(|node| node.shares_images = false);
        let vm = vm_on(4, &image);
        state.vms.insert(vm.id, vm);
        state.images.insert(id, image);

        let (_, from) = sources(&state, NodeId(2), id).expect("it is in the catalog");
        let holder = |number, is_whole, same_site| Holder {
            endpoint: key(number),
            is_whole,
            same_site,
            catalog_secret: None,
        };
        // The result lacks node 2, which asks, node 3, which does not share images, nodes 6 and 7, which do not need
        // the image, and node 8, which was removed.
        assert_eq!(
            from,
            [
                holder(1, true, Some(true)),
                holder(4, false, None),
                holder(5, true, Some(false))
            ]
        );
        let (_, from) = sources(&state, NodeId(7), id).expect("it is in the catalog");
        assert!(
            from.contains(&holder(2, false, None)),
            "it is unknown whether a node without a site is near: {from:?}"
        );
        assert_eq!(sources(&state, NodeId(2), ImageId([9; 32])), None);
    }
}
