//! Routers that open ports at the request of the hosts behind them. `miniupnpd` implements this with PCP, NAT-PMP and
//! UPnP.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context, Result};

use super::{Home, Lab, ip};

/// First bytes of the addresses at which ports are opened. `miniupnpd` refuses reserved ranges, so this is a real
/// public range. No packet leaves a lab, so the range's owner gets none.
const OUTSIDE: [u8; 3] = [11, 0, 0];

/// Daemon on a host, which is killed when this value is dropped.
#[derive(Debug)]
pub(super) struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        // The daemon may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Lab {
    /// Makes the router of a home open ports for the hosts inside that request it. Returns the address at which these
    /// ports are reachable. Only hosts and routers that already exist on the outside segment get a route to it.
    ///
    /// # Errors
    /// Fails when the router cannot be configured, or `miniupnpd` cannot be started.
    pub fn enable_port_mapping(&mut self, home: Home) -> Result<Ipv4Addr> {
        let [a, b, c] = OUTSIDE;
        let (position, _) = self.locate(home.router);
        let segment = position.segment;
        let outside = Ipv4Addr::new(a, b, c, u8::try_from(position.number)?);
        ip(&format!(
            "-n {} addr add {outside}/32 dev eth0",
            self.namespace(home.router)
        ))?;
        for host in self.hosts_of(segment).filter(|host| *host != home.router) {
            ip(&format!(
                "-n {} route add {outside}/32 dev eth0",
                self.namespace(host)
            ))?;
        }
        self.load_rules(
            home.router,
            "table inet port_mapping {
                 chain ports {}
                 chain in {}
                 chain out {}
                 chain forward { type filter hook forward priority filter + 1; jump ports; }
                 chain prerouting { type nat hook prerouting priority dstnat; jump in; }
                 chain postrouting { type nat hook postrouting priority srcnat - 1; jump out; }
             }",
        )?;
        let settings = format!(
            "ext_ifname=eth0\next_ip={outside}\nlistening_ip=eth1\nenable_natpmp=yes\nenable_upnp=yes\nsecure_mode=yes\n\
             upnp_table_name=port_mapping\nupnp_nat_table_name=port_mapping\nupnp_forward_chain=ports\nupnp_nat_chain=in\n\
             upnp_nat_postrouting_chain=out\nallow 1024-65535 192.168.0.0/16 1024-65535\ndeny 0-65535 0.0.0.0/0 0-65535\n"
        );
        let mut command = self.command(home.router, Path::new("miniupnpd"));
        // Runs in the foreground, reads its settings from standard input, and writes no process id file.
        command.args(["-d", "-f", "/dev/stdin", "-P", "/dev/null/none"]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut child = command
            .spawn()
            .context("start miniupnpd, which `cargo xtask setup` installs")?;
        let input = child.stdin.take();
        self.daemons.push(Daemon(child));
        input
            .context("write to miniupnpd")?
            .write_all(settings.as_bytes())
            .context("write to miniupnpd")?;
        Ok(outside)
    }
}
