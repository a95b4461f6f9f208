//! A rolling upgrade from release 0.3.0 or a later one, while a move and a backup are under way.
//!
//! `cargo xtask upgrade` sets `BLIXARD_E2E_RELEASE` to the program of each such release. Without it, the old nodes run
//! today's program with a label that holds them at the feature level of 0.3.0.

use std::fs;

use nix::sys::signal::Signal;

use super::bench::{Bench, WITNESS};
use crate::program::{Exit, PROGRAM, as_text, eventually};

impl Bench {
    fn start_node(&mut self, id: usize, program: &str, arguments: &[&str]) {
        let mut arguments = arguments.to_vec();
        if id == WITNESS {
            arguments.push("--witness");
        }
        self.cluster.spawn_program(program, id, &arguments, &[]);
        self.cluster.wait_ready(id);
    }

    fn upgrade(&mut self, id: usize) {
        self.cluster.signal(id, Signal::SIGTERM);
        assert_eq!(self.cluster.ends(id), Some(Exit::Success));
        self.start_node(id, PROGRAM, &[]);
        self.cluster.wait_complete();
    }

    /// Creates a stopped VM on node 1 whose disk takes minutes at the limited rate. Returns its count.
    fn create_large(&self, name: &str) -> u32 {
        self.create(name, "--disk 32M");
        self.ok(&format!("vm stop {name} --force"));
        self.write_noise(name, 24);
        self.count(name)
    }
}

#[test]
fn a_move_and_a_backup_become_operations_and_succeed() {
    let mut bench = Bench::planned();
    let release = std::env::var("BLIXARD_E2E_RELEASE").ok();
    for id in 1..=3 {
        match &release {
            Some(program) => bench.start_node(id, program, &[]),
            None => bench.start_node(id, PROGRAM, &["--label", "feature-level=3"]),
        }
    }
    bench.cluster.wait_complete();
    bench.import("counter", "");
    let count_of_web = bench.create_large("web");
    let count_of_db = bench.create_large("db");
    let folder = bench.cluster.env.path("backups");
    fs::create_dir(&folder).unwrap();
    let folder = as_text(&folder);
    bench.ok(&format!("backup target add nas {folder} --no-encryption"));

    bench.ok("transfer limit --node 1 --up 128KiB/s");
    bench.ok("vm migrate web --to 2 --no-wait");
    // Release 0.3.0 does not limit the rate of a backup, so its node is upgraded first.
    bench.upgrade(1);
    bench.ok("backup create db --no-wait");
    bench.upgrade(2);
    bench.upgrade(WITNESS);

    let list = ["operation", "list", "--running"];
    let running = eventually("feature level 4", || bench.cluster.ask(WITNESS, &list));
    let running = running.as_array().unwrap();
    let mut kinds = Vec::from_iter(
        running
            .iter()
            .map(|operation| operation["kind"].as_str().unwrap()),
    );
    kinds.sort_unstable();
    assert_eq!(kinds, ["backup", "migration"]);

    bench.ok("transfer limit --node 1 --up none");
    for operation in running {
        let id = operation["id"].as_str().unwrap();
        bench.ok(&format!("operation wait {id}"));
    }
    bench.await_vm("web", "on node 2", |vm| vm["node"] == 2);
    assert_eq!(bench.count("web"), count_of_web);
    bench.qemu_io("db", "write -P 2 512 4");
    bench.ok("backup restore db --yes");
    assert_eq!(bench.count("db"), count_of_db);
    bench.cluster.agreed_digest();
}
