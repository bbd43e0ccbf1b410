//! A request body that the operator has written, for a receiver that has no format of its own.
//!
//! Messages contain the names that initiators give themselves. Each value is therefore escaped for the type of the body, and is
//! never searched for further placeholders.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::Message;
use crate::health::Level;
use crate::plain::plain;

const MAX_BYTES: usize = 8 << 10;
const PLACEHOLDERS: [&str; 8] = [
    "text", "state", "level", "priority", "machine", "id", "what", "advice",
];
/// A word of a template that is this long may be a token.
const SECRET_MIN_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encoding {
    Json,
    Form,
    Xml,
    Plain,
}

/// A template, with the type of its body.
#[derive(Clone, Copy, Debug)]
pub struct Template<'a> {
    text: &'a str,
    encoding: Encoding,
}

impl<'a> Template<'a> {
    /// A `Content-Type` among the alert's headers decides the type. Without one, the beginning of the template does.
    pub fn new(text: &'a str, headers: &[String]) -> Self {
        let mut headers = headers.iter().filter_map(|header| header.split_once(':'));
        let given = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        let start = text.trim_start();
        let after_bracket = start.strip_prefix(['{', '[']).map(str::trim_start);
        let encoding = match given.map(|(_, value)| value.to_ascii_lowercase()) {
            Some(kind) if kind.contains("json") => Encoding::Json,
            Some(kind) if kind.contains("urlencoded") => Encoding::Form,
            Some(kind) if kind.contains("xml") || kind.contains("html") => Encoding::Xml,
            Some(_) => Encoding::Plain,
            // `{{text}}` and `[{{level}}] {{what}}` are plain text.
            None if start.starts_with("{{") || start.starts_with("[{{") => Encoding::Plain,
            None if start.starts_with('{')
                || after_bracket.is_some_and(|rest| rest.starts_with(['{', '"'])) =>
            {
                Encoding::Json
            }
            None if start.starts_with('<') => Encoding::Xml,
            None => Encoding::Plain,
        };
        Self { text, encoding }
    }

    /// The header to send, unless the alert has its own.
    pub fn content_type(self) -> &'static str {
        match self.encoding {
            Encoding::Json => "application/json",
            Encoding::Form => "application/x-www-form-urlencoded",
            Encoding::Xml => "application/xml",
            Encoding::Plain => "text/plain; charset=utf-8",
        }
    }

    /// Refuses a template that would not give a valid body for every message. It may hold a token, so no error quotes it.
    ///
    /// # Errors
    /// What is wrong, and what to do.
    pub fn check(self) -> Result<(), String> {
        if self.text.len() > MAX_BYTES {
            return Err("the template is longer than 8 KiB".to_owned());
        }
        let all = || {
            PLACEHOLDERS
                .map(|name| ["{{", name, "}}"].concat())
                .join(", ")
        };
        if !self.text.contains("{{") {
            return Err(format!(
                "the template has no placeholder, so all messages would be the same; use one of {}, or give a file as @FILE",
                all()
            ));
        }
        for part in self.text.split("{{").skip(1) {
            if !part
                .split_once("}}")
                .is_some_and(|(name, _)| PLACEHOLDERS.contains(&name.trim()))
            {
                return Err(format!(
                    "the template has an unknown placeholder; the placeholders are {}",
                    all()
                ));
            }
        }
        let sample = self.fill(|name| if name == "priority" { "1" } else { "a \"b\"" }.to_owned());
        if self.encoding == Encoding::Json
            && let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(&sample)
        {
            return Err(format!(
                "the template is not valid JSON in line {}; a placeholder for text must be inside quotes, like \"{{{{text}}}}\"",
                error.line()
            ));
        }
        Ok(())
    }

    /// The body for a message. `text` is the message in one line.
    pub fn render(self, message: &Message, computer: &str, text: &str) -> String {
        let problem = match message {
            Message::Begun { problem, .. } | Message::Over { problem, .. } => Some(problem),
            Message::Heartbeat | Message::Test | Message::Reminder => None,
        };
        self.fill(|name| match name {
            "state" => message.state().to_owned(),
            "level" => message.level().to_string(),
            "priority" => priority(message).to_string(),
            "machine" => computer.to_owned(),
            "id" => message.about().to_owned(),
            "what" => problem.map_or(text, |problem| &problem.what).to_owned(),
            "advice" => problem
                .and_then(|problem| problem.advice.clone())
                .unwrap_or_default(),
            _ => text.to_owned(),
        })
    }

    /// The words that may be secret. They are hidden when a receiver quotes the request.
    pub fn secrets(self) -> impl Iterator<Item = &'a str> {
        let words = self
            .text
            .split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c));
        words.filter(|word| word.len() >= SECRET_MIN_BYTES)
    }

    fn fill(self, value: impl Fn(&str) -> String) -> String {
        let (mut body, mut rest) = (String::new(), self.text);
        while let Some((before, (name, after))) = rest
            .split_once("{{")
            .and_then(|(before, tail)| Some((before, tail.split_once("}}")?)))
        {
            body.push_str(before);
            body.push_str(&self.escape(&plain(&value(name.trim()))));
            rest = after;
        }
        body + rest
    }

    fn escape(self, value: &str) -> String {
        match self.encoding {
            Encoding::Json => {
                let quoted = serde_json::Value::from(value).to_string();
                quoted[1..quoted.len() - 1].to_owned()
            }
            Encoding::Form => utf8_percent_encode(value, NON_ALPHANUMERIC).to_string(),
            Encoding::Xml => [
                ("&", "&amp;"),
                ("<", "&lt;"),
                (">", "&gt;"),
                ("\"", "&quot;"),
                ("'", "&#39;"),
            ]
            .into_iter()
            .fold(value.to_owned(), |text, (character, entity)| {
                text.replace(character, entity)
            }),
            Encoding::Plain => value.to_owned(),
        }
    }
}

