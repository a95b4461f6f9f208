//! Translates `healthcheck`.

use blixard_core::HealthCheck;

use super::findings::{Findings, Translated};
use super::tree::{Node, Value};
use super::values;

pub(super) fn translate(node: &Node, findings: &mut Findings) -> Translated<HealthCheck> {
    let mut check = HealthCheck::default();
    for (key, value) in node.fields()? {
        findings.keep(translate_key(&mut check, key, value));
    }
    if let Some(disable) = node.get("disable")
        && disable.boolean()?
    {
        check = HealthCheck::default();
        check.command = Some(Vec::new());
    }
    Ok(check)
}

fn translate_key(check: &mut HealthCheck, key: &str, node: &Node) -> Translated {
    match key {
        "test" => check.command = command(node)?,
        "interval" => check.interval = Some(values::time(node)?),
        "timeout" => check.timeout = Some(values::time(node)?),
        "start_period" => check.start_period = Some(values::time(node)?),
        "start_interval" => check.start_interval = Some(values::time(node)?),
        "retries" => check.retries = Some(node.parse("a whole number")?),
        "disable" => {}
        _ => return Err(node.unknown_key(key, "`healthcheck`")),
    }
    Ok(())
}

/// Returns `None` for the command of the image, and an empty list for no check.
fn command(node: &Node) -> Translated<Option<Vec<String>>> {
    let words = match &node.value {
        Value::Text(line) => vec!["CMD-SHELL".to_owned(), line.clone()],
        _ => node.texts()?,
    };
    let Some((kind, arguments)) = words.split_first() else {
        return Ok(None);
    };
    match (kind.as_str(), arguments) {
        ("NONE", _) => Ok(Some(Vec::new())),
        ("CMD", [_, ..]) => Ok(Some(arguments.to_vec())),
        ("CMD-SHELL", [_, ..]) => {
            let shell = ["/bin/sh", "-c"].map(str::to_owned);
            Ok(Some([&shell[..], arguments].concat()))
        }
        _ => Err(node.finding("expected CMD or CMD-SHELL with a command, or NONE")),
    }
}
