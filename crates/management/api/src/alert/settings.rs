//! An alert: its receiver, what it has reported, and what it still has to deliver.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::path::PathBuf;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schedule::Schedule;
use super::template::Template;
use super::{Format, Message, NOT_STARTED, UNDELIVERED, address};
use crate::health::{Level, Problem};

/// The most messages that wait for a receiver. The oldest are dropped beyond that.
const QUEUE_MAX: usize = 1000;

/// Where messages go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Destination {
    /// Messages are posted to this address.
    Webhook(String),
    /// A program is run, with the JSON on its standard input.
    Command(PathBuf),
}

impl Destination {
    /// The address of a webhook, with its secrets.
    pub fn url(&self) -> Option<&str> {
        match self {
            Destination::Webhook(url) => Some(url),
            Destination::Command(_) => None,
        }
    }
}

impl fmt::Display for Destination {
    /// Without the secrets of an address.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Destination::Webhook(url) => f.write_str(&address::shown(url)),
            Destination::Command(path) => path.display().fmt(f),
        }
    }
}

/// The optional settings of an alert.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(default)]
pub struct Options {
    /// What the webhook expects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<Format>,
    /// Headers to send, as `Name: value`. Values are never shown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// The CA that signed the receiver's certificate, in PEM form.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Fences are reported too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fences: bool,
    /// The body to send instead of that of a format. It is never shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
}

/// An alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Alert {
    /// Its name.
    pub name: String,
    /// Where it goes.
    pub to: Destination,
    /// Less severe problems are not reported.
    pub from: Level,
    /// How often a heartbeat is sent; null for never.
    pub heartbeat_seconds: Option<u64>,
    /// Its other settings.
    #[serde(flatten)]
    pub options: Options,
    /// The identifier of a webhook, the same on all servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Why the receiver cannot be reached; null when no failure is known.
    pub problem: Option<String>,
    /// When the receiver last accepted a message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivered: Option<Timestamp>,
    /// The problems that were reported and are not over, by id.
    pub told: BTreeMap<String, Problem>,
    /// What is still to be delivered, in this order.
    pub queue: VecDeque<Message>,
    /// Tells it apart from an earlier alert of the same name.
    #[serde(skip)]
    pub number: u64,
    /// When it sends next.
    #[serde(skip)]
    pub schedule: Schedule,
    /// Why messages could not be delivered, by what they are about.
    #[serde(skip)]
    failed: BTreeMap<String, String>,
    /// Why the last probe failed.
    #[serde(skip)]
    unreachable: Option<String>,
    /// Since when there is a `problem`.
    #[serde(skip)]
    pub failing_since: Option<Timestamp>,
}

impl Alert {
    /// An alert that has reported nothing yet.
    pub fn new(name: String, to: Destination, from: Level, heartbeat_seconds: Option<u64>) -> Self {
        Alert {
            name,
            to,
            from,
            heartbeat_seconds,
            options: Options::default(),
            id: None,
            problem: None,
            delivered: None,
            told: BTreeMap::new(),
            queue: VecDeque::new(),
            number: 0,
            schedule: Schedule::default(),
            failed: BTreeMap::new(),
            unreachable: None,
            failing_since: None,
        }
    }

    /// The same settings, with nothing reported or queued.
    pub fn settings(&self) -> Self {
        let (name, to) = (self.name.clone(), self.to.clone());
        Alert {
            options: self.options.clone(),
            id: self.id.clone(),
            ..Alert::new(name, to, self.from, self.heartbeat_seconds)
        }
    }

