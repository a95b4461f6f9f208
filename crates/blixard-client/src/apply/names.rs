//! Translates the parts of a file that the API does not know: names of hosts, references to registries, local files, and
//! the keys `host` and `locked`.
//!
//! A wrapper around the deserializer translates them while the definition of a VM is read, so that each error keeps its
//! position in the file.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use blixard_core::{ConfigSource, ImageName, NodeId};
use blixard_images::registry::Reference;
use serde::de::value::StrDeserializer;
use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::hosts::{Directory, UnknownHost, publication_with_number};
use crate::local_file::LocalFile;

/// Stands for the name of a host in a first reading without the directory. No request is sent with it.
const PLACEHOLDER: NodeId = NodeId(u64::MAX);

/// Arguments and result of the translation of one file.
#[derive(Default)]
struct Reading {
    directory: Option<Arc<Directory>>,
    placeholders: Placeholders,
}

/// Values that stand in the definitions for something that a definition cannot hold. No request is sent with them.
#[derive(Default)]
pub(super) struct Placeholders {
    /// True if a host has a placeholder, because there was no directory.
    pub(super) has_host: bool,
    pub(super) references: BTreeMap<ImageName, Reference>,
    pub(super) local_files: BTreeMap<ConfigSource, LocalFile>,
}

thread_local! {
    /// `Deserialize` takes no argument, so [`with_directory`] passes the directory here while it parses.
    static READING: RefCell<Reading> = RefCell::default();
}

/// Runs `parse` with the names of the hosts. Also returns the placeholders in its result.
pub(super) fn with_directory<T>(
    directory: Option<&Arc<Directory>>,
    parse: impl FnOnce() -> T,
) -> (T, Placeholders) {
    READING.set(Reading {
        directory: directory.cloned(),
        placeholders: Placeholders::default(),
    });
    let parsed = parse();
    (parsed, READING.take().placeholders)
}

fn number_of(name: &str) -> Result<NodeId, UnknownHost> {
    READING.with_borrow_mut(|reading| match &reading.directory {
        Some(directory) => directory.find(name),
        None => {
            reading.placeholders.has_host = true;
            Ok(PLACEHOLDER)
        }
    })
}

/// Position of a value in the definition of a VM. Only the positions that lead to a translated value are told apart.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Place {
    Vm,
    Placement,
    Host,
    Cards,
    Card,
    Ports,
    Port,
    Image,
    FirstBoot,
    Files,
    File,
    /// Nothing below this place is translated.
    Other,
}

impl Place {
    /// Returns the key of the API for a key of a file, and the place of its value.
    fn entry(self, key: &str) -> (&str, Self) {
        match (self, key) {
            (Self::Vm, "locked") => ("protect", Self::Other),
            (Self::Vm, "image") => (key, Self::Image),
            (Self::Vm, "first_boot") => (key, Self::FirstBoot),
            (Self::FirstBoot, "files") => (key, Self::Files),
            (Self::Vm, "placement") => (key, Self::Placement),
            (Self::Vm, "network_cards") => (key, Self::Cards),
            (Self::Placement, "host" | "node") => ("node", Self::Host),
            (Self::Card, "publish" | "domains") => (key, Self::Ports),
            _ => (key, Self::Other),
        }
    }

    fn item(self) -> Self {
        match self {
            Self::Cards => Self::Card,
            Self::Ports => Self::Port,
            Self::Files => Self::File,
            _ => Self::Other,
        }
    }
}

/// Definition of a VM as a file has it.
#[derive(Debug)]
pub(super) struct Translated<Definition>(pub(super) Definition);

impl<'de, Definition: Deserialize<'de>> Deserialize<'de> for Translated<Definition> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Definition::deserialize(At(Place::Vm, deserializer)).map(Self)
    }
}

/// A deserializer, visitor, seed or list that knows its place.
struct At<Inner>(Place, Inner);

impl<'de, D: Deserializer<'de>> Deserializer<'de> for At<D> {
    type Error = D::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.1.deserialize_any(At(self.0, visitor))
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.1.deserialize_seq(At(self.0, visitor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.1.deserialize_struct(name, fields, At(self.0, visitor))
    }

    // The places that this type wraps are lists and structs.
    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
        tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for At<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.1.expecting(f)
    }

    fn visit_seq<Items: SeqAccess<'de>>(self, items: Items) -> Result<V::Value, Items::Error> {
        self.1.visit_seq(At(self.0, items))
    }

    fn visit_map<Inner: MapAccess<'de>>(self, inner: Inner) -> Result<V::Value, Inner::Error> {
        self.1.visit_map(Entries {
            inner,
            place: self.0,
            place_of_value: Cell::new(Place::Other),
        })
    }
}

impl<'de, Items: SeqAccess<'de>> SeqAccess<'de> for At<Items> {
    type Error = Items::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        self.1.next_element_seed(At(self.0.item(), seed))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for At<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let Self(place, seed) = self;
        let translated = match place {
            Place::Other => return seed.deserialize(deserializer),
            Place::Host => host(Option::deserialize(deserializer)?),
            Place::Port => port(&String::deserialize(deserializer)?),
            Place::Image => return deserializer.deserialize_string(Replacing(image, seed)),
            Place::File => return deserializer.deserialize_string(Replacing(file, seed)),
            _ => return seed.deserialize(At(place, deserializer)),
        };
        seed.deserialize(translated.map_err(de::Error::custom)?)
            .map_err(de::Error::custom)
    }
}

fn host(text: Option<String>) -> Result<Value, UnknownHost> {
    let Some(text) = text else {
        return Ok(Value::Null);
    };
    let NodeId(number) = text.parse().or_else(|_| number_of(&text))?;
    Ok(number.into())
}

