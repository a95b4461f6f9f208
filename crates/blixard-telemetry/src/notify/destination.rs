//! Sends one message to a recipient: by webhook, email or ntfy.

use blixard_core::{Recipient, RecipientKind};

use super::email::Email;
use blixard_outbound::HttpRecipient;
use blixard_outbound::{Message, Retry, SendError};

/// Parsed URL of a recipient. An email recipient may have several addresses; the others have one.
#[derive(Clone)]
pub enum Destination {
    /// A service that takes HTTP requests.
    Http(HttpRecipient),
    /// A mail server.
    Email(Email),
}

impl Destination {
    /// Parses the URL of a recipient. Errors do not repeat its secrets.
    pub fn parse(recipient: &Recipient) -> anyhow::Result<Self> {
        match recipient.kind {
            RecipientKind::Webhook => HttpRecipient::webhook(&recipient.url).map(Self::Http),
            RecipientKind::Ntfy => HttpRecipient::ntfy(&recipient.url).map(Self::Http),
            RecipientKind::Email => Email::parse(&recipient.url).map(Self::Email),
        }
    }

    /// Returns the part of each address that is no secret.
    pub fn addresses(&self) -> Vec<String> {
        match self {
            Self::Http(recipient) => vec![recipient.origin()],
            Self::Email(email) => email.addresses(),
        }
    }

    /// Returns the name of a webhook's format.
    pub fn format(&self) -> Option<&'static str> {
        match self {
            Self::Http(recipient) => recipient.format().map(|format| format.word()),
            Self::Email(_) => None,
        }
    }

    /// Sends a message to some addresses, given by their index. Returns a result for each of them.
    pub(super) async fn send(
        self,
        message: Message,
        addresses: Vec<usize>,
    ) -> Vec<Result<(), SendError>> {
        match self {
            Self::Http(recipient) => vec![recipient.send(&message).await],
            Self::Email(email) => {
                let count = addresses.len();
                let sent =
                    blixard_runtime::tasks::blocking(move || email.send(&message, &addresses))
                        .await;
                sent.unwrap_or_else(|error| {
                    vec![Err(SendError::new(error.to_string(), Retry::Always)); count]
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_addresses_nor_errors_show_secrets() {
        use RecipientKind::{Email, Ntfy, Webhook};
        for (kind, url, expected) in [
            (
                Webhook,
                "https://u:secret@hooks.example:8443/secret?secret",
                "https://hooks.example:8443",
            ),
            (
                Webhook,
                "hooks.example/secret",
                "expected a URL that begins with https://",
            ),
            (
                Webhook,
                "https://hooks.example/#format=secret",
                "json, slack, discord",
            ),
            (
                Webhook,
                "https://hooks.example/#header=secret",
                "expected a header",
            ),
            (Ntfy, "https://u:secret@ntfy.example", "needs a topic"),
            (
                Ntfy,
                "https://u:a@secret/b@ntfy.example/topic",
                "write @ as %40",
            ),
            (
                Email,
                "smtp://u:secret@mail?from=a@b.org&to=c+vms@d.org,e@f.org",
                "c+vms@d.org, e@f.org",
            ),
            (
                Email,
                "smtp://u:secret@mail?to=c@d.org",
                "needs `from` and `to`",
            ),
            (Email, "smtp://u:secret@mail", "needs `from` and `to`"),
            (
                Email,
                "smtp://u:secret?from=a@b.org&to=c@d.org",
                "expected the URL of a mail server",
            ),
            (
                Email,
                "smtp://mail?from=a@b.org&to=c@d.org%0d%0aBcc:%20x@y.org",
                "is no email address",
            ),
            (
                Email,
                "smtp://mail?from=a@b.org&to=c@d.org&password=secret",
                "may have only",
            ),
            (
                Email,
                "smtp://mail?password=secret&from=a@b.org&to=c@d.org",
                "may have only",
            ),
            (Email, "c@d.org", "expected the URL of a mail server"),
        ] {
            let parsed = Destination::parse(&Recipient {
                kind,
                url: url.to_owned(),
                topics: Default::default(),
            });
            let text = parsed.map_or_else(
                |error| format!("{error:#}"),
                |parsed| parsed.addresses().join(", "),
            );
            assert!(
                text.contains(expected) && !text.contains("secret"),
                "{url}: {text}"
            );
        }
    }
}
