//! Encoding of requests, replies and events. Each is one line of JSON.

use std::io;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::block::MIRROR_JOB;

/// Byte with which the guest agent marks the end of earlier output, and which resets its parser. JSON never has it.
pub(crate) const AGENT_MARK: u8 = 0xff;

/// Arguments of a command.
pub(crate) trait Command: Serialize {
    /// Name of the command in the protocol.
    const NAME: &str;
    type Output: DeserializeOwned;
}

/// Defines commands, each as `Type "name" { arguments } -> Answer;`.
macro_rules! commands {
    ($(
        $(#[$doc:meta])*
        $command:ident $name:literal { $($(#[$attribute:meta])* $field:ident: $kind:ty),* } -> $answer:ty;
    )*) => {$(
        $(#[$doc])*
        #[derive(serde::Serialize)]
        #[serde(rename_all = "kebab-case")]
        pub(crate) struct $command { $($(#[$attribute])* pub(crate) $field: $kind),* }

        impl super::message::Command for $command {
            const NAME: &str = $name;
            type Output = $answer;
        }
    )*};
}
pub(super) use commands;

/// Encoded command. The plans of guards store it, so its format must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Request {
    execute: String,
    arguments: Value,
    /// Text that the reply repeats.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

impl Request {
    pub(crate) fn new<C: Command>(command: &C) -> Self {
        let arguments =
            serde_json::to_value(command).expect("plain data always encodes into memory");
        Self {
            execute: C::NAME.to_owned(),
            arguments,
            id: None,
        }
    }

    /// Encodes a command whose answer [`answer_in`] can find.
    pub(crate) fn named<C: Command>(command: &C) -> Self {
        Self::new(command).with_id(C::NAME)
    }

    pub(super) fn with_id(self, id: &str) -> Self {
        Self {
            id: Some(id.to_owned()),
            ..self
        }
    }

    /// Returns the request as a line, with its end.
    pub(crate) fn line(&self) -> String {
        serde_json::to_string(self).expect("plain data always encodes into memory") + "\n"
    }
}

/// Message of QEMU or of a guest agent.
#[derive(Debug)]
pub(super) enum Message {
    /// First message of a monitor to each client.
    Greeting,
    Reply(Reply),
    Event(QemuEvent),
}

/// Reply to a request.
#[derive(Debug)]
pub(super) struct Reply {
    pub(super) id: Option<String>,
    /// Encoded answer, or the description of the error.
    pub(super) result: Result<Value, String>,
}

impl Reply {
    /// Decodes the answer to a command.
    pub(super) fn answer<C: Command>(self) -> io::Result<C::Output> {
        serde_json::from_value(self.result.map_err(io::Error::other)?).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("answer to {}: {error}", C::NAME),
            )
        })
    }
}

/// Event that QEMU sends to all its monitors.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum QemuEvent {
    Stop,
    Resume,
    Suspend,
    GuestPanicked,
    /// A read or write has failed. QEMU has either paused the guest, or passed the error to it.
    BlockIoError {
        has_paused: bool,
    },
    Shutdown(ShutdownCause),
    JobStatusChange,
    /// The copy of a disk is complete, and the guest's writes wait.
    MirrorPending,
    MirrorEnded {
        has_failed: bool,
    },
    /// A migration has got this status.
    Migration(String),
}

/// Cause of a shutdown, as the hypervisor reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShutdownCause {
    /// The guest powered itself off.
    GuestShutdown,
    /// The guest requested a reset.
    GuestReset,
    /// The hypervisor received a termination signal, which it does not name.
    HostSignal,
    /// The guard ended the hypervisor, or an error did.
    Other,
}

/// Fields of all kinds of messages.
#[derive(Deserialize)]
struct Envelope {
    #[serde(rename = "QMP")]
    greeting: Option<IgnoredAny>,
    #[serde(rename = "return")]
    answer: Option<Value>,
    error: Option<ErrorData>,
    id: Option<String>,
    event: Option<String>,
    #[serde(default)]
    data: EventData,
}

#[derive(Deserialize)]
struct ErrorData {
    desc: Option<String>,
}

#[derive(Default, Deserialize)]
struct EventData {
    action: Option<String>,
    reason: Option<String>,
    status: Option<String>,
    /// Id of a job. Some events have it in `id`, and others in `device`.
    id: Option<String>,
    device: Option<String>,
    error: Option<IgnoredAny>,
}

impl Message {
    /// Decodes a line. Returns `None` for an unknown event, and for a line that is no message.
    pub(super) fn decode(line: &[u8]) -> Option<Self> {
        let after_mark = line.rsplit(|&byte| byte == AGENT_MARK).next()?;
        let Envelope {
            greeting,
            answer,
            error,
            id,
            event,
            data,
        } = serde_json::from_slice(after_mark).ok()?;
        if greeting.is_some() {
            return Some(Self::Greeting);
        }
        if let Some(name) = event {
            return QemuEvent::decode(&name, &data).map(Self::Event);
        }

        let result = match error {
            Some(error) => Err(error.desc.unwrap_or_else(|| "it gave no reason".to_owned())),
            None => Ok(answer?),
        };
        Some(Self::Reply(Reply { id, result }))
    }
}

impl QemuEvent {
    fn decode(name: &str, data: &EventData) -> Option<Self> {
        Some(match name {
            "STOP" => Self::Stop,
            "RESUME" => Self::Resume,
            "SUSPEND" => Self::Suspend,
            "GUEST_PANICKED" => Self::GuestPanicked,
            "BLOCK_IO_ERROR" => Self::BlockIoError {
                has_paused: data.action.as_deref() == Some("stop"),
            },
            "JOB_STATUS_CHANGE" => Self::JobStatusChange,
            "BLOCK_JOB_PENDING" if data.id.as_deref() == Some(MIRROR_JOB) => Self::MirrorPending,
            "BLOCK_JOB_COMPLETED" | "BLOCK_JOB_CANCELLED"
                if data.device.as_deref() == Some(MIRROR_JOB) =>
            {
                let has_failed = data.error.is_some() || name == "BLOCK_JOB_CANCELLED";
                Self::MirrorEnded { has_failed }
            }
            "MIGRATION" => Self::Migration(data.status.clone()?),
            "SHUTDOWN" => Self::Shutdown(match data.reason.as_deref() {
                Some("guest-shutdown") => ShutdownCause::GuestShutdown,
                Some("guest-reset") => ShutdownCause::GuestReset,
                Some("host-signal") => ShutdownCause::HostSignal,
                _ => ShutdownCause::Other,
            }),
            _ => return None,
        })
    }
}

/// Finds the answer to a [named](Request::named) request in the whole output of a monitor.
pub(crate) fn answer_in<C: Command>(output: &[u8]) -> Option<C::Output> {
    output
        .split(|&byte| byte == b'\n')
        .find_map(|line| match Message::decode(line)? {
            Message::Reply(reply) if reply.id.as_deref() == Some(C::NAME) => {
                reply.answer::<C>().ok()
            }
            _ => None,
        })
}
