//! The trash in the dashboard, in a real browser.

use crate::dashboard::go;
use crate::named_cluster::NamedCluster;
use crate::program::dashboard::{Browser, Dashboard};

#[test]
fn a_bulk_deletion_leads_to_the_trash_which_restores_and_deletes_for_good() {
    let cluster = NamedCluster::founded();
    for name in ["a", "b", "c", "d", "e"] {
        cluster.create(name);
    }
    let id_of_a = cluster.run("vm show a -o json").json()["id"].take();
    let dashboard = Dashboard::start(&mut cluster.env.command(&["ui", "--no-open"]));
    let browser = Browser::open(&dashboard.link);

    go(&browser, "vms");
    browser.type_into("[aria-label='Select all VMs']", " ");
    browser.press("[aria-label='Delete 5 VMs']");
    browser.submit();
    browser.press("#notices a[href='#/trash']");
    browser.sees("tbody tr:nth-child(5)", "deleted");
    browser.sees("tbody", "in 24 h");

    // Another VM has taken the name.
    cluster.create("a");
    browser.press("[aria-label='Restore a']");
    browser.sees("dialog .banner.warn", "name");
    browser.lacks("dialog [role=alert]");
    browser.fill("name", "a-old");
    browser.sees("dialog .banner.good", "VM a-old comes back");
    browser.submit();
    assert_eq!(cluster.run("vm show a-old -o json").json()["id"], id_of_a);

    browser.type_into("[aria-label='Select b']", " ");
    browser.type_into("[aria-label='Select c']", " ");
    browser.press("[aria-label='Restore 2 items']");
    browser.submit();
    assert_eq!(cluster.ok("vm list -o name"), "a\na-old\nb\nc\n");

    browser.press("[aria-label='Delete for good d']");
    browser.sees("dialog", "It cannot be undone");
    browser.submit();
    assert_eq!(cluster.ok("trash list -o name").lines().count(), 1);
    browser.click("Empty trash");
    browser.submit();
    browser.sees("main", "The trash is empty");

    let cluster = cluster.grown();
    a_replica_never_takes_the_place_of_its_original_unasked(&browser, &cluster);
    assert_eq!(browser.errors(), [""; 0]);
}

fn a_replica_never_takes_the_place_of_its_original_unasked(
    browser: &Browser,
    cluster: &NamedCluster,
) {
    cluster.create("db --replicas 1");
    cluster.wait_for("vm show db", "in sync");
    let id = cluster.run("vm show db -o json").json()["id"].take();
    cluster.ok("vm delete db --yes");
    browser.sees("tbody", "The trash also has the original");

    browser.type_into("[aria-label^='Select all']", " ");
    browser.press("[aria-label='Restore 2 items']");
    browser.sees(
        "dialog code",
        &format!("trash restore {}", id.as_str().unwrap()),
    );
    browser.submit();
    browser.lacks("tbody tr:nth-child(2)");
    browser.sees("tbody", "a copy that is no longer needed");

    browser.press("[aria-label='Restore db']");
    browser.sees("dialog .danger", "Replace");
    browser.sees("dialog .banner.warn", "Snapshots in the entry");
    let focused = browser.evaluate("document.activeElement.innerText");
    assert_eq!(focused.unwrap(), "Cancel");
    browser.cancel();
}
