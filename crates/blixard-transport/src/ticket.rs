//! Tickets: a string with the addresses of a peer or cluster, and usually a secret. A cluster ticket names some nodes
//! of the cluster; with a secret it admits a new node. `blixard-node` has tickets for shares and documents, in the same
//! format with another prefix.

use std::fmt;
use std::str::FromStr;

use blixard_core::{ClusterId, SecretHash, TokenId};
use data_encoding::BASE32_NOPAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{PeerAddress, SecretKey};

/// Version of the encoding.
const FORMAT: u8 = 1;
/// Length of the checksum, which detects mistyped tickets.
const CHECKSUM_BYTES: usize = 4;
/// Maximum length of a ticket. It is enough for 16 nodes with 16 addresses each.
const TICKET_CHARS_MAX: usize = 32 << 10;
/// Purpose of a ticket. Each has its own prefix, so that people and programs recognize it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TicketKind {
    /// To reach a cluster and to join it.
    Cluster,
    /// To fetch shared files.
    Share,
    /// To read a document of another cluster, or also to write it.
    Document,
    /// To use the control API of a cluster with the key in the ticket.
    Key,
}

impl TicketKind {
    /// All kinds, in the order in which their prefixes are tried. `Cluster` is last, because its prefix begins all
    /// other prefixes. A cluster ticket is never mistaken for another kind: the encoded version follows its prefix, and
    /// no longer prefix continues with the first character of that encoding.
    const ALL: [Self; 4] = [Self::Share, Self::Document, Self::Key, Self::Cluster];

    fn prefix(self) -> &'static str {
        match self {
            Self::Cluster => "blixard",
            Self::Share => "blixardshare",
            Self::Document => "blixarddoc",
            Self::Key => "blixardkey",
        }
    }

    /// Command or option that takes a ticket of this kind.
    fn usage(self) -> &'static str {
        match self {
            Self::Cluster => "`--addr`, or `blixard node --join`",
            Self::Share => "`blixard fetch`",
            Self::Document => "`blixard doc join`, or `blixard catalog follow`",
            Self::Key => "the variable BLIXARD_KEY",
        }
    }

    /// Encodes a ticket with this content.
    pub fn seal(self, content: &impl Serialize) -> String {
        let mut bytes =
            postcard::to_vec(&(FORMAT, content)).expect("plain data always encodes into memory");
        bytes.extend(checksum(&bytes));
        format!(
            "{}{}",
            self.prefix(),
            BASE32_NOPAD.encode(&bytes).to_ascii_lowercase()
        )
    }

    /// Returns true if a text begins like a ticket of any kind, and not like a host name or a path.
    pub fn is_meant(text: &str) -> bool {
        let text = as_written(text);
        text.starts_with(Self::Cluster.prefix()) && !text.contains(['/', '.', ':'])
    }

    /// Decodes a ticket to its content. Ignores case, quotes, line breaks and the like.
    ///
    /// # Errors
    /// When it is not a ticket of this kind, or is incomplete.
    pub fn unseal(self, text: &str) -> Result<Vec<u8>, TicketError> {
        let text = as_written(text);
        let kind = Self::ALL
            .into_iter()
            .find(|kind| text.starts_with(kind.prefix()));
        match kind {
            Some(kind) if kind == self => {}
            Some(other) => return Err(TicketError::Kind(other.usage())),
            None => return Err(TicketError::Prefix),
        }
        let body = &text[self.prefix().len()..];
        if body.len() > TICKET_CHARS_MAX {
            return Err(TicketError::Checksum);
        }
        let bytes = BASE32_NOPAD
            .decode(body.to_ascii_uppercase().as_bytes())
            .map_err(|_| TicketError::Checksum)?;
        let (body, sum) = bytes
            .split_last_chunk::<CHECKSUM_BYTES>()
            .ok_or(TicketError::Checksum)?;
        if *sum != checksum(body) {
            return Err(TicketError::Checksum);
        }
        let (format, content) = body.split_first().ok_or(TicketError::Content)?;
        if *format != FORMAT {
            return Err(TicketError::Format(*format));
        }
        Ok(content.to_vec())
    }
}

