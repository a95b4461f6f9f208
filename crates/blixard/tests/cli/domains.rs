//! Domains in commands and definition files. The fake driver has no proxy, so `ci --only domains` has the requests.

use crate::named_cluster::NamedCluster;
use crate::test_node::Exit;

pub(crate) const NAME: &str = "wiki.example.org";

/// Writes a certificate to `cert.pem`, and its key to `key.pem`. Returns the key.
fn write_certificate(cluster: &NamedCluster, name: &str) -> String {
    let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let key = issued.signing_key.serialize_pem();
    cluster.env.write("cert.pem", issued.cert.pem());
    cluster.env.write("key.pem", &key);
    key
}

/// Uploads a certificate for [`NAME`]. Returns its key.
pub(crate) fn upload_certificate(cluster: &NamedCluster) -> String {
    let key = write_certificate(cluster, NAME);
    cluster.ok(&format!(
        "domain set {NAME} --certificate cert.pem --key key.pem"
    ));
    key
}

#[test]
fn a_domain_without_a_certificate_is_kept_and_names_the_next_step() {
    let cluster = NamedCluster::founded();
    cluster.create("wiki --no-start");
    let set = cluster.run(&format!("vm set wiki --domain {NAME}:3000@rack"));
    let set = set.ends_with(Exit::WaitEnded);
    assert!(set.stderr.contains("DNS needs the record"), "{set:?}");
    assert!(set.stderr.contains("blixard acme set"), "{set:?}");

    write_certificate(&cluster, "other.example.org");
    let upload = format!("domain set {NAME} --certificate cert.pem --key key.pem");
    let refused = cluster.run(&upload).ends_with(Exit::Conflict);
    assert!(refused.stderr.contains("not valid for wiki"), "{refused:?}");

    let key = upload_certificate(&cluster);
    let shown = cluster.run(&format!("domain show {NAME} -o json")).json();
    assert_eq!(shown["vms"][0], "wiki");
    assert!(shown["certificate"]["expires_at"].is_u64(), "{shown}");
    let secret = key.lines().nth(2).unwrap();
    for line in ["domain list -o json", "export", "events", "cluster log"] {
        assert!(!cluster.ok(line).contains(secret), "{line}");
    }
}

#[test]
fn a_file_names_the_public_host_and_may_leave_its_list_empty() {
    let cluster = NamedCluster::founded();
    let apply = |entry: &str| {
        let file = format!(
            "vms:\n- name: wiki\n  image: debian\n  memory: 64M\n  network_cards:\n  - domains:\n    {entry}\n"
        );
        cluster.env.write("vms.yaml", file);
        cluster.ok("apply -f vms.yaml --no-start")
    };
    let entry = format!("- {NAME}:3000@rack");
    apply(&entry);
    assert_eq!(apply(&entry), "VMs: 1 unchanged\n");
    let export = cluster.ok("export");
    assert!(export.contains(&entry), "{export}");
    cluster.env.write("export.yaml", export);
    assert!(cluster.ok("apply -f export.yaml").contains("1 unchanged"));

    apply(&format!("# {entry}"));
    assert_eq!(cluster.ok("domain list -o name"), "");
}
