//! Sentences for people that mention hosts.
//!
//! The state knows a host by the number of its node, and people know the host by its name. A [`Text`] keeps each
//! mention apart from the words around it, so the program that shows the sentence can put in the name.

use std::cell::RefCell;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::NodeId;

/// Sentence in parts. Joined, the words of the parts call each host by the number of its node.
#[derive(Debug, Clone, PartialEq, Eq, Default, JsonSchema, Serialize, Deserialize)]
#[serde(transparent)]
#[schemars(rename = "TextParts")]
pub struct Text(Vec<TextPart>);

/// Part of a sentence.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
struct TextPart {
    /// Words of this part, such as `node 2`.
    words: String,
    /// Node that the words stand for. A client may show the name of that node's host in their place.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
}

/// Formats a [`Text`], as `format!` does with captured variables. The variables after the template are mentions: each
/// is a [`NodeId`] or another `Text`. `{node}` gives `node 2`, and `{node:#}` gives `2`, for the argument of a command.
#[macro_export]
#[doc(hidden)]
macro_rules! text {
    ($template:literal $(, $mention:ident)* $(,)?) => {{
        let writer = $crate::TextWriter::default();
        $(let $mention = writer.mention(&$mention);)*
        writer.write(format_args!($template))
    }};
}

impl Text {
    /// Lists nodes, as in `node 1` or `nodes 1, 2`.
    pub fn of_nodes(nodes: impl IntoIterator<Item = NodeId>, separator: &str) -> Self {
        let nodes = Vec::from_iter(nodes);
        let mut list = Self::default();
        for (position, node) in nodes.iter().enumerate() {
            let words = match (position, nodes.len()) {
                (0, 1) => format!("node {node}"),
                (0, _) => format!("nodes {node}"),
                _ => {
                    list.push_words(separator);
                    node.to_string()
                }
            };
            list.push_node(*node, words);
        }
        list
    }

    /// Appends another text.
    pub fn append(&mut self, other: &Self) {
        other.append_to(self, false);
    }

    /// Returns true if the sentence mentions a host.
    pub fn mentions_host(&self) -> bool {
        self.0.iter().any(|part| part.node.is_some())
    }

    /// Returns the sentence with the names of its hosts. A host without a name keeps the number of its node.
    pub fn with_names<'a>(&self, name_of: impl Fn(NodeId) -> Option<&'a str>) -> String {
        let mut sentence = String::new();
        for part in &self.0 {
            let name = part.node.and_then(&name_of);
            sentence.push_str(name.unwrap_or(&part.words));
        }
        sentence
    }

    pub(crate) fn push_words(&mut self, words: &str) {
        match self.0.last_mut() {
            Some(last) if last.node.is_none() => last.words.push_str(words),
            _ if words.is_empty() => {}
            _ => self.0.push(TextPart {
                words: words.to_owned(),
                node: None,
            }),
        }
    }

    pub(crate) fn push_node(&mut self, node: NodeId, words: String) {
        let node = Some(node);
        self.0.push(TextPart { words, node });
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.with_names(|_| None))
    }
}

impl From<&str> for Text {
    fn from(words: &str) -> Self {
        let mut text = Self::default();
        text.push_words(words);
        text
    }
}

impl From<String> for Text {
    fn from(words: String) -> Self {
        Self::from(words.as_str())
    }
}

/// Value that [`text!`] keeps apart from the words around it.
pub trait Mention {
    /// Appends the value to a sentence. `is_argument` is true if the value stands in a command.
    fn append_to(&self, text: &mut Text, is_argument: bool);
}

impl Mention for NodeId {
    fn append_to(&self, text: &mut Text, is_argument: bool) {
        let words = if is_argument {
            self.to_string()
        } else {
            format!("node {self}")
        };
        text.push_node(*self, words);
    }
}

impl Mention for Text {
    fn append_to(&self, text: &mut Text, _: bool) {
        for part in &self.0 {
            match part.node {
                Some(node) => text.push_node(node, part.words.clone()),
                None => text.push_words(&part.words),
            }
        }
    }
}

impl<T: Mention> Mention for &T {
    fn append_to(&self, text: &mut Text, is_argument: bool) {
        T::append_to(self, text, is_argument);
    }
}

/// Collects the parts of one [`text!`]. The formatter writes the words here, and each mention adds its own part when
/// the formatter reaches that mention.
#[derive(Debug, Default)]
pub struct TextWriter(RefCell<Text>);

impl TextWriter {
    /// Returns a stand-in that appends the mention to this writer when it is formatted.
    pub fn mention<'a>(&'a self, mention: &'a dyn Mention) -> impl fmt::Display + 'a {
        fmt::from_fn(move |f| {
            mention.append_to(&mut self.0.borrow_mut(), f.alternate());
            Ok(())
        })
    }

    /// Formats the sentence, and returns its parts.
    pub fn write(&self, sentence: fmt::Arguments<'_>) -> Text {
        fmt::write(&mut &*self, sentence).expect("a writer to memory does not fail");
        self.0.take()
    }
}

impl fmt::Write for &TextWriter {
    fn write_str(&mut self, words: &str) -> fmt::Result {
        self.0.borrow_mut().push_words(words);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_of(node: NodeId) -> Option<&'static str> {
        (node == NodeId(1)).then_some("rack")
    }

    #[test]
    fn only_mentions_get_the_names_of_hosts() {
        let named = NodeId(1);
        let unnamed = NodeId(2);
        let folder = "/srv/node 1";
        let step = text!("run `blixard host drain {named:#}`", named);
        let text = text!(
            "{named} has {folder}, {unnamed} not: {step}",
            named,
            unnamed,
            step
        );

        assert_eq!(
            text.to_string(),
            "node 1 has /srv/node 1, node 2 not: run `blixard host drain 1`"
        );
        assert_eq!(
            text.with_names(name_of),
            "rack has /srv/node 1, node 2 not: run `blixard host drain rack`"
        );
    }

    #[test]
    fn a_list_has_one_noun() {
        let list = Text::of_nodes([NodeId(1), NodeId(2)], " and ");
        assert_eq!(list.to_string(), "nodes 1 and 2");
        assert_eq!(list.with_names(name_of), "rack and 2");
        assert_eq!(Text::of_nodes([NodeId(2)], ", ").to_string(), "node 2");
    }
}