/// Undoes what mail, chat and editors do to a ticket. No valid ticket contains any of the removed characters, and the
/// checksum shows whether the result is right.
fn as_written(text: &str) -> String {
    text.replace(is_added_in_transit, "")
        .trim_end_matches(['.', ',', ';'])
        .to_ascii_lowercase()
}

fn is_added_in_transit(c: char) -> bool {
    let is_quote_or_bracket = matches!(
        c,
        '"' | '\'' | '`' | '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' | '<' | '(' | ')'
    );
    let marks_quoted_or_continued_line = matches!(c, '>' | '\\' | '=');
    let is_invisible = matches!(
        c,
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'
    );
    c.is_whitespace() || is_quote_or_bracket || marks_quoted_or_continued_line || is_invisible
}

/// Maximum number of nodes in a ticket. A few are enough, because any node can admit a new one.
const PEERS_MAX: usize = 16;

/// Error of a string that is not a valid ticket.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    /// The prefix is not that of a ticket.
    #[error("not a ticket: a ticket begins with `blixard`")]
    Prefix,
    /// The ticket has another purpose.
    #[error("this ticket is for {0}")]
    Kind(&'static str),
    /// The checksum does not match.
    #[error("the ticket is incomplete or mistyped: copy it again")]
    Checksum,
    /// The encoding has an unknown version.
    #[error(
        "the ticket has format {0}, which this version of Blixard does not support: install a newer version"
    )]
    Format(u8),
    /// The content is invalid.
    #[error("the ticket has invalid content: ask for a new one")]
    Content,
}

/// The part of a ticket that admits a new node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketSecret {
    /// Id of the token that the secret belongs to.
    pub token: TokenId,
    /// The secret. The cluster stores only its hash.
    pub secret: [u8; 32],
}

impl TicketSecret {
    /// Hash that the cluster compares.
    pub fn hash(&self) -> SecretHash {
        SecretHash::of(&self.secret)
    }
}

impl fmt::Debug for TicketSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TicketSecret(of {})", self.token)
    }
}

/// A cluster ticket: the addresses of some nodes, and optionally the secret to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Some of its nodes.
    pub peers: Vec<PeerAddress>,
    /// Secret that admits a new node.
    pub secret: Option<TicketSecret>,
}

/// All that a client needs: its secret key, and the addresses of some nodes.
#[derive(Clone, Serialize, Deserialize)]
pub struct KeyTicket {
    peers: Vec<PeerAddress>,
    key: [u8; 32],
}

impl KeyTicket {
    /// Creates a ticket with the first few of these nodes.
    pub fn new(key: &SecretKey, mut peers: Vec<PeerAddress>) -> Self {
        peers.truncate(PEERS_MAX);
        let key = key.to_bytes();
        Self { peers, key }
    }

    /// Returns the key.
    pub fn key(&self) -> SecretKey {
        SecretKey::from_bytes(&self.key)
    }

    /// Returns the nodes.
    pub fn peers(&self) -> &[PeerAddress] {
        &self.peers
    }

    /// Returns the ticket as one word, which is a secret.
    pub fn seal(&self) -> String {
        TicketKind::Key.seal(self)
    }
}

impl FromStr for KeyTicket {
    type Err = TicketError;
    fn from_str(text: &str) -> Result<Self, TicketError> {
        let content = TicketKind::Key.unseal(text)?;
        decode_content(&content, |ticket: &Self| ticket.peers.len() <= PEERS_MAX)
    }
}

/// Decodes the content of a ticket. It must be complete, without further bytes. `is_valid` checks the values, because
/// the checksum does not prevent forged tickets.
///
/// # Errors
/// When the content is invalid.
pub fn decode_content<T: DeserializeOwned>(
    content: &[u8],
    is_valid: impl FnOnce(&T) -> bool,
) -> Result<T, TicketError> {
    match postcard::take_from_bytes(content) {
        Ok((ticket, [])) if is_valid(&ticket) => Ok(ticket),
        _ => Err(TicketError::Content),
    }
}

fn checksum(body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::hash(body);
    let mut sum = [0; CHECKSUM_BYTES];
    sum.copy_from_slice(&hash.as_bytes()[..CHECKSUM_BYTES]);
    sum
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&TicketKind::Cluster.seal(self))
    }
}