fn port(text: &str) -> Result<Value, UnknownHost> {
    publication_with_number(text, number_of).map(Value::String)
}

/// Visitor that passes a text to a seed, after a function has replaced it. An error from inside a visitor gets the
/// position of its value.
struct Replacing<S>(fn(&str) -> anyhow::Result<String>, S);

impl<'de, S: DeserializeSeed<'de>> Visitor<'de> for Replacing<S> {
    type Value = S::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<S::Value, E> {
        let Self(replace, seed) = self;
        seed.deserialize(StrDeserializer::new(&replace(text).map_err(E::custom)?))
    }
}

/// Returns digits for a placeholder. They depend only on the text, so a second reading gives the same ones.
fn digits_for(text: &str) -> String {
    format!("{:.32}", blake3::hash(text.as_bytes()).to_hex().as_str())
}

fn image(text: &str) -> anyhow::Result<String> {
    if !Reference::is_meant(text) {
        anyhow::ensure!(
            !text.contains([':', '/']),
            "the image of a container begins with its registry, as in docker.io/library/postgres:17"
        );
        return Ok(text.to_owned());
    }
    let reference: Reference = text.parse()?;
    let placeholder = format!("reference-{}", digits_for(text));
    let name = placeholder.parse()?;
    READING.with_borrow_mut(|reading| reading.placeholders.references.insert(name, reference));
    Ok(placeholder)
}

fn file(text: &str) -> anyhow::Result<String> {
    let Some(local) = LocalFile::parse(text).transpose()? else {
        return Ok(text.to_owned());
    };
    let placeholder = format!("{}=doc:local/{}", local.path, digits_for(text));
    let source = placeholder.parse()?;
    READING.with_borrow_mut(|reading| reading.placeholders.local_files.insert(source, local));
    Ok(placeholder)
}

struct Entries<Inner> {
    inner: Inner,
    place: Place,
    place_of_value: Cell<Place>,
}

/// Seed that reads a key, and notes the place of its value.
struct Key<'a, S>(Place, &'a Cell<Place>, S);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Key<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let Self(place, place_of_value, seed) = self;
        let written = String::deserialize(deserializer)?;
        let (key, next) = place.entry(&written);
        place_of_value.set(next);
        seed.deserialize(StrDeserializer::new(key))
    }
}

impl<'de, Inner: MapAccess<'de>> MapAccess<'de> for Entries<Inner> {
    type Error = Inner::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        self.inner
            .next_key_seed(Key(self.place, &self.place_of_value, seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, Self::Error> {
        self.inner
            .next_value_seed(At(self.place_of_value.get(), seed))
    }
}

/// Rewrites the YAML of an export to use the names of hosts, and the keys `host` and `locked`. The caller has to check
/// that the result parses to the same content.
pub(super) fn in_export(yaml: &str, hosts: &Directory) -> String {
    // The keys that enclose the current line, each with its column.
    let mut keys: Vec<(usize, &str)> = Vec::new();
    let mut named = String::new();
    for line in yaml.lines() {
        let content = line.trim_start_matches([' ', '-']);
        let column = line.len() - content.len();
        let head = &line[..column];
        keys.retain(|(outer, _)| *outer < column || content.is_empty());

        let path = Vec::from_iter(keys.iter().map(|(_, key)| *key));
        let pinned_host = content
            .strip_prefix("node: ")
            .and_then(|node| host_name(node, hosts));
        let content = match (&path[..], pinned_host) {
            (["vms"], _) if content == "protect: true" => "locked: true".to_owned(),
            // Quotes keep a name such as `no` a text for other readers of YAML.
            (["vms", "placement"], Some(host)) => format!("host: \"{host}\""),
            (["vms", "network_cards", "publish" | "domains"], _) => {
                port_with_host_name(content, hosts)
            }
            _ => {
                keys.extend(content.split_once(':').map(|(key, _)| (column, key)));
                content.to_owned()
            }
        };
        named += &format!("{head}{content}\n");
    }
    named
}

fn host_name<'a>(number: &str, hosts: &'a Directory) -> Option<&'a str> {
    hosts.name(number.parse().ok()?)
}

/// Replaces the number after the `@` of a published port with the name of the host.
fn port_with_host_name(port: &str, hosts: &Directory) -> String {
    if let Some((ports, node)) = port.split_once('@')
        && let Some(host) = host_name(node, hosts)
    {
        return format!("{ports}@{host}");
    }
    port.to_owned()
}

fn host_schema(description: &str) -> Value {
    serde_json::json!({ "description": description, "type": ["string", "integer", "null"] })
}

/// Adds the keys `host` and `locked` to the JSON schema of a definition, and allows names of hosts, references and
/// local files.
pub(super) fn in_schema(schema: &mut Value) {
    let types = &mut schema["definitions"];
    let vm = &mut types["VmDefinition"]["properties"];
    vm["locked"] = vm["protect"].clone();
    vm["protect"]["description"] = "Earlier name of `locked`.".into();
    vm["image"] = serde_json::json!({
        "description": "Image that the VM boots from: its name, or a reference such as docker.io/library/postgres:17.",
        "type": "string",
    });

    let files = &mut types["FirstBoot"]["properties"]["files"];
    files["description"] =
        "Config files, each as `PATH=doc:DOCUMENT/KEY`, or as `PATH=./FILE` from the folder of this file.".into();
    files["items"]["pattern"] = "^/[^=]+=(doc:[^/]+/|[./]).+$".into();

    let placement = &mut types["PlacementRules"]["properties"];
    placement["host"] = host_schema(
        "The only host on which the VM may be placed, by its name or the number of its node.",
    );
    placement["node"] = host_schema("Earlier name of `host`.");
}
