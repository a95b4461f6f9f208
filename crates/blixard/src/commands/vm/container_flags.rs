//! Flags for the workload of a container.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use blixard_client::internal::warning_about_placeholder;
use blixard_core::{ContainerSettings, NetworkShare, Rpo, VmDefinition};
use blixard_runtime::text::with_line_feeds;
use clap::Args;
use clap::builder::BoolishValueParser;

use super::seed_file;
use crate::failure::Failure;
use crate::support::output;

pub(super) type Variables = BTreeMap<String, String>;

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct ContainerFlags {
    /// Set an environment variable in the container. Without a value, use the value from your shell. May be repeated.
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Set the variables in this file, which has a NAME=VALUE in each line. May be repeated.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Run this program in place of the image's entry point and command. Its arguments follow `--`.
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Start the workload in this folder.
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Run the workload as this user, as in www-data or 1000:1000.
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Mount a share of a file server: /FOLDER=SERVER:/EXPORT for NFS, or /FOLDER=//SERVER/SHARE for CIFS. Options of
    /// mount may follow after commas. May be repeated.
    #[arg(long = "share", value_name = "SHARE", value_parser = parse_share)]
    shares: Vec<(String, NetworkShare)>,
    /// Keep this folder in memory, so that it is empty at each start. May be repeated.
    #[arg(long, value_name = "DIR")]
    tmpfs: Vec<String>,
    /// Make the files of the image read-only, until --read-only=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    read_only: Option<bool>,
    /// Give the workload all capabilities, TUN and FUSE within its VM, until --privileged=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    privileged: Option<bool>,
    /// Set a sysctl of the VM's kernel, as in net.ipv4.ip_forward=1. May be repeated.
    #[arg(long = "sysctl", value_name = "NAME=VALUE", value_parser = parse_sysctl)]
    sysctls: Vec<(String, String)>,
    /// Run a small init as process 1, which passes signals on and collects orphans, until --init=off.
    #[arg(long, value_name = "on|off", num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    init: Option<bool>,
    /// Show the workload this host name. Other VMs still use the name of the VM.
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Add a name to the workload's /etc/hosts. May be repeated.
    #[arg(long = "add-host", value_name = "NAME=ADDRESS", value_parser = parse_host)]
    hosts: Vec<(String, String)>,
    /// Stop the workload with this signal, as in SIGINT.
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Kill the workload this long after its stop signal, unless the stop has --grace. Default: 10s.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    stop_timeout: Option<Rpo>,
    #[command(flatten)]
    health: HealthFlags,
}

/// Flags that replace the values of the image's health check.
#[derive(Debug, Default, PartialEq, Args)]
struct HealthFlags {
    /// Check the workload's health with this line for /bin/sh.
    #[arg(long, value_name = "LINE")]
    health_cmd: Option<String>,
    /// Wait this long between two health checks.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    health_interval: Option<Rpo>,
    /// Count a health check as failed after this time.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    health_timeout: Option<Rpo>,
    /// Ignore failed health checks for this long after the start.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    health_start_period: Option<Rpo>,
    /// Call the workload unhealthy after this many consecutive failures.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    health_retries: Option<u32>,
    /// Disable the health check of the image.
    #[arg(long, conflicts_with = "health_cmd")]
    no_healthcheck: bool,
}

impl HealthFlags {
    fn edit(&self, settings: &mut ContainerSettings) {
        if *self == Self::default() {
            return;
        }
        let check = settings.health_check.get_or_insert_default();
        if let Some(line) = &self.health_cmd {
            check.command = Some(vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()]);
        }
        if self.no_healthcheck {
            check.command = Some(Vec::new());
        }
        check.interval = self.health_interval.or(check.interval);
        check.timeout = self.health_timeout.or(check.timeout);
        check.start_period = self.health_start_period.or(check.start_period);
        check.retries = self.health_retries.or(check.retries);
    }
}

/// Reads a time. As under Docker, a number alone means seconds.
fn parse_time(text: &str) -> Result<Rpo, String> {
    match text.parse::<u32>() {
        Ok(seconds) => format!("{seconds}s").parse(),
        Err(_) => text.parse(),
    }
}

fn parse_sysctl(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Reads `NAME=ADDRESS`, or Docker's older form `NAME:ADDRESS`.
fn parse_host(text: &str) -> Result<(String, String), &'static str> {
    let (name, address) = text.split_once(['=', ':']).ok_or("expected NAME=ADDRESS")?;
    Ok((name.to_owned(), address.trim_matches(['[', ']']).to_owned()))
}

fn parse_share(text: &str) -> Result<(String, NetworkShare), &'static str> {
    let expected = "expected /FOLDER=SERVER:/EXPORT or /FOLDER=//SERVER/SHARE";
    let (folder, rest) = text.split_once('=').ok_or(expected)?;
    let (source, options) = rest.split_once(',').unwrap_or((rest, ""));

    let mut share = NetworkShare::default();
    share.source = source.to_owned();
    share.options = options.to_owned();
    if !folder.starts_with('/') || share.file_system().is_none() {
        return Err(expected);
    }
    Ok((folder.to_owned(), share))
}

pub(super) fn set_read_only(settings: &mut ContainerSettings, folder: &str, is_read_only: bool) {
    if is_read_only {
        settings.read_only.insert(folder.to_owned());
    } else {
        settings.read_only.remove(folder);
    }
}