impl FromStr for Ticket {
    type Err = TicketError;
    fn from_str(text: &str) -> Result<Self, TicketError> {
        Self::decode(&TicketKind::Cluster.unseal(text)?)
    }
}

impl Ticket {
    /// Decodes the content of a cluster ticket.
    pub fn decode(content: &[u8]) -> Result<Self, TicketError> {
        decode_content(content, |ticket: &Self| ticket.peers.len() <= PEERS_MAX)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::EndpointId;

    use super::*;

    fn ticket() -> Ticket {
        let peer = PeerAddress {
            endpoint: EndpointId([7; 32]),
            addresses: vec![
                "127.0.0.1:7001".parse().unwrap(),
                "[::1]:7001".parse().unwrap(),
            ],
            relay_url: None,
        };
        let secret = TicketSecret {
            token: TokenId([1; 8]),
            secret: [9; 32],
        };
        Ticket {
            cluster: ClusterId([3; 32]),
            peers: vec![peer],
            secret: Some(secret),
        }
    }

    #[test]
    fn a_ticket_round_trips() {
        let text = ticket().to_string();
        assert_eq!(text.parse::<Ticket>(), Ok(ticket()));
    }

    #[test]
    fn a_ticket_is_taken_as_it_was_pasted() {
        let text = ticket().to_string();
        let (begin, end) = text.split_at(76);
        for pasted in [
            format!(" {text}\n"),
            format!("\"{text}\""),
            format!("\u{201c}{text}\u{201d}."),
            format!("`{text}`"),
            format!("\u{feff}{begin}\r\n  {end}"),
            format!("> {begin}\n> {end}"),
            format!("{begin}=\r\n{end}"),
            format!("{begin}\u{200b}{end}"),
            text.replacen('b', "B", 1),
        ] {
            assert!(TicketKind::is_meant(&pasted), "{pasted}");
            assert_eq!(pasted.parse::<Ticket>(), Ok(ticket()), "{pasted}");
        }
        assert!(
            !["blixard.example:7001", "blixard:7001", "blixard/node.json"]
                .into_iter()
                .any(TicketKind::is_meant)
        );
    }

    #[test]
    fn incomplete_and_mistyped_tickets_are_refused() {
        let text = ticket().to_string();
        assert_eq!("hello".parse::<Ticket>(), Err(TicketError::Prefix));
        let longer = TicketKind::Cluster.seal(&(ticket(), 0u8));
        assert_eq!(longer.parse::<Ticket>(), Err(TicketError::Content));
        let prefix = TicketKind::Cluster.prefix();
        for cut in prefix.len()..text.len() {
            assert!(text[..cut].parse::<Ticket>().is_err(), "cut at {cut}");
        }
        for at in prefix.len()..text.len() {
            let other = if text.as_bytes()[at] == b'a' {
                "b"
            } else {
                "a"
            };
            let mut typo = text.clone();
            typo.replace_range(at..=at, other);
            assert_eq!(
                typo.parse::<Ticket>(),
                Err(TicketError::Checksum),
                "typo at {at}"
            );
        }
    }

    #[test]
    fn the_error_for_a_ticket_of_another_kind_names_its_command() {
        let cluster = ticket().to_string();
        let share = TicketKind::Share.seal(&7_u8);
        assert_eq!(TicketKind::Share.unseal(&share), Ok(vec![7]));
        assert_eq!(
            TicketKind::Cluster.unseal(&share),
            Err(TicketError::Kind("`blixard fetch`"))
        );
        let error = TicketKind::Share.unseal(&cluster).unwrap_err().to_string();
        assert!(error.contains("--join"), "{error}");
    }

    #[test]
    fn the_number_of_nodes_in_a_ticket_is_limited() {
        let named = |count: usize| Ticket {
            peers: vec![ticket().peers.swap_remove(0); count],
            ..ticket()
        };
        assert!(named(PEERS_MAX).to_string().parse::<Ticket>().is_ok());
        assert_eq!(
            named(PEERS_MAX + 1).to_string().parse::<Ticket>(),
            Err(TicketError::Content)
        );
    }

    #[test]
    fn a_secret_does_not_show_in_debug_output() {
        assert!(!format!("{:?}", ticket()).contains("9, 9"));
    }
}
