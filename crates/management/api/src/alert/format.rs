//! The request bodies that common receivers accept.

use clap::ValueEnum;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::address::Address;
use super::{Alert, Destination, Message};
use crate::health::Level;

/// Discord refuses a message of more than 2000 characters, Telegram of more than 4096, and ntfy makes an attachment of more than
/// 4096 bytes. This many bytes fit everywhere.
const TEXT_MAX_BYTES: usize = 2000;

/// The message format that a receiver expects.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    JsonSchema,
    ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// The JSON that Alertmanager sends to its webhooks, with the message in 'text'
    Json,
    /// The Alertmanager API
    Alertmanager,
    /// A Slack incoming webhook
    Slack,
    /// A Discord webhook
    Discord,
    /// A Google Chat webhook
    GoogleChat,
    /// A Microsoft Teams workflow
    Teams,
    /// Telegram's sendMessage method, with chat_id in the URL
    Telegram,
    /// An ntfy topic
    Ntfy,
}

/// A request without its address.
pub struct Body {
    /// The headers that the format needs.
    pub headers: Vec<(&'static str, &'static str)>,
    /// The content.
    pub text: String,
}

impl Format {
    /// The format that `url` looks like.
    pub fn guess(url: &str) -> Format {
        let Ok(address) = Address::parse(url) else {
            return Format::Json;
        };
        let host = address.host.to_ascii_lowercase();
        let within = |domain: &str| host == domain || host.ends_with(&format!(".{domain}"));
        let path: Vec<&str> = address.path.split('/').filter(|p| !p.is_empty()).collect();
        let is_number = |id: &str| id.bytes().all(|byte| byte.is_ascii_digit());
        let teams = ["webhook.office.com", "logic.azure.com", "powerplatform.com"];
        match path[..] {
            [.., "api", "v2", "alerts"] => Format::Alertmanager,
            ["api", .., "webhooks", id, _, "slack"] if is_number(id) => Format::Slack,
            ["api", .., "webhooks", id, _] if is_number(id) => Format::Discord,
            ["v1", "spaces", _, "messages"] => Format::GoogleChat,
            [bot, "sendMessage"] if bot.starts_with("bot") => Format::Telegram,
            _ if within("hooks.slack.com") => Format::Slack,
            _ if within("ntfy.sh") => Format::Ntfy,
            _ if teams.into_iter().any(within) => Format::Teams,
            _ => Format::Json,
        }
    }

    /// The name on the command line.
    pub fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// The request that delivers `message` to the receiver of `alert`.
pub fn body(alert: &Alert, message: &Message, computer: &str, now: Timestamp) -> Body {
    let text = shortened(message.text(computer));
    if let Some(template) = alert.template() {
        return Body {
            headers: vec![("content-type", template.content_type())],
            text: template.render(message, computer, &text),
        };
    }
    let json = match alert.format() {
        Format::Json | Format::Alertmanager => message.json(alert, computer, now),
        // Names come from initiators. None of them may mention a whole channel or become a link with another text.
        Format::Slack => {
            let text = text.replace('&', "&amp;");
            json!({ "text": text.replace('<', "&lt;").replace('>', "&gt;") })
        }
        Format::Discord => json!({
            "content": shortened(text.replace("](", "] (")),
            "allowed_mentions": { "parse": [] },
        }),
        // It refuses fields that it does not know, and has no escape for `<users/all>`.
        Format::GoogleChat => json!({ "text": text.replace('<', "‹").replace('>', "›") }),
        Format::Teams => json!({
            "type": "message",
            "attachments": [{
                "contentType": "application/vnd.microsoft.card.adaptive",
                "contentUrl": null,
                "content": {
                    "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
                    "type": "AdaptiveCard",
                    "version": "1.2",
                    "body": [{ "type": "TextBlock", "text": text.replace("](", "] ("), "wrap": true }],
                },
            }],
        }),
        Format::Telegram => json!({ "chat_id": chat_id(&alert.to), "text": text }),
        Format::Ntfy => {
            let priority = match message {
                Message::Begun { problem, .. } if problem.level == Level::Critical => "urgent",
                Message::Begun { .. } => "high",
                Message::Heartbeat => "min",
                _ => "default",
            };
            let headers = vec![
                ("content-type", "text/plain; charset=utf-8"),
                ("title", "ringfence"),
                ("priority", priority),
            ];
            return Body { headers, text };
        }
    };
    Body {
        headers: vec![("content-type", "application/json")],
        text: json.to_string(),
    }
}

/// The chat that an address of Telegram names.
pub fn chat_id(to: &Destination) -> Option<String> {
    Address::parse(to.url()?).ok()?.parameter("chat_id")
}

fn shortened(mut text: String) -> String {
    if text.len() > TEXT_MAX_BYTES {
        text.truncate(text.floor_char_boundary(TEXT_MAX_BYTES - 3));
        text.push_str("...");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::health::Problem;

    #[test]
    fn the_format_is_guessed_from_the_address() {
        for (url, format) in [
            ("https://hooks.slack.com/services/T/B/x", Format::Slack),
            ("https://hooks.slack.com.example/x", Format::Json),
            ("https://discord.com/api/webhooks/12/x", Format::Discord),
            (
                "https://discord.com/api/v10/webhooks/12/x?wait=true",
                Format::Discord,
            ),
            ("https://discord.com/api/webhooks/12/x/slack", Format::Slack),
            ("https://own.example/api/webhooks/storage/x", Format::Json),
            (
                "https://chat.googleapis.com/v1/spaces/A/messages?key=k&token=t",
                Format::GoogleChat,
            ),
            (
                "https://p.westus.logic.azure.com:443/workflows/a?sig=b",
                Format::Teams,
            ),
            (
                "https://api.telegram.org/bot1:x/sendMessage?chat_id=5",
                Format::Telegram,
            ),
            ("https://ntfy.sh/topic", Format::Ntfy),
            (
                "http://u:p@am:9093/prefix/api/v2/alerts/?x=1",
                Format::Alertmanager,
            ),
            ("https://mattermost.example/hooks/x", Format::Json),
        ] {
            assert_eq!(Format::guess(url), format, "{url}");
        }
    }

    fn sent(url: &str, what: String) -> Value {
        let to = Destination::Webhook(url.into());
        let alert = Alert::new("a".into(), to, Level::Warning, None);
        let problem = Problem {
            id: "x".into(),
            level: Level::Warning,
            what,
            advice: None,
            since: Timestamp::UNIX_EPOCH,
        };
        let body = body(&alert, &Message::begun(problem), "m", Timestamp::UNIX_EPOCH);
        serde_json::from_str(&body.text).unwrap()
    }

    #[test]
    fn long_text_is_cut_and_mentions_nobody() {
        let discord = sent("https://discord.com/api/webhooks/1/x", "ü".repeat(3000));
        assert!(discord["content"].as_str().unwrap().chars().count() <= 2000);
        assert_eq!(discord["allowed_mentions"]["parse"], json!([]));
        for url in [
            "https://hooks.slack.com/x",
            "https://h/v1/spaces/A/messages",
        ] {
            let sent = sent(url, "<!channel> <users/all>".into());
            assert_eq!(sent.as_object().unwrap().len(), 1, "{sent}");
            assert!(!sent["text"].as_str().unwrap().contains('<'), "{sent}");
        }
        let telegram = sent("https://h/bot1:x/sendMessage?chat_id=%40ops", "x".into());
        assert_eq!(telegram["chat_id"], "@ops");
    }
}
