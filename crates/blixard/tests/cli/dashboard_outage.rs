//! The dashboard in a real browser, while one host after the other is lost.

use crate::dashboard::go;
use crate::named_cluster::NamedCluster;
use crate::program::dashboard::{Browser, Dashboard};

#[test]
fn the_overview_tells_the_truth_in_an_outage() {
    let cluster = NamedCluster::founded();
    for name_and_flags in [
        "web --ha --rpo 2s",
        "db --replicas 1 --publish 15432:5432",
        "cache --replicas 1",
        "scratch",
    ] {
        cluster.create(name_and_flags);
    }
    // The command knows only the host that is lost first.
    let words = ["ui", "--no-open", "--addr", &cluster.nodes[0].address];
    let dashboard = Dashboard::start(&mut cluster.env.command(&words));
    let browser = Browser::open(&dashboard.link);
    let mut cluster = cluster.grown();
    browser.sees(
        ".banner.good",
        "All 3 hosts are up. The cluster keeps working if any one",
    );
    cluster.wait_for("vm show db", "in sync");
    cluster.wait_for("vm show cache", "in sync");
    cluster.wait_for("vm show web", "active");

    let network_before = cluster.run("vm show db -o json").json()["options"]["network"].take();

    cluster.nodes.remove(0);
    browser.sees(".banner.warn", "2 of 3 hosts are up");
    browser.sees(".outage.bad", "rack does not answer");
    browser.sees(".outage", "1 VM came back, 3 are down");
    browser.sees(".outage", "If rack returns, you get its last writes");
    browser.sees(".outage", "scratch has no replica and no backup");
    browser.sees(".outage", "db has a replica on");
    assert!(!browser.text(".outage").contains("cannot"));
    browser.sees(".findings code", "blixard vm recover");
    browser.assert_plain_words();

    browser.click("Bring back");
    browser.sees("dialog", "cache");
    browser.sees("dialog table", "Would lose");
    browser.sees("dialog table", "replica on");
    browser.sees("dialog", "I have made sure that rack is off");
    browser.sees("dialog", "No copy of scratch can be used now");
    browser.assert_plain_words();
    browser.click("Bring back");
    browser.sees("dialog [role=alert]", "ake sure that rack is off");
    browser.type_into("[name=off]", " ");
    browser.click("Bring back");
    let address = network_before["address"].as_str().unwrap();
    browser.sees(
        "dialog",
        &format!("with its address {address} and its ports"),
    );
    browser.cancel();
    browser.sees(".outage", "3 VMs came back, 1 is down");
    for name in ["web", "db", "cache"] {
        cluster.wait_for(&format!("vm show {name}"), "running");
    }
    let after = cluster.run("vm show db -o json").json();
    assert_eq!(after["options"]["network"], network_before);

    go(&browser, "operations");
    browser.sees(
        "table[aria-label=operations]",
        "Failover of web from rack to",
    );
    browser.sees("table[aria-label=operations]", "Recovery of VM db");
    browser.assert_plain_words();
    a_vm_without_a_copy_can_get_an_empty_disk(&browser, &cluster);

    cluster.nodes.remove(0);
    without_a_majority(&browser);

    cluster.nodes.clear();
    browser.sees("[role=alert]", "The dashboard is offline");
    browser.sees(".connection", "offline");
    browser.lacks("main .good, .tree .good");
    assert_eq!(browser.errors(), [""; 0]);
}

fn a_vm_without_a_copy_can_get_an_empty_disk(browser: &Browser, cluster: &NamedCluster) {
    go(browser, "vms");
    browser.press("tbody a[href='#/vms/scratch']");
    browser.sees("main", "rack");
    browser.assert_plain_words();
    browser.click("Bring back");
    browser.select("from:scratch", "empty");
    browser.sees("dialog code", "vm recover scratch --empty");
    browser.sees("dialog .danger", "Give up the data");
    browser.type_into("[name=off]", " ");
    browser.click("Give up the data");
    browser.sees("dialog", "scratch is back with an empty disk");
    browser.cancel();
    cluster.wait_for("vm show scratch", "running");
    go(browser, "nodes");
}

fn without_a_majority(browser: &Browser) {
    browser.sees(".alarm", "Too many hosts are down");
    browser.sees(".alarm", "Start rack, attic again");
    browser.lacks("main button:not([aria-disabled=true], .command *)");
    let page = browser.text("main");
    for advice in [
        "Bring back",
        "vm failover",
        "vm recover",
        "host remove",
        "hosts are up",
    ] {
        assert!(!page.contains(advice), "{advice} in:\n{page}");
    }

    browser.press(".picture a[href='#/nodes/3']");
    browser.sees(".findings", "does not answer");
    assert!(!browser.text("main").contains("host remove"));

    go(browser, "vms");
    browser.press("tbody a[href='#/vms/scratch']");
    browser.sees("h1", "scratch");
    browser.lacks("main button.primary:not([aria-disabled=true])");
    go(browser, "nodes");
}
