//! One line of the log, and its text and JSON forms.

use std::fmt::{self, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use flotilla_proto::monitor_v1::Event;
use flotilla_proto::printable;
use serde_json::{Map, Value, json};
use tracing::Level;
use tracing::field::{Field, Visit};

/// The field that makes a line an event.
pub const EVENT_FIELD: &str = "event";
/// The length at which a message or a value is cut. Either may quote a request.
pub const TEXT_BYTES_MAX: usize = 4096;

/// The form in which lines are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// The time, the level, the target and the message, followed by `name=value` for each field.
    Text,
    /// One JSON object per line.
    Json,
}

/// A line of the log.
pub struct Line {
    at: SystemTime,
    pub level: Level,
    pub target: &'static str,
    pub message: String,
    pub event: Option<String>,
    /// The other fields, each with whether the text form quotes it.
    fields: Vec<(&'static str, Value, bool)>,
}

impl Line {
    pub fn new(level: Level, target: &'static str, message: String) -> Self {
        Self {
            at: SystemTime::now().max(UNIX_EPOCH),
            level,
            target,
            message,
            event: None,
            fields: Vec::new(),
        }
    }

    pub fn add(&mut self, name: &'static str, value: impl Into<Value>) {
        self.fields.push((name, value.into(), true));
    }

    /// Adds the fields of `span` that this line does not have yet.
    pub fn inherit_fields(&mut self, span: &Self) {
        for field @ (name, ..) in &span.fields {
            if self.fields.iter().all(|(own_name, ..)| own_name != name) {
                self.fields.push(field.clone());
            }
        }
    }

    /// Returns the text form, with a newline. Control characters are escaped, so that a value which a client
    /// chose can neither forge a line nor control a terminal.
    pub fn to_text(&self) -> String {
        let at = humantime::format_rfc3339_micros(self.at);
        let level = self.level.as_str();
        let mut text = String::new();
        let mut out = Escaping(&mut text);
        // Writing to a string cannot fail.
        let _ = write!(out, "{at} {level:>5} {}: {}", self.target, self.message);
        if let Some(event) = &self.event {
            let _ = write!(out, " {EVENT_FIELD}={event}");
        }
        for (name, value, is_quoted) in &self.fields {
            let _ = match value.as_str().filter(|_| !is_quoted) {
                Some(bare) => write!(out, " {name}={bare}"),
                None => write!(out, " {name}={value}"),
            };
        }
        text + "\n"
    }

    /// Returns the JSON form, with a newline. It escapes the same characters.
    pub fn to_json(&self) -> String {
        let mut fields: Map<String, Value> =
            self.fields.iter().map(|(name, value, _)| ((*name).to_owned(), value.clone())).collect();
        fields.insert("message".to_owned(), self.message.clone().into());
        fields.extend(self.event.clone().map(|event| (EVENT_FIELD.to_owned(), event.into())));
        let timestamp = humantime::format_rfc3339_micros(self.at).to_string();
        let level = self.level.as_str();
        let line = json!({ "timestamp": timestamp, "level": level, "target": self.target, "fields": fields });
        printable::json(&line.to_string()) + "\n"
    }

    /// Returns the line as an event, if it is one.
    pub fn to_event(&self) -> Option<Event> {
        let since = self.at.duration_since(UNIX_EPOCH).unwrap_or_default();
        Some(Event {
            event: self.event.clone()?,
            at_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
            level: self.level.to_string(),
            message: self.message.clone(),
        })
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = truncated(format!("{value:?}"));
        match field.name() {
            "message" if self.message.is_empty() => self.message = text,
            name => self.fields.push((name, text.into(), false)),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            EVENT_FIELD => self.event = Some(value.to_owned()),
            // The line's own message has that name.
            "message" => self.add("reason", truncated(value.to_owned())),
            name => self.add(name, truncated(value.to_owned())),
        }
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field.name(), value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field.name(), value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field.name(), value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field.name(), value);
    }
}

fn truncated(text: String) -> String {
    match text.len() <= TEXT_BYTES_MAX {
        true => text,
        false => format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]),
    }
}

struct Escaping<'a>(&'a mut String);

impl Write for Escaping<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            match printable::is_control(c) {
                true => self.0.extend(c.escape_default()),
                false => self.0.push(c),
            }
        }
        Ok(())
    }
}
