//! Runs wrk and h2load on the second host, and reads their reports. A load with a failed request is an error.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use blixard_lab::{Host, Lab};
use xtask::process;

use super::{OTHERS_CPU, PAGES};
use crate::site::Site;

/// Makes wrk end with one line: the answered requests, the bytes, and the failed requests.
const WRK_SCRIPT: &str = "done = function(summary)
    local errors = summary.errors
    print(summary.requests, summary.bytes, errors.connect + errors.read + errors.write + errors.status + errors.timeout)
end";
/// Each proxy would otherwise choose another cipher.
const OPENSSL_SETTINGS: &str = "openssl_conf = all\n[all]\nssl_conf = ssl\n[ssl]\nsystem_default = tls\n\
    [tls]\nCiphersuites = TLS_AES_128_GCM_SHA256\nGroups = X25519:P-256\n";
/// With a duration in place of a number, h2load never ends if the server closes each connection.
const HANDSHAKES_PER_RUN: u32 = 1000;

pub(super) struct Clients {
    lab: Arc<Lab>,
    host: Host,
    dir: PathBuf,
}

/// Totals of one run of wrk.
#[derive(Debug, PartialEq)]
pub(super) struct Totals {
    pub(super) requests: f64,
    bytes: f64,
    pub(super) failures: f64,
}

impl Totals {
    pub(super) fn from_report(report: &str) -> Result<Self> {
        let last_line = report.lines().last().unwrap_or_default();
        let numbers: Vec<f64> = last_line.split('\t').flat_map(str::parse).collect();
        let [requests, bytes, failures] = numbers[..] else {
            anyhow::bail!("wrk has printed no totals: {report}");
        };
        Ok(Self {
            requests,
            bytes,
            failures,
        })
    }
}

impl Clients {
    pub(super) fn new(site: &Site) -> Result<Self> {
        let dir = site.cluster.dir().to_owned();
        let hosts = format!("{} {PAGES}\n", site.host(0)?.address);
        for (name, text) in [
            ("hosts", hosts.as_str()),
            ("totals.lua", WRK_SCRIPT),
            ("openssl.cnf", OPENSSL_SETTINGS),
        ] {
            fs::write(dir.join(name), text).with_context(|| format!("write {name}"))?;
        }
        Ok(Self {
            lab: site.lab.clone(),
            host: site.hosts[1],
            dir,
        })
    }

    /// Returns a command that runs a client, for which the domain has the address of the first host.
    fn command(&self, line: &str) -> Command {
        let mut command = self.lab.command(self.host, "unshare".as_ref());
        let script = format!("mount --bind hosts /etc/hosts; exec taskset -c {OTHERS_CPU} {line}");
        command.args(["--mount", "sh", "-ec", &script]);
        command.env("OPENSSL_CONF", self.dir.join("openssl.cnf"));
        command.current_dir(&self.dir).stdin(Stdio::null());
        command
    }

    /// Returns a command that requests a path again and again. SIGINT ends it early.
    pub(super) fn wrk(&self, port: u16, path: &str, connections: u32, time: Duration) -> Command {
        let seconds = time.as_secs();
        self.command(&format!(
            "wrk -t 1 -c {connections} -d {seconds} --timeout 30 -s totals.lua https://{PAGES}:{port}{path}"
        ))
    }

    fn totals(&self, port: u16, path: &str, connections: u32, time: Duration) -> Result<Totals> {
        let report = process::text(&mut self.wrk(port, path, connections, time))?;
        let totals = Totals::from_report(&report)?;
        ensure!(totals.failures == 0.0, "requests have failed: {report}");
        Ok(totals)
    }

    /// Runs h2load, and returns the number of its requests.
    fn h2load(&self, port: u16, flags: &str) -> Result<f64> {
        let line = format!("h2load -N 30 {flags} https://{PAGES}:{port}/");
        let report = process::text(&mut self.command(&line))?;
        successes_in(&report).with_context(|| format!("requests have failed: {report}"))
    }

    pub(super) fn visit(&self, port: u16) -> Result<()> {
        self.h2load(port, "-n 1").map(drop)
    }

    pub(super) fn small_requests(&self, port: u16, time: Duration) -> Result<f64> {
        Ok(self.totals(port, "/", 64, time)?.requests)
    }

    pub(super) fn small_streams(&self, port: u16, time: Duration) -> Result<f64> {
        self.h2load(port, &format!("-c 8 -m 8 -D {}", time.as_secs()))
    }

    /// Makes one request on each connection. wrk would resume its sessions, which skips the signature.
    pub(super) fn handshakes(&self, port: u16, time: Duration) -> Result<f64> {
        let begun = Instant::now();
        let flags = format!("--h1 -c 32 -n {HANDSHAKES_PER_RUN} -H 'Connection: close'");
        let mut handshakes = 0.0;
        while begun.elapsed() < time {
            handshakes += self.h2load(port, &flags)?;
        }
        Ok(handshakes)
    }

    /// Returns the MiB that were downloaded.
    pub(super) fn downloads(&self, port: u16, time: Duration) -> Result<f64> {
        Ok(self.totals(port, "/large", 4, time)?.bytes / f64::from(1 << 20))
    }
}

/// Returns the number of successful requests in a report of h2load, unless a request has failed or none was made.
fn successes_in(report: &str) -> Option<f64> {
    let mut lines = report.lines();
    let counts = lines.find_map(|line| line.strip_prefix("requests: "))?;
    if !counts.ends_with(" 0 failed, 0 errored, 0 timeout") {
        return None;
    }
    let mut counts = counts.split(", ");
    let successes = counts.find_map(|count| count.strip_suffix(" succeeded"))?;
    successes.parse().ok().filter(|count| *count > 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_failures_counts_no_requests() {
        let report = |successes: u32, failures: u32| {
            format!(
                "finished\nrequests: 9 total, 9 started, 9 done, {successes} succeeded, {failures} failed, 0 errored, 0 timeout\n"
            )
        };
        assert_eq!(successes_in(&report(9, 0)), Some(9.0));
        assert_eq!(successes_in(&report(9, 10)), None);
        assert_eq!(successes_in(&report(0, 0)), None);

        let expected = Totals {
            requests: 12.0,
            bytes: 3400.0,
            failures: 5.0,
        };
        let totals = Totals::from_report("Running\n12\t3400\t5\n");
        assert_eq!(totals.ok(), Some(expected));
        assert!(Totals::from_report("unable to connect\n").is_err());
    }
}
