//! The dashboard in a real browser, while one host after the other is lost.

use crate::dashboard::go;
use crate::named_cluster::NamedCluster;
use crate::program::dashboard::{Browser, Dashboard};

#[test]
fn the_overview_tells_the_truth_in_an_outage() {
    let cluster = NamedCluster::founded();
    for name_and_flags in [
        "web --ha --rpo 2s",
        "db --replicas 1",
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
    browser.sees(".banner.good", "3 of 3 voters");
    cluster.wait_for("vm show db", "in sync");
    cluster.wait_for("vm show cache", "in sync");
    cluster.wait_for("vm show web", "active");

    cluster.nodes.remove(0);
    browser.sees(".outage.bad", "rack does not answer");
    browser.sees(".outage", "1 VM came back, 3 are down");
    browser.sees(".outage", "Its writes after");
    browser.sees(".outage", "scratch Its disk is on rack");
    browser.sees(".outage", "vm recover db` continues from the replica on");
    assert!(!browser.text("main").contains("cannot"));

    browser.click("Bring back");
    browser.sees("dialog", "cache");
    browser.sees("dialog table", "Would lose");
    browser.sees("dialog table", "replica on");
    browser.sees("dialog", "If rack is still on, db runs twice");
    browser.sees("dialog", "No copy of scratch can be used now");
    browser.click("Bring back 2 VMs");
    browser.sees("dialog [role=alert]", "ake sure that rack is off");
    browser.type_into("[name=off]", " ");
    browser.click("Bring back 2 VMs");
    browser.sees("dialog", "2 VMs of 2 will run again");
    browser.cancel();
    browser.sees(".outage", "3 VMs came back, 1 is down");
    for name in ["web", "db", "cache"] {
        cluster.wait_for(&format!("vm show {name}"), "running");
    }

    cluster.nodes.remove(0);
    without_a_majority(&browser);

    cluster.nodes.clear();
    browser.sees("[role=alert]", "The dashboard is offline");
    browser.sees(".connection", "offline");
    browser.lacks("main .good, .tree .good");
    assert_eq!(browser.errors(), [""; 0]);
}

fn without_a_majority(browser: &Browser) {
    browser.sees(".alarm", "The cluster has no majority");
    browser.sees(".alarm", "Start rack, attic again");
    browser.lacks("main button:not([aria-disabled=true], .command *)");
    let page = browser.text("main");
    for advice in [
        "Bring back",
        "vm failover",
        "vm recover",
        "host remove",
        "voters reachable",
    ] {
        assert!(!page.contains(advice), "{advice} in:\n{page}");
    }

    go(browser, "vms");
    browser.press("tbody a[href='#/vms/scratch']");
    browser.sees("h1 .badge", "unknown");
    browser.lacks("main button.primary:not([aria-disabled=true])");
    go(browser, "nodes");
}
