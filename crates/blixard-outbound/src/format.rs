//! Bodies of webhooks, as each service's documentation asks for them.
//!
//! The text of a notification may come from a user or a guest. No body lets it mention people or hide a link.

use reqwest::Url;
use serde_json::{Value, json};

use super::message::Message;
use crate::shortened;

/// Longest text in a message to a chat. Discord takes 2,000 characters with the title, and ntfy 4,096 bytes.
pub(super) const TEXT_BYTES_MAX: usize = 1800;
/// Length of the id of a webhook of Mattermost.
const MATTERMOST_ID_CHARS: usize = 26;

/// Form of the body that a webhook gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum WebhookFormat {
    /// Blixard's own fields.
    Json,
    /// An incoming webhook of Slack.
    Slack,
    /// A webhook of Discord.
    Discord,
    /// An incoming webhook of Mattermost.
    Mattermost,
    /// A message to Gotify.
    Gotify,
    /// An Adaptive Card for a workflow of Microsoft Teams.
    Teams,
}

impl WebhookFormat {
    /// All formats.
    pub const ALL: [Self; 6] = [
        Self::Json,
        Self::Slack,
        Self::Discord,
        Self::Mattermost,
        Self::Gotify,
        Self::Teams,
    ];

    /// Name of the format.
    pub fn word(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Mattermost => "mattermost",
            Self::Gotify => "gotify",
            Self::Teams => "teams",
        }
    }

    /// Returns the format of the service that gives out URLs of this form.
    pub(super) fn of_url(url: &Url) -> Self {
        let host = url.host_str().unwrap_or_default();
        let segments: Vec<&str> = url
            .path()
            .split('/')
            .filter(|segment| !segment.is_empty())
            .collect();

        match segments[..] {
            // Slack's workflows, at other paths, pick their variables from Blixard's own fields.
            ["services", team, bot, _] if team.starts_with(['T', 'E']) && bot.starts_with('B') => {
                Self::Slack
            }
            ["api", "webhooks", id, _] | ["api", _, "webhooks", id, _] if is_number(id) => {
                Self::Discord
            }
            ["api", .., "slack"] if ["discord.com", "discordapp.com"].contains(&host) => {
                Self::Slack
            }
            [.., "hooks", id] if is_mattermost_id(id) => Self::Mattermost,
            [.., "message"] if url.query_pairs().any(|(name, _)| name == "token") => Self::Gotify,
            [.., "triggers", "manual", "paths", "invoke"] => Self::Teams,
            _ if host.ends_with(".webhook.office.com") => Self::Teams,
            _ => Self::Json,
        }
    }

    /// Returns the body for a message.
    pub(super) fn body(self, message: &Message) -> Vec<u8> {
        let title = message.title();
        let text = shortened(&message.text, TEXT_BYTES_MAX);

        let body = match self {
            Self::Json => {
                return serde_json::to_vec(message).expect("plain data always encodes into memory");
            }
            Self::Slack => {
                let text = text
                    .replace('&', "&amp;")
                    .replace('<', "&lt;")
                    .replace('>', "&gt;");
                json!({ "text": format!("{title}\n{text}"), "mrkdwn": false, "unfurl_links": false })
            }
            Self::Discord => {
                json!({ "content": markdown(&title, &text), "allowed_mentions": { "parse": [] } })
            }
            Self::Mattermost => json!({ "text": markdown(&title, &text) }),
            // Gotify's app pops up messages from priority 8 on.
            Self::Gotify => {
                json!({ "title": title, "message": text, "priority": if message.resolved { 4 } else { 8 } })
            }
            Self::Teams => adaptive_card(&title, &text),
        };
        body.to_string().into_bytes()
    }
}

fn is_number(id: &str) -> bool {
    id.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_mattermost_id(id: &str) -> bool {
    id.len() == MATTERMOST_ID_CHARS
        && id
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

fn markdown(title: &str, text: &str) -> String {
    // Markdown has no effect in a block of code, and only backticks can end such a block.
    format!("**{title}**\n```\n{}\n```", text.replace('`', "'"))
}

fn adaptive_card(title: &str, text: &str) -> Value {
    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [
            { "type": "TextBlock", "text": title, "weight": "bolder", "wrap": true },
            // Unlike a `TextBlock`, this element does not read Markdown.
            { "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": text }] },
        ],
    });
    let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card });
    json!({ "type": "message", "attachments": [attachment] })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::{ClusterId, NodeId, UnixMs};

    use super::WebhookFormat::{Discord, Gotify, Json, Mattermost, Slack, Teams};
    use super::*;

    #[test]
    fn services_are_known_by_their_urls() {
        for (url, format) in [
            ("https://hooks.slack.com/services/T01/B02/abc", Slack),
            ("https://hooks.slack.com/triggers/T01/123/abc", Json),
            (
                "https://discord.com/api/webhooks/123/abc?thread_id=4",
                Discord,
            ),
            ("https://discord.com/api/v10/webhooks/123/abc", Discord),
            ("https://discord.com/api/webhooks/123/abc/slack", Slack),
            (
                "https://example.org/chat/hooks/abcdefghijklmnopqrstuvwx12",
                Mattermost,
            ),
            ("https://example.org/gotify/message?token=abc", Gotify),
            (
                "https://a.westus.logic.azure.com:443/workflows/1/triggers/manual/paths/invoke?sig=a",
                Teams,
            ),
            (
                "https://example.webhook.office.com/webhookb2/a@b/IncomingWebhook/c/d",
                Teams,
            ),
            ("https://example.org/hooks/alerts", Json),
            ("https://example.org/api/webhooks/blixard/abc", Json),
            ("https://example.org/message", Json),
        ] {
            assert_eq!(
                WebhookFormat::of_url(&url.parse().unwrap()),
                format,
                "{url}"
            );
        }
    }

    #[test]
    fn text_of_users_stays_text_and_fits() {
        let mut message = Message::test(ClusterId([3; 32]), NodeId(1), UnixMs(0));
        message.text = format!("<!channel> & ``` @all {}", "x".repeat(3000));
        let field = |format: WebhookFormat, name: &str| {
            serde_json::from_slice::<Value>(&format.body(&message)).unwrap()[name]
                .as_str()
                .unwrap()
                .to_owned()
        };

        assert!(
            field(Slack, "text").starts_with("Blixard 0303030303: test\n&lt;!channel&gt; &amp; ")
        );
        for text in [field(Discord, "content"), field(Mattermost, "text")] {
            assert!(
                text.starts_with("**Blixard 0303030303: test**\n```\n<!channel> & ''' @all x"),
                "{text}"
            );
            assert!(text.ends_with("x...\n```") && text.len() <= 2000, "{text}");
        }
        assert_eq!(field(Json, "text"), message.text);
    }
}
