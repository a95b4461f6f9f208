//! Collects the log lines of this process for the node's store.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use blixard_api::{LogLevel, LogLine};
use blixard_runtime::clock;
use parking_lot::{Mutex, MutexGuard};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::writer::Queue;

/// Most lines that are kept from before the node has opened its store.
const EARLY_LINES_MAX: usize = 256;

/// Receiver of the lines. A process has one log, so this is global.
static TARGET: Mutex<Target> = Mutex::new(Target::Early(Vec::new()));

enum Target {
    Early(Vec<LogLine>),
    Store(Arc<Queue>),
}

fn target() -> MutexGuard<'static, Target> {
    TARGET.lock()
}

/// Sends the earlier lines and all later ones to this queue.
pub(super) fn connect(queue: &Arc<Queue>) {
    let mut target = target();
    if let Target::Early(lines) = std::mem::replace(&mut *target, Target::Store(queue.clone())) {
        for line in lines {
            queue.push(line);
        }
    }
}

/// Layer of `tracing-subscriber` that stores the log of this process in the data directory of its node, where
/// `blixard logs` finds it. If a process starts several nodes, the last one gets the lines.
#[derive(Debug, Clone, Copy, Default)]
pub struct StoredLog;

impl<S: Subscriber> Layer<S> for StoredLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let Fields(mut fields) = fields;
        let level = match *event.metadata().level() {
            Level::TRACE => LogLevel::Trace,
            Level::DEBUG => LogLevel::Debug,
            Level::INFO => LogLevel::Info,
            Level::WARN => LogLevel::Warn,
            Level::ERROR => LogLevel::Error,
        };
        let message = fields.remove("message").unwrap_or_default();
        let line = LogLine {
            number: 0,
            at: clock::now(),
            level,
            guest: None,
            message,
            fields,
        };
        match &mut *target() {
            Target::Store(queue) => queue.push(line),
            Target::Early(lines) if lines.len() < EARLY_LINES_MAX => lines.push(line),
            Target::Early(_) => {}
        }
    }
}

#[derive(Default)]
struct Fields(BTreeMap<String, String>);

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_owned(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name().to_owned(), format!("{value:?}"));
    }
}
