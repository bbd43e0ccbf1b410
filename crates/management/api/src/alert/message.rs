//! The messages of alerts, as text and as the JSON that Alertmanager uses.

use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Alert, Format};
use crate::health::{Level, Problem};
use crate::plain::plain;

/// How long Alertmanager keeps a problem firing without a reminder. It is short because Alertmanager keeps the later of two
/// future ends: if it takes our "resolved" for one in the future, the alert fires until this time has passed.
const EXPIRY: SignedDuration = SignedDuration::from_mins(5);
/// The end of a resolved alert is dated back this much, so that it is in the past for an Alertmanager whose clock is behind.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(10);

/// A message to a receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Message {
    /// Something is wrong, or became worse.
    Begun {
        /// What.
        problem: Problem,
        /// How bad it was when it was told before; null when it was not.
        #[serde(default)]
        before: Option<Level>,
        /// It reports an event, such as a fence. No message will say that it is over.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        once: bool,
    },
    /// It is over.
    Over {
        /// What was wrong.
        problem: Problem,
        /// When it ended.
        ended: Timestamp,
    },
    /// The daemon is there. When this does not come, somebody else has to raise the alarm. To Alertmanager it also says all that
    /// lasts.
    Heartbeat,
    /// Somebody tries whether messages arrive.
    Test,
    /// To Alertmanager: all problems that last. It is never queued.
    #[serde(skip)]
    Reminder,
}

impl Message {
    /// The first message about `problem`.
    pub fn begun(problem: Problem) -> Self {
        Message::Begun {
            problem,
            before: None,
            once: false,
        }
    }

    /// `firing`, `resolved`, `heartbeat` or `test`: what programs are told.
    pub fn state(&self) -> &'static str {
        match self {
            Message::Begun { .. } | Message::Reminder => "firing",
            Message::Over { .. } => "resolved",
            Message::Heartbeat => "heartbeat",
            Message::Test => "test",
        }
    }

    /// The problem that it is about; empty for the others.
    pub fn about(&self) -> &str {
        match self {
            Message::Begun { problem, .. } | Message::Over { problem, .. } => &problem.id,
            Message::Heartbeat | Message::Test | Message::Reminder => "",
        }
    }

    /// How bad it is.
    pub fn level(&self) -> Level {
        match self {
            Message::Begun { problem, .. } | Message::Over { problem, .. } => problem.level,
            Message::Heartbeat | Message::Test | Message::Reminder => Level::Ok,
        }
    }

    /// The message in one line.
    pub fn text(&self, computer: &str) -> String {
        let text = match self {
            Message::Begun { problem, .. } => format!("{} on {computer}: {problem}", problem.level),
            Message::Over { problem, .. } => format!("OVER on {computer}: {}", problem.what),
            Message::Heartbeat | Message::Reminder => format!("ringfence on {computer} is there"),
            Message::Test => format!("TEST from ringfence on {computer}: this alert arrives"),
        };
        plain(&text).into_owned()
    }

    /// One alert as Alertmanager knows it.
    fn alert(&self, to: &Alert, computer: &str, now: Timestamp) -> Value {
        let (id, what, advice, began) = match self {
            Message::Begun { problem, .. } | Message::Over { problem, .. } => (
                problem.id.as_str(),
                problem.what.as_str(),
                problem.advice.as_deref().unwrap_or_default(),
                problem.since,
            ),
            Message::Heartbeat | Message::Reminder => ("heartbeat", "ringfence is there", "", now),
            Message::Test => ("test", "this is a test", "", now),
        };
        let (kind, of) = id.split_once(':').unwrap_or((id, ""));
        let after = |time| now.checked_add(time).unwrap_or(now);
        let is_alertmanager = to.format() == Format::Alertmanager;
        let ends = match self {
            Message::Begun { once, .. } if *once || is_alertmanager => after(EXPIRY),
            // Other receivers get no reminders, and wait for the message that it is over.
            Message::Begun { .. } => after(SignedDuration::from_hours(365 * 24)),
            Message::Over { ended, .. } if is_alertmanager => {
                ended.min(&now).checked_sub(CLOCK_SKEW).unwrap_or(*ended)
            }
            Message::Over { ended, .. } => *ended,
            Message::Reminder => after(EXPIRY),
            // Three that do not come are silence.
            Message::Heartbeat => {
                let seconds = i64::try_from(to.heartbeat_seconds.unwrap_or_default());
                let pause = SignedDuration::from_secs(seconds.unwrap_or(i64::MAX));
                after(pause.saturating_mul(3))
            }
            Message::Test => after(SignedDuration::from_mins(1)),
        };
        json!({
            "status": if let Message::Over { .. } = self { "resolved" } else { "firing" },
            "labels": {
                "alertname": format!("ringfence-{kind}"),
                "severity": self.level().to_string().to_lowercase(),
                "instance": computer,
                "object": of,
            },
            "annotations": { "summary": what, "description": advice },
            // A clock that was set back must not make an end before the beginning, which is refused.
            "startsAt": began.min(ends).to_string(),
            "endsAt": ends.to_string(),
            "generatorURL": "",
            "fingerprint": id,
        })
    }

    /// What Alertmanager is told in its place. It tells alerts apart by their labels, how bad they are among them, and forgets
    /// all of them with a restart.
    fn for_alertmanager(&self, to: &Alert, now: Timestamp) -> Vec<Message> {
        match self {
            Message::Begun {
                problem,
                before: Some(before),
                ..
            } => {
                let less_bad = Problem {
                    level: *before,
                    ..problem.clone()
                };
                let over = Message::Over {
                    problem: less_bad,
                    ended: now,
                };
                vec![self.clone(), over]
            }
            Message::Heartbeat | Message::Reminder => {
                let lasting = to.told.values().cloned().map(Message::begun);
                let own = (*self == Message::Heartbeat).then_some(Message::Heartbeat);
                own.into_iter().chain(lasting).collect()
            }
            Message::Begun { .. } | Message::Over { .. } | Message::Test => vec![self.clone()],
        }
    }

    /// What is posted. Receivers of Alertmanager's webhooks take it, and so do chats that show the field `text`; to Alertmanager
    /// itself goes the list that it wants.
    pub fn json(&self, to: &Alert, computer: &str, now: Timestamp) -> Value {
        if to.format() == Format::Alertmanager {
            let list = self.for_alertmanager(to, now);
            return list.iter().map(|m| m.alert(to, computer, now)).collect();
        }
        let alert = self.alert(to, computer, now);
        json!({
            "version": "4",
            "status": alert["status"],
            "receiver": to.name,
            "groupKey": alert["fingerprint"],
            "groupLabels": {},
            "commonLabels": alert["labels"],
            "commonAnnotations": alert["annotations"],
            "externalURL": "",
            "truncatedAlerts": 0,
            "alerts": [alert],
            "text": self.text(computer),
        })
    }
}
