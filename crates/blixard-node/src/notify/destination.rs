//! Sends one message to a recipient: by webhook, email or ntfy.

use anyhow::{Context, bail, ensure};
use blixard_core::{ClusterId, NodeId, Notification, Recipient, RecipientKind, UnixMs, VmName};
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::{SmtpTransport, Transport};
use reqwest::Url;
use serde::Serialize;

use crate::outbound::{self, TIMEOUT};

const EMAIL_EXAMPLE: &str = "smtp://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS";

/// Content of a notification or a test. A webhook gets it as JSON.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Message {
    /// Equal in each repetition of a notification.
    id: String,
    cluster: ClusterId,
    at: String,
    topic: &'static str,
    resolved: bool,
    node: Option<NodeId>,
    vm: Option<VmName>,
    text: String,
}

impl Message {
    pub(super) fn of(cluster: ClusterId, notification: Notification) -> Self {
        let Notification { number, at, topic, resolved, node, vm, text } = notification;
        let (id, at) = (format!("{}-{number}", cluster.short()), outbound::rfc3339(at));
        Self { id, cluster, at, topic: topic.word(), resolved, node, vm, text }
    }

    pub(super) fn test(cluster: ClusterId, leader: NodeId, at: UnixMs) -> Self {
        let (id, text) = (format!("{}-test-{}", cluster.short(), at.0), format!("this is a test from node {leader}"));
        Self {
            id,
            cluster,
            at: outbound::rfc3339(at),
            topic: "test",
            resolved: false,
            node: Some(leader),
            vm: None,
            text,
        }
    }

    /// Returns a title. It has no text of users, so it is safe in a header.
    fn title(&self) -> String {
        format!("Blixard {}: {}{}", self.cluster.short(), self.topic, if self.resolved { " resolved" } else { "" })
    }
}

/// Parsed address of a recipient.
pub(crate) enum Destination {
    Webhook(Url),
    Ntfy(Url),
    Email { server: Url, from: Mailbox, to: Vec<Mailbox> },
}

impl Destination {
    /// Parses the URL of a recipient. Errors do not repeat its secrets.
    pub(crate) fn parse(recipient: &Recipient) -> anyhow::Result<Self> {
        match recipient.kind {
            RecipientKind::Webhook => Ok(Self::Webhook(outbound::http_url(&recipient.url)?)),
            RecipientKind::Ntfy => {
                let url = outbound::http_url(&recipient.url)?;
                ensure!(url.path() != "/", "the URL needs a topic of the ntfy server, as in https://HOST/TOPIC");
                Ok(Self::Ntfy(url))
            }
            RecipientKind::Email => Self::email(&recipient.url),
        }
    }

