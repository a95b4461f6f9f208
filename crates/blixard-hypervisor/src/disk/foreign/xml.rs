//! Reads a small XML document into a tree. Names lose their prefixes.

use xml::reader::{ParserConfig2, XmlEvent};

/// Limits far above those of real descriptions.
const ELEMENTS_MAX: usize = 20_000;
const DEPTH_MAX: usize = 32;
const ATTRIBUTES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Element {
    pub(super) name: String,
    attributes: Vec<(String, String)>,
    pub(super) text: String,
    pub(super) children: Vec<Element>,
}

impl Element {
    pub(super) fn attribute(&self, name: &str) -> Option<&str> {
        self.attributes
            .iter()
            .find(|(own, _)| own == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the children with a name.
    pub(super) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    /// Returns the first element at a path such as `os/loader`.
    pub(super) fn at(&self, path: &str) -> Option<&Self> {
        path.split('/').try_fold(self, |element, name| {
            element.children.iter().find(|child| child.name == name)
        })
    }

    pub(super) fn text_at(&self, path: &str) -> Option<&str> {
        self.at(path).map(|element| element.text.as_str())
    }

    pub(super) fn attribute_at(&self, path: &str, name: &str) -> Option<&str> {
        self.at(path)?.attribute(name)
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
    let config = ParserConfig2::new()
        .max_attributes(ATTRIBUTES_MAX)
        .trim_whitespace(true)
        .cdata_to_characters(true);

    let (mut open, mut count) = (Vec::<Element>::new(), 0);
    for event in config.create_reader(body.as_bytes()) {
        match event.map_err(|error| format!("it is not valid XML at {:.200}", error.to_string()))? {
            XmlEvent::StartElement {
                name, attributes, ..
            } => {
                count += 1;
                if count > ELEMENTS_MAX || open.len() == DEPTH_MAX {
                    return Err(format!(
                        "its XML has more than {ELEMENTS_MAX} elements or {DEPTH_MAX} levels"
                    ));
                }
                let attributes = attributes
                    .into_iter()
                    .map(|it| (it.name.local_name, it.value))
                    .collect();
                open.push(Element {
                    name: name.local_name,
                    attributes,
                    ..Element::default()
                });
            }
            XmlEvent::Characters(text) => open
                .last_mut()
                .into_iter()
                .for_each(|element| element.text += &text),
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
