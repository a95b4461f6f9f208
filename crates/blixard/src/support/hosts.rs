//! Names of hosts. The API knows nodes by their numbers, and users know them by the names of their hosts.
//!
//! The process has one directory of names. It is loaded before a command prints for people, and before a command line
//! with a name is parsed a second time. Without it, all output has numbers.

use std::borrow::Borrow;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use blixard_api::{Client, ClientError, NodeNameView, NodeView};
use blixard_client::internal::{is_number, publication_with_number};
use blixard_core::{NodeId, Text};
use parking_lot::RwLock;

use super::{output, values};
pub(crate) use blixard_client::internal::{Directory, UnknownHost};

/// Variable that makes all output name nodes by their numbers, for scripts that read tables.
const NUMBERS_VARIABLE: &str = "BLIXARD_HOST_NUMBERS";
/// Node id that parsers return for a host name until the directory is loaded. The command line is then parsed again, so
/// no command runs with this id.
const PLACEHOLDER: NodeId = NodeId(u64::MAX);

static DIRECTORY: RwLock<Option<Arc<Directory>>> = RwLock::new(None);
static HAS_PLACEHOLDER: AtomicBool = AtomicBool::new(false);

/// Returns the directory, if it is loaded.
fn directory() -> Option<Arc<Directory>> {
    DIRECTORY.read().clone()
}

/// Replaces the directory with these names.
pub(crate) fn set_directory(views: Vec<NodeNameView>) -> Arc<Directory> {
    let directory = Arc::new(Directory::new(views));
    *DIRECTORY.write() = Some(directory.clone());
    directory
}

/// Returns the directory, and loads it if that has not happened.
pub(crate) async fn load(client: &Client) -> Result<Arc<Directory>, ClientError> {
    match directory() {
        Some(directory) => Ok(directory),
        None => Ok(set_directory(client.node_names().await?)),
    }
}

/// Replaces the directory with the names in a newer view of the cluster.
pub(crate) fn update(nodes: &[NodeView]) {
    let name = |node: &NodeView| NodeNameView::new(node.id, node.name.clone());
    set_directory(nodes.iter().map(name).collect());
}

/// Returns false if the user has asked for numbers in all output.
pub(crate) fn are_shown() -> bool {
    std::env::var_os(NUMBERS_VARIABLE).is_none_or(|value| value.is_empty() || value == "0")
}

/// Returns true if a parser has met a name before the directory was loaded.
pub(crate) fn has_placeholder() -> bool {
    HAS_PLACEHOLDER.load(Ordering::Relaxed)
}

/// Returns the node of a host, or the placeholder while the directory is not loaded.
pub(crate) fn number_of(name: &str) -> Result<NodeId, UnknownHost> {
    let Some(directory) = directory() else {
        HAS_PLACEHOLDER.store(true, Ordering::Relaxed);
        return Ok(PLACEHOLDER);
    };
    directory.find(name)
}

type ParseError = Box<dyn std::error::Error + Send + Sync>;

/// Parses the name of a host, or the number of its node.
pub(crate) fn parse(text: &str) -> Result<NodeId, ParseError> {
    if is_number(text) {
        return Ok(values::node_id(text)?);
    }
    Ok(number_of(text)?)
}

/// Parses a published port or a domain, which may name a host after its `@`.
pub(crate) fn parse_with_host<T: FromStr<Err = String>>(text: &str) -> Result<T, ParseError> {
    Ok(publication_with_number(text, number_of)?.parse::<T>()?)
}

/// Returns the directory, unless output has to show numbers.
pub(crate) fn shown_directory() -> Option<Arc<Directory>> {
    directory().filter(|_| are_shown())
}

/// Returns the name of a node's host, or else its number. Commands accept both.
pub(crate) fn name(node: NodeId) -> String {
    let name = shown_directory().and_then(|all| all.name(node).map(str::to_owned));
    name.unwrap_or_else(|| node.to_string())
}

/// Joins the names of nodes for one cell.
pub(crate) fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    output::list(nodes.into_iter().copied().map(name))
}

/// Returns the words for a host in a sentence: its name, or else `node` and the number.
pub(crate) fn mention(node: impl Borrow<NodeId>) -> String {
    with_names(&Text::of_nodes([*node.borrow()], ", "))
}

/// Returns the words for a list of hosts in a sentence.
pub(crate) fn mention_all(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let nodes = Vec::from_iter(nodes);
    let with_numbers = Text::of_nodes(nodes.iter().copied(), ", ");
    if with_names(&with_numbers) == with_numbers.to_string() {
        return with_numbers.to_string();
    }
    // Beside a name, a bare number would be unclear.
    output::list(nodes.iter().map(mention))
}

/// Returns a text with the names of the hosts that it mentions.
pub(crate) fn with_names(text: &Text) -> String {
    match shown_directory() {
        Some(directory) => text.with_names(|node| directory.name(node)),
        None => text.to_string(),
    }
}

/// Replaces the number after the `@` of a published port with the name of the host.
pub(crate) fn in_publication(text: &str) -> String {
    match text
        .split_once('@')
        .and_then(|(ports, node)| Some((ports, node.parse().ok()?)))
    {
        Some((ports, node)) => format!("{ports}@{}", name(node)),
        None => text.to_owned(),
    }
}