    fn email(text: &str) -> anyhow::Result<Self> {
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "smtp" | "smtps") && url.has_host());
        let mut server = url.with_context(|| format!("expected the URL of a mail server, as in {EMAIL_EXAMPLE}"))?;
        let (mut from, mut to, mut uses_starttls) = (None, Vec::new(), server.scheme() == "smtp");
        // In a query, `+` means a blank. In an address it is far more likely meant as itself.
        let query = server.query().map(|query| query.replace('+', "%2B"));
        server.set_query(query.as_deref());
        let mailbox = |text: &str| text.trim().parse().ok().with_context(|| format!("{text:?} is no email address"));
        for (name, value) in server.query_pairs() {
            match (&*name, &*value) {
                ("from", _) => from = Some(mailbox(&value)?),
                ("to", _) => to.extend(value.split(',').map(mailbox).collect::<anyhow::Result<Vec<Mailbox>>>()?),
                ("tls", "none") if uses_starttls => uses_starttls = false,
                _ => bail!("the URL may have only `from`, `to` and, after smtp://, `tls=none`, as in {EMAIL_EXAMPLE}"),
            }
        }
        let from = from.filter(|_| !to.is_empty());
        let from = from.with_context(|| format!("the URL needs `from` and `to`, as in {EMAIL_EXAMPLE}"))?;
        server.set_query(uses_starttls.then_some("tls=required"));
        Ok(Self::Email { server, from, to })
    }

    /// Returns the part of the address that is no secret.
    pub(crate) fn shown(&self) -> String {
        match self {
            Self::Webhook(url) | Self::Ntfy(url) => url.origin().ascii_serialization(),
            Self::Email { to, .. } => to.iter().map(|to| to.email.to_string()).collect::<Vec<_>>().join(", "),
        }
    }

    /// Sends a message, and returns when the server has accepted it.
    pub(super) async fn send(self, message: &Message) -> anyhow::Result<()> {
        match self {
            Self::Webhook(url) => {
                let request = outbound::client(&url).await?.post(url).header("content-type", "application/json");
                outbound::send(request.body(serde_json::to_vec(message)?)).await
            }
            Self::Ntfy(url) => {
                let request = outbound::client(&url).await?.post(url).header("title", message.title());
                let priority = if message.resolved { "default" } else { "high" };
                outbound::send(request.header("priority", priority).body(message.text.clone())).await
            }
            Self::Email { server, from, to } => {
                let id = format!("<{}@{}>", message.id, from.email.domain());
                let email = lettre::Message::builder().from(from).subject(message.title()).message_id(Some(id));
                let email = to.into_iter().fold(email, |email, to| email.to(to)).header(ContentType::TEXT_PLAIN);
                let email = email.body(format!("{}\n\n{}\n", message.text, message.at))?;
                let sending = blixard_runtime::tasks::blocking(move || {
                    SmtpTransport::from_url(server.as_str())?.timeout(Some(TIMEOUT)).build().send(&email).map(drop)
                });
                let sent =
                    tokio::time::timeout(TIMEOUT, sending).await.context("the mail server does not answer")??;
                // This error already contains the text of its source.
                sent.map_err(|error| anyhow::anyhow!("{error}"))
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(kind: RecipientKind, url: &str) -> anyhow::Result<Destination> {
        Destination::parse(&Recipient { kind, url: url.to_owned(), topics: Default::default() })
    }

    #[test]
    fn email_is_encrypted_unless_the_url_says_otherwise() {
        let server = |url| match parse(RecipientKind::Email, url).unwrap() {
            Destination::Email { server, .. } => server.to_string(),
            _ => unreachable!("the kind is email"),
        };
        assert_eq!(server("smtp://u:p@mail?from=a@b.org&to=c@d.org"), "smtp://u:p@mail?tls=required");
        assert_eq!(server("smtps://mail?from=a@b.org&to=c@d.org"), "smtps://mail");
        assert_eq!(server("smtp://mail:25?from=a@b.org&to=c@d.org&tls=none"), "smtp://mail:25");
    }

    #[test]
    fn neither_addresses_nor_errors_show_secrets() {
        use RecipientKind::{Email, Ntfy, Webhook};
        let shown = |kind, url| parse(kind, url).map_or_else(|error| format!("{error:#}"), |parsed| parsed.shown());
        for (kind, url, expected) in [
            (Webhook, "https://u:secret@hooks.example:8443/secret?secret", "https://hooks.example:8443"),
            (Webhook, "hooks.example/secret", "expected a URL that begins with https://"),
            (Ntfy, "https://u:secret@ntfy.example", "needs a topic"),
            (Email, "smtp://u:secret@mail?from=a@b.org&to=c+vms@d.org,e@f.org", "c+vms@d.org, e@f.org"),
            (Email, "smtp://u:secret@mail?to=c@d.org", "needs `from` and `to`"),
            (Email, "smtp://mail?from=a@b.org&to=c@d.org%0d%0aBcc:%20x@y.org", "is no email address"),
            (Email, "smtp://mail?from=a@b.org&to=c@d.org&password=secret", "may have only"),
            (Email, "c@d.org", "expected the URL of a mail server"),
        ] {
            let text = shown(kind, url);
            assert!(text.contains(expected) && !text.contains("secret"), "{url}: {text}");
        }
    }
}
