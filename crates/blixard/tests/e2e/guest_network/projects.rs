//! Guests of different projects share a subnet, but neither packets nor names.

use blixard_lab::{Family, Link};

use super::bench::Guest;
use crate::cluster::{Cluster, Plan};
use crate::nat::new_lab;
use crate::program::eventually;

#[test]
fn guests_of_two_projects_meet_only_through_a_rule() {
    let (mut lab, lan) = new_lab(Family::V4);
    let hosts = [(); 2].map(|()| lab.host(lan, Link::default()).unwrap());
    let cluster = Cluster::on_hosts(Plan::qemu(2), lab, &hosts).started();
    eventually("the feature level of projects", || {
        cluster
            .line("project create shop")
            .is_success()
            .then_some(())
    });
    cluster.line("project create lab").succeeds();
    let [mut shop, mut lab, mut db] = Guest::start(
        &cluster,
        [
            "web.shop --node 1 --label tier=app",
            "web.lab --node 2",
            "db.lab --node 1",
        ],
    );

    // A short name is one of the guest's own project.
    eventually("a path", || {
        let page = lab.run("wget -qO- db");
        page.contains("hello from db").then_some(())
    });
    shop.says("nslookup -type=a web.internal", &shop.address.clone());
    db.says("nslookup -type=a web.internal", &lab.address);
    shop.says("nslookup -type=a db.lab.internal", "NXDOMAIN");

    let reaches = |guest: &mut Guest, address: &str| {
        let page = guest.run(&format!("wget -qO- {address}"));
        page.contains("hello from")
    };
    assert!(reaches(&mut db, &lab.address));
    // One guest is on the same host, and one on another.
    for address in [&db.address, &lab.address] {
        assert!(!reaches(&mut shop, address));
        shop.says(&format!("ping -c 1 -W 1 {address}"), "0 packets received");
    }
    assert!(!reaches(&mut lab, &shop.address));

    // A label counts only within a project.
    cluster
        .line("vm set db.lab --isolate --allow tier=app:80")
        .succeeds();
    cluster
        .line("vm set web.lab --allow web.shop:80")
        .succeeds();
    eventually("the rule", || {
        reaches(&mut shop, &lab.address).then_some(())
    });
    shop.says("wget -qO- web.lab.internal", "hello from web");
    assert!(!reaches(&mut shop, &db.address));
    assert!(!reaches(&mut lab, &shop.address));
    assert!(reaches(&mut db, &lab.address));
}