    /// The body that the operator has written.
    pub fn template(&self) -> Option<Template<'_>> {
        let text = self.options.template.as_deref()?;
        Some(Template::new(text, &self.options.headers))
    }

    /// The format of its messages.
    pub fn format(&self) -> Format {
        match (self.options.format, self.to.url().map(Format::guess)) {
            _ if self.options.template.is_some() => Format::Json,
            (Some(format), _) => format,
            // An alert from before there were formats: its workflow was written for the JSON that it got then.
            (None, None | Some(Format::Teams)) => Format::Json,
            (None, Some(guessed)) => guessed,
        }
    }

    /// The alert as clients may see it: without secrets.
    pub fn shown(&self) -> Self {
        let mut shown = self.clone();
        if self.to.url().is_some() {
            shown.to = Destination::Webhook(self.to.to_string());
            shown.options.format = Some(self.format());
        }
        shown.options.template = self.template().map(|_| "...".to_owned());
        for header in &mut shown.options.headers {
            let name = header.split_once(':').map_or("", |(name, _)| name);
            *header = format!("{name}: ...");
        }
        shown
    }

    /// `text` without the secrets of the address, the headers and the template.
    pub fn hide_secrets(&self, text: &str) -> String {
        let mut secrets = match self.to.url().map(|url| (url, address::Address::parse(url))) {
            Some((_, Ok(address))) => address.secrets(),
            Some((url, Err(_))) => vec![url.to_owned()],
            None => Vec::new(),
        };
        for (_, value) in self
            .options
            .headers
            .iter()
            .filter_map(|h| h.split_once(':'))
        {
            // The token of `Bearer TOKEN` may be quoted alone.
            secrets.extend(value.split_whitespace().last().map(str::to_owned));
            secrets.push(value.trim().to_owned());
        }
        secrets.extend(
            self.template()
                .into_iter()
                .flat_map(Template::secrets)
                .map(str::to_owned),
        );
        address::hide(text, secrets)
    }

    /// Forgets the problems that another server reports from now on. Returns whether there were any.
    pub fn forget(&mut self, now: Timestamp) -> bool {
        // A start that failed is this computer's own problem.
        let forgotten = self.told.extract_if(.., |id, _| id != NOT_STARTED);
        let forgotten: Vec<Problem> = forgotten.map(|(_, problem)| problem).collect();
        let any = !forgotten.is_empty();
        // In Alertmanager they are alerts of this computer, which no other server can resolve.
        if self.format() == Format::Alertmanager {
            for problem in forgotten {
                let ended = now;
                self.push(Message::Over { problem, ended });
            }
        }
        any
    }

    /// Records that a message was delivered, or why it was not. After a failure, messages about other problems go first, so that
    /// one that is always refused blocks no other. Returns whether the queue has changed.
    pub fn tried(&mut self, message: &Message, why: Option<String>) -> bool {
        let about = message.about();
        let changed = match why {
            None => {
                self.failed.remove(about);
                self.failed.remove("");
                self.unreachable = None;
                self.delivered = Some(Timestamp::now());
                self.queue.pop_front_if(|first| first == message).is_some()
            }
            Some(why) => {
                self.failed.insert(about.to_owned(), why);
                let queue = std::mem::take(&mut self.queue);
                let (same, mut others): (VecDeque<Message>, VecDeque<Message>) =
                    queue.into_iter().partition(|other| other.about() == about);
                let changed = !same.is_empty() && !others.is_empty();
                others.extend(same);
                self.queue = others;
                changed
            }
        };
        self.note_problem();
        changed
    }

    /// Records the result of a probe. A probe that works does not end the problem of a message that was refused.
    pub fn probed(&mut self, why: Option<String>) {
        self.unreachable = why;
        self.note_problem();
    }

    fn note_problem(&mut self) {
        let queue = &self.queue;
        let waits = |about: &str| queue.iter().any(|message| message.about() == about);
        self.failed
            .retain(|about, _| about.is_empty() || waits(about));
        let reason = self.unreachable.as_ref().or(self.failed.values().next());
        self.problem = reason.cloned();
        let since = self.failing_since.unwrap_or_else(Timestamp::now);
        self.failing_since = self.problem.is_some().then_some(since);
    }

    /// Queues a message for each problem that has begun, become worse or ended. Returns whether there was any.
    pub fn follow(&mut self, problems: &[Problem], now: Timestamp) -> bool {
        // A receiver that is down cannot be told that it is down.
        let own = format!("{UNDELIVERED}:{}", self.name);
        let present: BTreeMap<&str, &Problem> = problems
            .iter()
            .filter(|problem| problem.level >= self.from && problem.id != own)
            .map(|problem| (problem.id.as_str(), problem))
            .collect();
        let over = self
            .told
            .extract_if(.., |id, _| !present.contains_key(id.as_str()));
        let over: Vec<Problem> = over.map(|(_, problem)| problem).collect();
        let mut changed = !over.is_empty();
        for problem in over {
            let ended = now;
            self.push(Message::Over { problem, ended });
        }
        for problem in present.into_values() {
            changed |= self.raise(problem);
        }
        changed
    }

    /// Queues a message if `problem` is new or has become worse, and returns whether it did.
    pub fn raise(&mut self, problem: &Problem) -> bool {
        let before = self.told.get(&problem.id).map(|known| known.level);
        if before.is_some_and(|before| before >= problem.level) {
            return false;
        }
        self.told.insert(problem.id.clone(), problem.clone());
        self.push(Message::Begun {
            problem: problem.clone(),
            before,
            once: false,
        });
        true
    }

    /// Queues a message. A full queue drops its oldest fence, or else its oldest message.
    pub fn push(&mut self, message: Message) {
        self.queue.push_back(message);
        if self.queue.len() > QUEUE_MAX {
            // Initiators can cause any number of fences. Those must not push problems out.
            let is_fence = |message: &Message| matches!(message, Message::Begun { once: true, .. });
            let oldest = self.queue.iter().position(is_fence);
            self.queue.remove(oldest.unwrap_or(0));
        }
    }
}
