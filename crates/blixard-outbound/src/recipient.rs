//! Recipients that take HTTP requests: webhooks and ntfy.
//!
//! The cluster stores only a URL for each. Its fragment, which no request contains, has the format and further headers:
//! `#format=gotify&header=NAME:VALUE`. A leader of release 0.2.0 ignores the fragment.

use anyhow::{Context, ensure};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::{StatusCode, Url};

use super::format::{TEXT_BYTES_MAX, WebhookFormat};
use super::message::{Message, Retry, SendError};
use crate::headers::parse_header;
use crate::{Client, Rejected, http_url};

/// Webhook, or topic of ntfy.
#[derive(Clone)]
pub struct HttpRecipient {
    /// URL without a fragment.
    url: Url,
    service: Service,
    headers: HeaderMap,
}

#[derive(Clone, Copy)]
enum Service {
    /// A webhook, with its format if the URL names one.
    Webhook(Option<WebhookFormat>),
    Ntfy,
}

impl HttpRecipient {
    /// Parses the URL of a webhook.
    ///
    /// # Errors
    /// When the URL is not valid. The error does not repeat it.
    pub fn webhook(text: &str) -> anyhow::Result<Self> {
        let mut url = http_url(text)?;
        let mut options = url.clone();
        // The fragment has the syntax of a query, so it is parsed as the query of a scratch URL.
        options.set_query(url.fragment());
        url.set_fragment(None);

        let mut format = None;
        let mut headers = Vec::new();
        for (name, value) in options.query_pairs() {
            match &*name {
                "format" => {
                    let named = WebhookFormat::ALL
                        .into_iter()
                        .find(|format| format.word() == value);
                    format = Some(named.with_context(|| {
                        let words = WebhookFormat::ALL.map(WebhookFormat::word).join(", ");
                        format!("the format must be one of {words}")
                    })?);
                }
                "header" => headers.push(parse_header(&value)?),
                // A later release may have further options.
                _ => {}
            }
        }
        Ok(Self {
            url,
            service: Service::Webhook(format),
            headers: headers.into_iter().collect(),
        })
    }

    /// Parses the URL of a topic of ntfy.
    ///
    /// # Errors
    /// When the URL is not valid. The error does not repeat it.
    pub fn ntfy(text: &str) -> anyhow::Result<Self> {
        let Self { url, headers, .. } = Self::webhook(text)?;
        ensure!(
            url.path() != "/",
            "the URL needs a topic of the ntfy server, as in https://HOST/TOPIC"
        );
        // No topic contains `@`. So the password has an unescaped `/`, and the text before it was taken for the host.
        ensure!(
            !url.path().contains('@'),
            "the URL is ambiguous: in a password, write @ as %40 and / as %2F"
        );
        Ok(Self {
            url,
            service: Service::Ntfy,
            headers,
        })
    }

    /// Sets the format of a new webhook: the chosen one, else the one that the URL names, else that of the service
    /// whose URLs look like it. The result is stored, so the body that a recipient gets never changes by itself.
    pub fn choose_format(&mut self, chosen: Option<WebhookFormat>) {
        if let Service::Webhook(format) = &mut self.service {
            *format = Some(
                chosen
                    .or(*format)
                    .unwrap_or_else(|| WebhookFormat::of_url(&self.url)),
            );
        }
    }

    /// Adds headers to each request.
    pub fn add_headers(&mut self, headers: HeaderMap) {
        self.headers.extend(headers);
    }

    /// Returns the format of a webhook.
    pub fn format(&self) -> Option<WebhookFormat> {
        match self.service {
            Service::Webhook(format) => Some(format.unwrap_or(WebhookFormat::Json)),
            Service::Ntfy => None,
        }
    }

    /// Returns the URL that the cluster stores, with all secrets.
    pub fn stored_url(&self) -> String {
        let mut options = self.url.clone();
        let mut pairs = options.query_pairs_mut();
        pairs.clear();
        if let Some(format) = self.format()
            && format != WebhookFormat::Json
        {
            pairs.append_pair("format", format.word());
        }
        for (name, value) in &self.headers {
            pairs.append_pair(
                "header",
                &format!("{name}:{}", String::from_utf8_lossy(value.as_bytes())),
            );
        }
        drop(pairs);

        let mut url = self.url.clone();
        url.set_fragment(options.query().filter(|options| !options.is_empty()));
        url.into()
    }

    /// Returns the part of the URL that is no secret.
    pub fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Sends a message, and returns when the server has accepted it.
    pub async fn send(self, message: &Message) -> Result<(), SendError> {
        self.post(message).await.map_err(|error| {
            let (retry, retry_after) = match error.downcast_ref::<Rejected>() {
                Some(rejected) => (retry_of(rejected.status), rejected.retry_after),
                None => (Retry::Always, None),
            };
            SendError {
                reason: format!("{error:#}"),
                retry,
                retry_after,
            }
        })
    }

    async fn post(self, message: &Message) -> anyhow::Result<()> {
        let format = self.format();
        let mut url = self.url;
        let mut headers = HeaderMap::new();
        let body = if let Some(format) = format {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            format.body(message)
        } else {
            headers.insert("title", message.title().parse()?);
            headers.insert(
                "priority",
                HeaderValue::from_static(if message.resolved { "default" } else { "high" }),
            );
            crate::shortened(&message.text, TEXT_BYTES_MAX).into_bytes()
        };

        // A user without a password is an access token of ntfy.
        if format.is_none() && !url.username().is_empty() && url.password().is_none() {
            let token = crate::percent_decoded(url.username());
            headers.extend([parse_header(&format!("{AUTHORIZATION}: Bearer {token}"))?]);
        }
        // Without this, Discord reports success before it has saved the message.
        if format == Some(WebhookFormat::Discord)
            && !url.query_pairs().any(|(name, _)| name == "wait")
        {
            url.query_pairs_mut().append_pair("wait", "true");
        }

        headers.extend(self.headers);
        Client::new(&url)
            .await?
            .post(&url, headers, body)
            .await
            .map(drop)
    }
}

fn retry_of(status: StatusCode) -> Retry {
    match status.as_u16() {
        // The message is invalid, or the webhook is gone.
        400 | 410 | 413 | 414 | 415 | 422 | 431 => Retry::Never,
        408 | 423 | 425 | 429 => Retry::Always,
        ..=499 | 501 | 505 => Retry::Briefly,
        _ => Retry::Always,
    }
}
