//! Log lines in the formats of collectors: syslog (RFC 5424), and the JSON of Loki and of OTLP.

use std::collections::BTreeMap;

use blixard_api::{LogLevel, LogLine};
use blixard_core::NodeId;
use serde_json::{Value, json};

use blixard_outbound::rfc3339;

/// The facility `daemon` of syslog.
const FACILITY: u8 = 3;

/// Returns the message and the fields as one line without control characters.
fn text(line: &LogLine) -> String {
    let fields = line
        .fields
        .iter()
        .map(|(name, value)| format!(" {name}={value:?}"));
    let mut text = String::new();
    for character in line.message.chars() {
        if character.is_control() {
            text.extend(character.escape_default());
        } else {
            text.push(character);
        }
    }
    text.extend(fields);
    text
}

fn nanoseconds(line: &LogLine) -> String {
    // A line's number is usually its time in microseconds, raised to be unique. As a timestamp, it keeps the order of
    // lines within one millisecond.
    let micros = if line.number / 1000 == line.at.0 {
        line.number
    } else {
        line.at.0.saturating_mul(1000)
    };
    format!("{micros}000")
}

/// The host name is `node-N`. The application is `blixard` for a line of the node, and `vm-NAME` for one of a guest.
pub(super) fn syslog(node: NodeId, line: &LogLine) -> String {
    let severity = match line.level {
        LogLevel::Error => 3,
        LogLevel::Warn => 4,
        LogLevel::Info => 6,
        LogLevel::Debug | LogLevel::Trace => 7,
    };
    let application = match &line.guest {
        Some(vm) => format!("vm-{vm}"),
        None => "blixard".to_owned(),
    };
    format!(
        "<{}>1 {} node-{node} {application:.48} - - - {}",
        FACILITY * 8 + severity,
        rfc3339(line.at),
        text(line)
    )
}

pub(super) fn loki(node: NodeId, lines: &[LogLine]) -> Value {
    let mut streams: BTreeMap<_, Vec<[String; 2]>> = BTreeMap::new();
    for line in lines {
        streams
            .entry((line.level, &line.guest))
            .or_default()
            .push([nanoseconds(line), text(line)]);
    }
    let streams = streams.into_iter().map(|((level, guest), values)| {
        let mut labels =
            json!({ "service_name": "blixard", "node": node.to_string(), "level": level });
        if let Some(vm) = guest {
            labels["guest"] = json!(vm);
        }
        json!({ "stream": labels, "values": values })
    });
    json!({ "streams": streams.collect::<Vec<_>>() })
}

fn attribute(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

fn otlp_record(line: &LogLine) -> Value {
    let fields = line
        .fields
        .iter()
        .map(|(name, value)| attribute(name, value));
    let guest = line.guest.iter().map(|vm| attribute("guest", vm.as_str()));
    json!({
        "timeUnixNano": nanoseconds(line),
        // Each level has four numbers, from 1 on.
        "severityNumber": 1 + 4 * line.level as u8,
        "severityText": line.level,
        "body": { "stringValue": line.message },
        "attributes": fields.chain(guest).collect::<Vec<_>>(),
    })
}

pub(super) fn otlp(node: NodeId, lines: &[LogLine]) -> Value {
    let resource = [
        attribute("service.name", "blixard"),
        attribute("service.instance.id", &format!("node {node}")),
    ];
    let scope = json!({ "logRecords": lines.iter().map(otlp_record).collect::<Vec<_>>() });
    json!({ "resourceLogs": [{ "resource": { "attributes": resource }, "scopeLogs": [scope] }] })
}

#[cfg(test)]
mod tests {
    use blixard_core::UnixMs;

    use super::*;

    #[test]
    fn a_line_has_the_format_of_each_collector() {
        let at = UnixMs(1_700_000_000_500);
        let guest = "web".parse().ok();
        let message = "a\nb".to_owned();
        let fields = [("vm".to_owned(), "0a".to_owned())].into();
        let lines = [LogLine {
            number: 1_700_000_000_500_002,
            at,
            level: LogLevel::Warn,
            guest,
            message,
            fields,
        }];
        let node = NodeId(2);
        let text = r#"a\nb vm="0a""#;
        let time = "1700000000500002000";
        assert_eq!(
            syslog(node, &lines[0]),
            format!("<28>1 2023-11-14T22:13:20.500Z node-2 vm-web - - - {text}")
        );
        let labels =
            json!({ "service_name": "blixard", "node": "2", "level": "warn", "guest": "web" });
        assert_eq!(
            loki(node, &lines),
            json!({ "streams": [{ "stream": labels, "values": [[time, text]] }] })
        );
        let record = &otlp(node, &lines)["resourceLogs"][0]["scopeLogs"][0]["logRecords"][0];
        assert_eq!(
            (&record["timeUnixNano"], &record["severityNumber"]),
            (&json!(time), &json!(13))
        );
        assert_eq!(
            record["attributes"][1],
            json!({ "key": "guest", "value": { "stringValue": "web" } })
        );
    }
}