impl ContainerFlags {
    /// Returns the variables of the files and the flags. A later value wins, and a flag wins over a file.
    pub(super) fn variables(&self) -> anyhow::Result<Variables> {
        let mut variables = Variables::new();
        for path in &self.env_file {
            let text = seed_file::read(path).context("--env-file")?;
            variables.extend(read_lines(&text, path)?);
        }
        for text in &self.env {
            let variable = variable_of(text).map_err(Failure::usage);
            variables.extend([variable.context("--env")?]);
        }
        Ok(variables)
    }

    pub(super) fn edit(&self, variables: &Variables, definition: &mut VmDefinition) {
        let settings = &mut definition.container;
        settings.env.extend(variables.clone());
        if let Some(program) = &self.entrypoint {
            // As under Docker, an empty `--entrypoint` clears the entry point, so that only the command runs.
            let words = Some(program.clone()).filter(|program| !program.is_empty());
            settings.entrypoint = Some(Vec::from_iter(words));
        }
        settings.workdir = self.workdir.clone().or(settings.workdir.take());
        settings.user = self.user.clone().or(settings.user.take());

        settings.shares.extend(self.shares.iter().cloned());
        settings.tmpfs.extend(self.tmpfs.iter().cloned());
        if let Some(is_read_only) = self.read_only {
            set_read_only(settings, "/", is_read_only);
        }

        settings.privileged = self.privileged.unwrap_or(settings.privileged);
        settings.sysctls.extend(self.sysctls.iter().cloned());
        settings.init = self.init.unwrap_or(settings.init);
        settings.hostname = self.hostname.clone().or(settings.hostname.take());
        settings.hosts.extend(self.hosts.iter().cloned());

        settings.stop_signal = self.stop_signal.clone().or(settings.stop_signal.take());
        settings.stop_timeout = self.stop_timeout.or(settings.stop_timeout);
        self.health.edit(settings);
    }
}

/// Reads `NAME=VALUE` or `NAME`. An error quotes no text that may be part of a password.
fn variable_of(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').unzip();
    let name = name.unwrap_or(text.trim_end());
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err("expected NAME=VALUE, without blanks in or after the name");
    }
    let value = value.map(str::to_owned).or(std::env::var(name).ok());
    let value = value.ok_or("a name without `=` needs a variable of that name in this shell")?;
    Ok((name.to_owned(), value))
}

/// Reads a file by the rules of Docker: a value is the rest of its line, with all quotes and blanks.
fn read_lines(text: &str, path: &Path) -> Result<Variables, Failure> {
    let mut variables = Variables::new();
    for (number, line) in (1..).zip(with_line_feeds(text).lines()) {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let place = format!("{}:{number}", path.display());
        let (name, value) = variable_of(line.strip_prefix("export ").unwrap_or(line))
            .map_err(|error| Failure::usage(format!("{place}: {error}")))?;
        let is_quoted =
            |quote| value.len() > 1 && value.starts_with(quote) && value.ends_with(quote);
        if is_quoted('"') || is_quoted('\'') {
            output::note(&format!(
                "warning: {place}: the quotes are a part of the value, as under Docker"
            ));
        }
        if let Some(warning) = warning_about_placeholder(&name, &value) {
            output::note(&format!("warning: {place}: {}", output::clean(&warning)));
        }
        variables.insert(name, value);
    }
    Ok(variables)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_variables_follows_the_rules_of_docker() {
        let text = "# note\r\n\r\n  A=1 # 2\r\nexport B=x=y \r\nC=\r\nA=\"last\"\r\nPATH\r\n";
        let read = read_lines(text, "db.env".as_ref()).unwrap();
        let path = std::env::var("PATH").unwrap();
        let expected = [("A", "\"last\""), ("B", "x=y "), ("C", ""), ("PATH", &path)];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(read, Variables::from(expected));
    }

    #[test]
    fn each_kind_of_line_end_separates_variables() {
        for end in ["\n", "\r\n", "\r"] {
            let read = read_lines(&["# note", "A=1", "B=2", ""].join(end), "db.env".as_ref());
            let expected =
                [("A", "1"), ("B", "2")].map(|(name, value)| (name.into(), value.into()));
            assert_eq!(read.unwrap(), Variables::from(expected), "{end:?}");
        }
    }

    #[test]
    fn an_error_names_its_line_and_quotes_nothing() {
        for line in ["A = hunter2", "hunter2", "=hunter2"] {
            let error = read_lines(&format!("B=1\n{line}"), "db.env".as_ref()).unwrap_err();
            let error = error.to_string();
            assert!(error.starts_with("db.env:2: "), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn a_share_has_a_folder_a_server_and_options() {
        let (folder, share) = parse_share("/media=//nas/films,username=ada,password=a=b").unwrap();
        assert_eq!((&*folder, &*share.source), ("/media", "//nas/films"));
        assert_eq!(share.options, "username=ada,password=a=b");
        assert_eq!(
            parse_share("/media=nas:/films").unwrap().1.file_system(),
            Some("nfs")
        );
        for wrong in [
            "nas:/films",
            "media=nas:/films",
            "/media=nfs://nas/films",
            "/media=-o:/x",
            "/media=/srv",
        ] {
            assert!(parse_share(wrong).is_err(), "{wrong}");
        }
    }
}
