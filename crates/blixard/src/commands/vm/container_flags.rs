//! Flags for the workload of a container, and `--volume` with its folder.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::Context;
use blixard_client::internal::warning_about_placeholder;
use blixard_core::{VmDefinition, VolumeName};
use blixard_runtime::text::with_line_feeds;
use clap::Args;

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
    #[arg(long, value_name = "DIR")]
    workdir: Option<String>,
    /// Run the workload with this user id, as in 1000 or 1000:1000.
    #[arg(long, value_name = "USER")]
    user: Option<String>,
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
            // As under Docker, an empty one leaves only the command.
            let words = Some(program.clone()).filter(|program| !program.is_empty());
            settings.entrypoint = Some(Vec::from_iter(words));
        }
        settings.workdir = self.workdir.clone().or(settings.workdir.take());
        settings.user = self.user.clone().or(settings.user.take());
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

/// A volume, and the folder at which a container has it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct VolumeArgument {
    name: VolumeName,
    folder: Option<String>,
}

impl FromStr for VolumeArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, folder) = text.split_once(':').unzip();
        let name = name.unwrap_or(text);
        if folder.is_some() && (name.contains('/') || name.starts_with(['.', '~'])) {
            return Err(
                "a guest cannot use a folder of a host: use a volume, and fill it with `blixard vm cp`".to_owned(),
            );
        }
        if folder.is_some_and(|folder| !folder.starts_with('/') || folder.contains(':')) {
            return Err("expected VOLUME or VOLUME:/FOLDER, without options".to_owned());
        }
        Ok(Self {
            name: name
                .parse::<VolumeName>()
                .map_err(|error| error.to_string())?,
            folder: folder.map(str::to_owned),
        })
    }
}

impl VolumeArgument {
    pub(super) fn edit(&self, definition: &mut VmDefinition) {
        if !definition.volumes.contains(&self.name) {
            definition.volumes.push(self.name.clone());
        }
        if let Some(folder) = &self.folder {
            let mounts = &mut definition.container.mounts;
            mounts.retain(|_, taken| taken != folder);
            mounts.insert(self.name.base(), folder.clone());
        }
    }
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
    fn a_volume_is_no_folder_of_a_host_and_has_no_options() {
        for (text, expected) in [
            ("./site:/srv", "folder of a host"),
            ("/etc:/etc", "folder of a host"),
            ("data:/srv:ro", "without options"),
            ("data:srv", "VOLUME:/FOLDER"),
        ] {
            let error = text.parse::<VolumeArgument>().unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
