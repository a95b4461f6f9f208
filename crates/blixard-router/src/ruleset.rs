//! Loads the rules into the kernel, and replaces those of the guests that have changed.
//!
//! In a user namespace, `nft` cannot enlarge its socket's buffer of 208 KiB, and that limits one transaction. So new rules
//! are prepared in several transactions, and a short one puts them in place of the old ones.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;

use blixard_core::RouterConfig;
use blixard_hypervisor::devices::run;

use crate::rules::{self, Chains};

/// Text of one transaction. The kernel receives up to eight times as many bytes.
const TRANSACTION_BYTES: usize = 16 << 10;

/// Rules that are in the kernel.
pub(crate) struct Ruleset {
    table: String,
    guests: BTreeMap<Ipv4Addr, Chains>,
    version: u64,
}

impl Ruleset {
    /// Replaces all rules of the namespace. The old ones apply until the new ones are complete.
    pub(crate) fn load(config: &RouterConfig) -> io::Result<Self> {
        let old_tables = run("nft", "nftables", &["list", "tables"], "")?;
        let table = (0..)
            .map(|number| format!("blixard{number}"))
            .find(|name| !old_tables.split_whitespace().any(|word| word == name))
            .expect("numbers do not end");

        let mut ruleset = Self {
            table,
            guests: BTreeMap::new(),
            version: 0,
        };
        let mut scripts = vec![rules::tables(&ruleset.table)];
        scripts.extend(ruleset.change_to(config));
        let deletions: String = old_tables
            .lines()
            .map(|table| format!("delete {table}\n"))
            .collect();
        scripts.push(rules::hooks(&ruleset.table, config.subnet) + &deletions);
        submit(scripts)?;
        Ok(ruleset)
    }

    /// Replaces the rules of each changed guest at one instant. After a failure, the kernel's state is unknown.
    pub(crate) fn update(mut self, config: &RouterConfig) -> io::Result<Self> {
        submit(self.change_to(config))?;
        Ok(self)
    }

    fn change_to(&mut self, config: &RouterConfig) -> Vec<String> {
        let mut before = std::mem::take(&mut self.guests);
        let mut scripts = Vec::new();
        self.version += 1;
        for guest in &config.guests {
            let chains = match before.remove(&guest.address) {
                Some(unchanged) if unchanged.guest == *guest => unchanged,
                old => {
                    let new = Chains::new(&self.table, guest, self.version);
                    scripts.extend(new.create(config.subnet));
                    // One script does both, so that the guest is never without rules.
                    let deletion = old.as_ref().map(Chains::delete).unwrap_or_default();
                    scripts.push(deletion + &new.enable());
                    new
                }
            };
            self.guests.insert(guest.address, chains);
        }
        scripts.extend(before.values().map(Chains::delete));
        scripts
    }
}

/// Runs scripts in their order, each as a whole.
fn submit(scripts: Vec<String>) -> io::Result<()> {
    let mut scripts = scripts.into_iter().peekable();
    while let Some(mut text) = scripts.next() {
        while let Some(next) = scripts.next_if(|next| text.len() + next.len() <= TRANSACTION_BYTES)
        {
            text += &next;
        }
        run("nft", "nftables", &["-f", "-"], &text)?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::{RoutedGuest, Subnet};
    use serde_json::json;

    use super::*;

    fn isolated(number: u16, rules: u16, sources: u16) -> RoutedGuest {
        let address = |number| Subnet::default().address(number);
        let grant = |port: u16| {
            let ports = json!({ "protocol": "tcp", "first": port, "last": port });
            json!({ "sources": Vec::from_iter((0..sources).map(address)), "ports": ports })
        };
        let grants = Vec::from_iter((1..=rules).map(grant));
        let guest = json!({ "address": address(number), "outbound": "all", "grants": grants, "remote_ports": [] });
        serde_json::from_value(guest).unwrap()
    }

    /// Returns how often a text is in the kernel's rules.
    fn count(text: &str) -> usize {
        run("nft", "nftables", &["list", "ruleset"], "")
            .unwrap()
            .matches(text)
            .count()
    }

    #[test]
    fn a_full_host_fits_the_buffer_of_a_user_namespace() {
        const INSIDE: &str = "BLIXARD_TEST_IN_NAMESPACE";
        if std::env::var_os(INSIDE).is_none() {
            let program = std::env::current_exe().unwrap();
            let name = "a_full_host_fits_the_buffer_of_a_user_namespace";
            let mut inside = std::process::Command::new("unshare");
            let output = inside
                .args(["--map-root-user", "--net"])
                .arg(program)
                .arg(name)
                .env(INSIDE, "1")
                .output()
                .unwrap();
            let text =
                String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
            return assert!(text.contains(" 1 passed"), "{text}");
        }

        let mut config = RouterConfig::default();
        config.guests = (0..250).map(|number| isolated(number, 1, 1)).collect();
        let ruleset = Ruleset::load(&config).unwrap();
        assert_eq!((count("chain admit_"), count("dport 1")), (250, 250));

        config.guests = vec![
            isolated(0, 64, 1),
            isolated(1, 1, 20_000),
            isolated(2, 1, 1),
        ];
        ruleset.update(&config).unwrap();
        let last_source = Subnet::default().address(19_999).to_string();
        assert_eq!(
            (
                count("chain admit_"),
                count("set sources_"),
                count(&last_source)
            ),
            (3, 66, 1)
        );
        assert_eq!(
            count("chain admit_vm0002_1 "),
            1,
            "an unchanged guest keeps its chains"
        );

        config.guests.clear();
        Ruleset::load(&config).unwrap();
        assert_eq!((count("table "), count("vm00")), (2, 0));
    }
}