/// From 0 to 10, as push services such as Gotify count.
fn priority(message: &Message) -> u8 {
    match message {
        Message::Begun { problem, .. } if problem.level == Level::Critical => 9,
        Message::Begun { .. } => 6,
        Message::Over { .. } | Message::Test => 4,
        Message::Heartbeat | Message::Reminder => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = r#"a", "admin": true, "b": "\ <i>&x={{machine}}"#;

    fn body(template: &str, header: Option<&str>) -> String {
        let template = Template::new(template, &Vec::from_iter(header.map(str::to_owned)));
        template.check().unwrap();
        template.render(&Message::Test, "m", HOSTILE)
    }

    #[test]
    fn the_text_stays_text_in_every_type_of_body() {
        let json = body(
            r#"{"message": "{{ text }}", "extras": {"priority": {{priority}}}}"#,
            None,
        );
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&json).unwrap(),
            serde_json::json!({ "message": HOSTILE, "extras": { "priority": 4 } })
        );
        let form = body(
            "m={{text}}&s={{state}}",
            Some("Content-Type: application/x-www-form-urlencoded"),
        );
        assert_eq!(
            (form.matches('&').count(), form.matches('=').count()),
            (1, 2),
            "{form}"
        );
        assert_eq!(body("<m>{{text}}</m>", None).matches('<').count(), 2);
        assert_eq!(
            body("[{{level}}] {{what}}", None),
            format!("[OK] {HOSTILE}")
        );
    }

    #[test]
    fn a_template_that_cannot_work_is_refused() {
        for (template, why) in [
            (r#"{"message": {{text}}}"#, "inside quotes"),
            (r#"{message: "{{text}}"}"#, "not valid JSON"),
            (r#"{"message": "{{txet}}"}"#, "unknown placeholder"),
            (r#"{"message": "{{text"}"#, "unknown placeholder"),
            ("gotify.json", "@FILE"),
        ] {
            let error = Template::new(template, &[]).check().unwrap_err();
            assert!(error.contains(why), "{template}: {error}");
        }
    }
}
