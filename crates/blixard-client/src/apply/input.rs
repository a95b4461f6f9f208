//! Reads the files of one `apply`: one file of definitions, or the files of a Compose project.

use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::file::{ClusterFile, FileText};
use crate::compose::{self, ComposeOptions, Disk, Source};
use crate::error::Failure;

/// Path that stands for the stream of the caller.
const STREAM: &str = "-";
/// The way to run a Compose file that Blixard refuses.
const RECIPE: &str = "correct these lines, or run the unchanged file with Docker in one VM: \
    `blixard run debian --name docker --memory 4G --disk 40G`, there `apt-get update && apt-get install docker.io docker-compose`, \
    and copy the project with `blixard vm cp`";

/// Reads the files at `paths`. A folder stands for its Compose file with its override file, and `-` for `stream`.
///
/// # Errors
/// When a file cannot be read or is refused. Each refusal of a Compose file goes to `report` first.
pub fn read_files(
    paths: &[PathBuf],
    mut stream: impl Read,
    options: &ComposeOptions,
    report: impl Fn(&str),
) -> anyhow::Result<ClusterFile> {
    let paths = with_files_of_folders(paths)?;
    let mut texts = Vec::new();
    for path in &paths {
        texts.push(match path.to_str() {
            Some(STREAM) => FileText::of_stream("standard input", &mut stream)?,
            _ => FileText::of_path(path)?,
        });
    }

    if !texts.iter().any(|file| compose::has_services(&file.text)) {
        let has_options = !options.profiles.is_empty() || !options.env_files.is_empty();
        return match <[FileText; 1]>::try_from(texts) {
            Ok([only]) if !has_options => ClusterFile::of_text(only),
            _ => bail!(
                Failure::input("no file has the key `services` of a Compose file").next_step(
                    "a file with `vms` takes one -f, and neither --profile nor --env-file"
                )
            ),
        };
    }

    // The folder of a link counts, as under Docker. A stream or a pipe has the working directory.
    let folder = match (&texts[0].path, paths[0].parent()) {
        (Some(_), Some(parent)) => Path::new(".").join(parent),
        _ => PathBuf::from("."),
    };
    let folder = folder
        .canonicalize()
        .context("find the folder of the project")?;
    let sources = Vec::from_iter(
        texts
            .into_iter()
            .map(|FileText { name, text, .. }| Source { name, text }),
    );
    let name = &sources[0].name;
    let mut stack = compose::translate(&sources, &folder, options, &Disk).map_err(|refusals| {
        refusals.iter().for_each(|refusal| report(refusal));
        Failure::input(format!(
            "Blixard cannot run {name} as it is; nothing was changed"
        ))
        .next_step(RECIPE)
    })?;

    if let [only] = &paths[..]
        && let Some(other) = compose::override_beside(only)
    {
        stack.notes.push(format!(
            "{} is not read: as under Docker, -f names all files; `-f FOLDER` reads both",
            other.display()
        ));
    }
    Ok(ClusterFile::of_stack(name, folder, stack))
}

fn with_files_of_folders(given: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let mut paths = Vec::new();
    for path in given {
        if !path.is_dir() {
            paths.push(path.clone());
            continue;
        }
        let Some(file) = compose::usual_file_in(path) else {
            let failure = Failure::input(format!(
                "{} is a folder without compose.yaml",
                path.display()
            ));
            return Err(failure.next_step("name the file"));
        };
        let further = compose::override_beside(&file);
        paths.push(file);
        paths.extend(further);
    }
    Ok(paths)
}
