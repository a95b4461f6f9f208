//! Builds the one tree that the files of a project describe together, as `docker compose config` prints it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blixard_runtime::text::with_line_feeds;

use super::files::Entry;
use super::findings::{Position, Translated};
use super::interpolation::interpolate;
use super::merge::{merge_files, remove_resets};
use super::reader::{Reader, Variables};
use super::tree::{Node, Value};
use super::{dotenv, extends, yaml};

const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
const PROFILES_VARIABLE: &str = "COMPOSE_PROFILES";
/// Longest name of a project. It has to fit into the value of a label.
const NAME_BYTES_MAX: usize = 200;

/// Choices for the reading of Compose files.
#[derive(Debug, Clone, Default)]
pub struct ComposeOptions {
    /// Variables of the caller's environment. They win over those of `.env`.
    pub variables: BTreeMap<String, String>,
    /// Files of variables that replace `.env`.
    pub env_files: Vec<PathBuf>,
    /// Active profiles. Without any, those of `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
}

/// A Compose file.
#[derive(Debug)]
pub(crate) struct Source {
    /// Name of the file in messages.
    pub(crate) name: String,
    pub(crate) text: String,
}

/// Name of a volume or network outside of its project.
pub(super) struct DockerName {
    pub(super) name: String,
    /// True if the object has to exist already.
    pub(super) is_external: bool,
}

pub(super) struct Model {
    /// Name of the Compose project.
    pub(super) name: String,
    /// Absolute path of the folder of the first file.
    pub(super) folder: PathBuf,
    pub(super) root: Node,
    profiles: Vec<String>,
}

impl Model {
    /// Reads the variables and merges the files. The relative paths of all files start in `folder`.
    pub(super) fn load(
        reader: &mut Reader<'_>,
        sources: &[Source],
        folder: &Path,
        options: &ComposeOptions,
    ) -> Translated<Self> {
        let first = sources.first().map_or("", |source| &source.name);
        let start = Position::start_of(first, folder.to_owned());
        read_variables(reader, &start, &options.env_files)?;

        let mut documents = Vec::new();
        for source in sources {
            let start = Position::start_of(&source.name, folder.to_owned());
            let text = with_line_feeds(&source.text);
            documents.extend(yaml::parse(&text, &start, &mut reader.budget)?);
        }

        // The files may use the name as a variable.
        let name = project_name(reader, &documents, &start)?;
        let variables = &mut reader.variables;
        variables.insert(NAME_VARIABLE.to_owned(), name.clone());

        let mut root = Node::new(Value::Null, start);
        for mut document in documents {
            extends::prepare(reader, &mut document)?;
            merge_files(&mut root, document);
            remove_resets(&mut root);
        }

        let mut profiles = options.profiles.clone();
        if profiles.is_empty()
            && let Some(listed) = reader.variables.get(PROFILES_VARIABLE)
        {
            profiles.extend(listed.split(',').map(|name| name.trim().to_owned()));
        }
        Ok(Self {
            name,
            folder: folder.to_owned(),
            root,
            profiles,
        })
    }

    /// Returns true for a service without profiles, or with an active one.
    pub(super) fn is_active(&self, service: &Node) -> Translated<bool> {
        let own = match service.get("profiles") {
            Some(profiles) => profiles.texts()?,
            None => Vec::new(),
        };
        let mut active = self.profiles.iter();
        Ok(own.is_empty() || active.any(|profile| profile == "*" || own.contains(profile)))
    }

    /// Returns an entry of a top-level section, such as a volume. Its value may be null.
    pub(super) fn declared(&self, section: &str, name: &str) -> Option<&Node> {
        self.root.get(section)?.entries().ok()?.get(name)
    }

    /// Returns the name that Docker would give a top-level volume or network.
    pub(super) fn docker_name(&self, key: &str, declared: &Node) -> Translated<DockerName> {
        let external = declared.get("external");
        // An earlier form has the name below `external`.
        let external_name = external.and_then(|external| external.get("name"));
        let is_external = match external {
            Some(external) if external_name.is_none() => external.boolean()?,
            other => other.is_some(),
        };
        let name = match declared.get("name").or(external_name) {
            Some(name) => name.text()?.to_owned(),
            None if is_external => key.to_owned(),
            None => format!("{}_{key}", self.name),
        };
        Ok(DockerName { name, is_external })
    }
}

/// Adds the variables of the given files, or else of `.env`, to those of the environment.
fn read_variables(reader: &mut Reader<'_>, start: &Position, given: &[PathBuf]) -> Translated {
    let mut files = Vec::new();
    for path in given {
        let name = path.to_string_lossy().into_owned();
        files.push(Node::new(Value::Text(name), start.clone()));
    }
    if files.is_empty() {
        let usual = Node::new(Value::Text(".env".to_owned()), start.clone());
        let path = reader.path_of(&usual)?;
        if matches!(reader.look_up(&path, &usual)?, Entry::File { .. }) {
            files.push(usual);
        }
    }

    let mut found = Variables::new();
    for file in &files {
        let (text, start) = reader.read_text(file)?;
        dotenv::read(reader, &text, &start, &mut found, &Variables::new())?;
    }
    for (name, value) in found {
        reader.variables.entry(name).or_insert(value);
    }
    Ok(())
}

/// Returns the name from the environment, else from the last file that has one, else from the folder.
fn project_name(
    reader: &mut Reader<'_>,
    documents: &[Node],
    start: &Position,
) -> Translated<String> {
    let mut given = reader.variables.get(NAME_VARIABLE).cloned();
    if given.as_ref().is_none_or(String::is_empty)
        && let Some(node) = documents
            .iter()
            .rev()
            .find_map(|document| document.get("name"))
    {
        let mut node = node.clone();
        interpolate(reader, &mut node);
        given = Some(node.text()?.to_owned());
    }
    let given = given.filter(|name| !name.is_empty()).unwrap_or_else(|| {
        let folder = start.origin.folder.file_name().unwrap_or_default();
        folder.to_string_lossy().into_owned()
    });

    let mut name = given.to_ascii_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    let name = name.trim_start_matches(['_', '-']);
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(
            start.finding("the project has no usable name: add a line such as `name: shop`")
        );
    }
    Ok(name.to_owned())
}
