//! Reads a small XML document into a tree. Names lose their prefixes.
//!
//! Each element notes whether a reader has asked for it, so that the others can be reported.

use std::cell::Cell;

use xml::reader::{ParserConfig, XmlEvent};

/// Limits far above those of real descriptions.
const ELEMENTS_MAX: usize = 20_000;
const DEPTH_MAX: usize = 32;
const ATTRIBUTES_MAX: usize = 64;
/// The parser copies the namespaces in force for each element.
const NAMESPACES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Element {
    pub(super) name: String,
    attributes: Vec<(String, String)>,
    pub(super) text: String,
    pub(super) children: Vec<Element>,
    is_read: Cell<bool>,
}

impl Element {
    /// Returns the value of an attribute. Some programs write an empty one where they mean none.
    pub(super) fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes
            .iter()
            .find(|(own, value)| own == name && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    /// Notes that a reader has understood the element, though not yet its children.
    pub(super) fn read(&self) -> &Self {
        self.is_read.set(true);
        self
    }

    /// Notes that the element and all below it need no further report.
    pub(super) fn dismiss(&self) {
        self.read().children.iter().for_each(Self::dismiss);
    }

    /// Dismisses the elements at each of some paths, which spaces separate.
    pub(super) fn dismiss_all(&self, paths: &str) {
        for path in paths.split_whitespace() {
            match path.split_once('/') {
                Some((name, rest)) => self.all(name).for_each(|child| child.dismiss_all(rest)),
                None => self.all(path).for_each(Self::dismiss),
            }
        }
    }

    /// Returns the children with a name.
    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        let named = self.children.iter().filter(move |child| child.name == name);
        named.map(Self::read)
    }

    /// Returns the first element at a path such as `os/loader`.
    pub(super) fn at(&self, path: &str) -> Option<&Self> {
        path.split('/').try_fold(self, |element, name| {
            let child = element.children.iter().find(|child| child.name == name);
            child.map(Self::read)
        })
    }

    pub(super) fn text_at(&self, path: &str) -> Option<&str> {
        self.at(path).map(|element| element.text.as_str())
    }

    pub(super) fn attribute_at(&self, path: &str, name: &str) -> Option<&str> {
        self.at(path)?.attribute(name)
    }

    /// Returns the paths of the elements below this one for which no reader has asked.
    pub(super) fn unread_paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for child in &self.children {
            let name = super::shortened(&child.name);
            if child.is_read.get() {
                let below = child.unread_paths().into_iter();
                paths.extend(below.map(|path| super::shortened(&format!("{name}/{path}"))));
            } else {
                paths.push(name);
            }
        }
        paths
    }
}

/// Returns the root of a document.
pub(super) fn parse(text: &str) -> Result<Element, String> {
    if text.contains("<!DOCTYPE") || text.contains("<!ENTITY") {
        return Err("it has a DOCTYPE, whose entities are not read; remove that".to_owned());
    }
    // The text is decoded already, whatever its declaration says.
    let text = text.trim_start();
    let body = text
        .strip_prefix("<?xml ")
        .and_then(|rest| rest.split_once("?>"))
        .map_or(text, |(_, body)| body);
    let config = ParserConfig::new()
        .max_attributes(ATTRIBUTES_MAX)
        .trim_whitespace(true)
        .cdata_to_characters(true);

    let mut open = Vec::<Element>::new();
    let mut count = 0;
    for event in config.create_reader(body.as_bytes()) {
        match event.map_err(|error| format!("it is not valid XML at {:.200}", error.to_string()))? {
            XmlEvent::StartElement {
                name,
                attributes,
                namespace,
            } => {
                if namespace.0.len() > NAMESPACES_MAX {
                    return Err(format!("its XML has more than {NAMESPACES_MAX} namespaces"));
                }
                count += 1;
                if count > ELEMENTS_MAX || open.len() == DEPTH_MAX {
                    return Err(format!(
                        "its XML has more than {ELEMENTS_MAX} elements or {DEPTH_MAX} levels"
                    ));
                }
                let attributes = attributes
                    .into_iter()
                    .map(|attribute| (attribute.name.local_name, attribute.value))
                    .collect();
                open.push(Element {
                    name: name.local_name,
                    attributes,
                    ..Element::default()
                });
            }
            XmlEvent::Characters(text) => {
                if let Some(element) = open.last_mut() {
                    element.text += &text;
                }
            }
            XmlEvent::EndElement { .. } => {
                let element = open.pop().unwrap_or_default();
                let Some(parent) = open.last_mut() else {
                    return Ok(element);
                };
                parent.children.push(element);
            }
            _ => {}
        }
    }
    Err("its XML has no element".to_owned())
}
