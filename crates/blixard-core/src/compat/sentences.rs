//! Reads the values that released formats carry inside of sentences.
//!
//! The reasons that the state stores, and the released fields of the API with a reason or advice, are plain strings.
//! Nodes of all releases write and read those strings, so the words below are a part of the formats. New records have
//! fields for their values, and new code searches no message for words.

use crate::{ConsensusError, ErrorCode, NodeId, Phase, Text};

/// Words that the number of a node follows as the argument of a command.
const BEFORE_ARGUMENT: [&str; 5] = [
    "--host ",
    "--node ",
    "host drain ",
    "host remove ",
    "host uncordon ",
];
/// Words between the numbers of a list of nodes.
const SEPARATORS: [&str; 2] = [", ", " and "];

impl Text {
    /// Finds the hosts in a sentence of a released field, which mentions them as `node 2`, `nodes 1, 2 and 3` or
    /// `--host 2`. The text has the same words as the sentence.
    pub fn from_released(sentence: &str) -> Self {
        let mut text = Self::default();
        let mut rest = sentence;
        let mut is_in_word = false;
        while let Some(next) = rest.chars().next() {
            if !is_in_word && let Some(after) = read_mentions(rest, &mut text) {
                rest = after;
                continue;
            }
            let (character, after) = rest.split_at(next.len_utf8());
            text.push_words(character);
            is_in_word = next.is_alphanumeric() || matches!(next, '-' | '_' | '/' | '.');
            rest = after;
        }
        text
    }
}

/// Appends the mentions that `sentence` begins with, and returns the words after them.
fn read_mentions<'a>(sentence: &'a str, text: &mut Text) -> Option<&'a str> {
    for noun in ["node ", "Node "] {
        if let Some((node, rest)) = number_after(noun, sentence) {
            text.push_node(node, format!("{noun}{node}"));
            return Some(rest);
        }
    }
    for command in BEFORE_ARGUMENT {
        if let Some((node, rest)) = number_after(command, sentence) {
            text.push_words(command);
            text.push_node(node, node.to_string());
            return Some(rest);
        }
    }

    let (first, mut rest) = number_after("nodes ", sentence)?;
    text.push_node(first, format!("nodes {first}"));
    while let Some(separator) = SEPARATORS.iter().find(|words| rest.starts_with(*words))
        && let Some((node, after)) = number_after(separator, rest)
    {
        text.push_words(separator);
        text.push_node(node, node.to_string());
        rest = after;
    }
    Some(rest)
}

/// Returns the number that follows `words` at the start of `sentence`, and the rest of the sentence. Digits within a
/// word, as in `2.5` or `2-web`, are no number of a node.
fn number_after<'a>(words: &str, sentence: &'a str) -> Option<(NodeId, &'a str)> {
    let sentence = sentence.strip_prefix(words)?;
    let rest = sentence.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = sentence.strip_suffix(rest)?;
    let after_punctuation = rest.strip_prefix(['.', '-', '/', '_']).unwrap_or(rest);
    if digits.starts_with('0') || after_punctuation.starts_with(char::is_alphanumeric) {
        return None;
    }
    Some((digits.parse().ok()?, rest))
}

impl Phase {
    /// Returns the code of a failure that has one.
    pub fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::Failed { reason, .. } if reason.contains("cannot be published") => {
                Some(ErrorCode::PortTaken)
            }
            _ => None,
        }
    }
}

/// Returns true if the reason of a [`Note::ImageFailing`](crate::Note::ImageFailing) is a lack of disk space.
pub(crate) fn reports_lack_of_space(reason: &str) -> bool {
    reason.starts_with("no space")
}

/// Returns true if the reason of a [`ConsensusError`] is that a node stops. A leader sends that reason to the node
/// that has forwarded a request.
pub(crate) fn reports_stopping_node(reason: &str) -> bool {
    reason.contains(ConsensusError::STOPPING)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name_of(node: NodeId) -> Option<&'static str> {
        match node.0 {
            1 => Some("rack"),
            2 => Some("attic"),
            _ => None,
        }
    }

    #[test]
    fn released_sentences_keep_their_words_and_give_their_hosts() {
        let no_hosts = "my-node 1, /srv/node 1, node 1.yaml, node 1st, node 01, node ";
        for (sentence, with_names) in [
            ("moved from node 1 to node 3.", "moved from rack to node 3."),
            (
                "Node 1's disk (node 1), größer",
                "rack's disk (rack), größer",
            ),
            ("nodes 1 and 2 lack it", "rack and attic lack it"),
            ("nodes 3, 4; node 1, 2 vcpus", "nodes 3, 4; rack, 2 vcpus"),
            ("`blixard host drain 1`", "`blixard host drain rack`"),
            ("`blixard doctor --host 2`", "`blixard doctor --host attic`"),
            (no_hosts, no_hosts),
        ] {
            let text = Text::from_released(sentence);
            assert_eq!(text.to_string(), sentence);
            assert_eq!(text.with_names(name_of), with_names);
        }
    }
}
