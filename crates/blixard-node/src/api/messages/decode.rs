//! Decodes the JSON, query and path of a request. A fault names the field that is wrong, and has none of the decoders'
//! own words.

use axum::extract::path::ErrorKind;
use axum::extract::rejection::PathRejection;
use blixard_api::Fault;
use serde::de::DeserializeOwned;

/// Longest name or reason that a fault repeats. Both may come from the request.
const QUOTED_CHARS_MAX: usize = 600;

/// Words with which the decoders describe a type, and ours.
const TYPES: &[(&str, &str)] = &[
    ("u8", "a whole number from 0 to 255"),
    ("u16", "a whole number from 0 to 65535"),
    ("u32", "a whole number from 0 to 4294967295"),
    ("u64", "a whole number that is not negative"),
    ("usize", "a whole number that is not negative"),
    ("a boolean", "true or false"),
    ("a string", "text"),
    ("a sequence", "a list"),
    ("a map", "an object"),
    ("struct ", "an object"),
    ("enum ", "one of its documented values"),
    ("variant identifier", "one of its documented values"),
];

/// Errors with which the decoder of queries rejects a value, and the type that it has wanted.
const QUERY_ERRORS: &[(&str, &str)] = &[
    ("provided string was not", "true or false"),
    ("invalid digit found", "a whole number that is not negative"),
    ("cannot parse integer", "a whole number"),
    ("number too large", "a smaller number"),
];

pub(crate) fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Fault> {
    let mut decoder = serde_json::Deserializer::from_slice(body);
    let value = serde_path_to_error::deserialize(&mut decoder).map_err(|error| {
        let cause = error.inner();
        if !cause.is_data() && serde_json::from_slice::<serde::de::IgnoredAny>(body).is_err() {
            return no_json(cause);
        }
        let text = cause.to_string();
        let position = format!(" at line {} column {}", cause.line(), cause.column());
        let reason = text.strip_suffix(&position).unwrap_or(&text);
        explain("field", &path_of(&error), reason)
    })?;
    decoder.end().map_err(|error| no_json(&error))?;
    Ok(value)
}

pub(crate) fn query<T: DeserializeOwned>(query: &str) -> Result<T, Fault> {
    let decoder = serde_urlencoded::Deserializer::new(form_urlencoded::parse(query.as_bytes()));
    serde_path_to_error::deserialize(decoder)
        .map_err(|error| explain("parameter", &path_of(&error), &error.inner().to_string()))
}

/// Returns the fault for a path that has these parameters, each with its name and its value.
pub(crate) fn path_fault(rejection: &PathRejection, parameters: &[(&str, &str)]) -> Fault {
    let PathRejection::FailedToDeserializePathParams(failure) = rejection else {
        return Fault::bad_request("the path lacks a parameter");
    };
    match failure.kind() {
        ErrorKind::DeserializeError { key, message, .. } => explain("parameter", key, message),
        ErrorKind::InvalidUtf8InPathParam { key } => explain("parameter", key, "it is not UTF-8"),
        ErrorKind::ParseErrorAtKey {
            value,
            expected_type,
            ..
        }
        | ErrorKind::ParseErrorAtIndex {
            value,
            expected_type,
            ..
        }
        | ErrorKind::ParseError {
            value,
            expected_type,
        } => {
            let wrong = parameters.iter().find(|(_, sent)| sent == value);
            let name = wrong.map_or("", |(name, _)| name);
            // Imitates serde's wording, from which `explain` takes the expected type.
            explain("parameter", name, &format!(", expected {expected_type}"))
        }
        // The decoder does not say which parameter one of our types has refused. Their reasons quote the value.
        ErrorKind::Message(reason) => {
            let is_quoted = |value: &str| reason.contains(&format!("{value:?}"));
            let wrong = match parameters {
                [only] => Some(only),
                several => several.iter().find(|(_, value)| is_quoted(value)),
            };
            explain("parameter", wrong.map_or("", |(name, _)| name), reason)
        }
        _ => Fault::bad_request("the path has the wrong parameters"),
    }
}

fn no_json(error: &serde_json::Error) -> Fault {
    let position = format!("line {}, column {}", error.line(), error.column());
    Fault::bad_request("the body is not JSON").then(format!("check {position}"))
}

/// Returns the path of the value that is wrong. It is empty for the whole input.
fn path_of<E>(error: &serde_path_to_error::Error<E>) -> String {
    if error.path().iter().next().is_none() {
        return String::new();
    }
    shortened(&error.path().to_string())
}

fn shortened(text: &str) -> String {
    text.chars().take(QUOTED_CHARS_MAX).collect()
}

fn our_type(expected: &str) -> &str {
    let known = TYPES.iter().find(|(words, _)| expected.starts_with(words));
    known.map_or(expected, |(_, ours)| ours)
}

/// Returns the fault for the reason that a decoder gives about the value at a path. `noun` is "field" or "parameter".
fn explain(noun: &str, path: &str, reason: &str) -> Fault {
    // For these two errors, `path` names the enclosing object, and only the reason names the field.
    for (words, problem, next_step) in [
        ("missing field `", "is missing", "add it"),
        ("duplicate field `", "is given twice", "remove one"),
    ] {
        if let Some(name) = reason.strip_prefix(words) {
            let field = format!("{path}.{}", name.trim_end_matches('`'));
            let field = field.trim_start_matches('.');
            return wrong_value(noun, field, problem).then(next_step);
        }
    }

    let expected = reason
        .rsplit_once(", expected ")
        .map(|(_, expected)| expected);
    if reason.starts_with("unknown field") {
        let fault = wrong_value(noun, path, "is unknown");
        return match expected {
            Some(known) => fault.then(format!("remove it, or use {known}")),
            None => fault.then("remove it"),
        };
    }

    let problem = if let Some(expected) = expected {
        format!("must be {}", our_type(expected))
    } else if let Some((_, ours)) = QUERY_ERRORS
        .iter()
        .find(|(words, _)| reason.starts_with(words))
    {
        format!("must be {ours}")
    } else if reason == "expected value" {
        "must be one of its documented values".to_owned()
    } else {
        // Our own types give these reasons.
        format!("is wrong: {}", shortened(reason))
    };
    wrong_value(noun, path, &problem)
}

/// Returns the fault for a problem of the value at a path. An empty path means the whole request.
fn wrong_value(noun: &str, path: &str, problem: &str) -> Fault {
    if path.is_empty() {
        return Fault::bad_request(format!("the request {problem}"));
    }
    Fault::invalid_field(path, format!("the {noun} `{path}` {problem}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use blixard_api::{ErrorCode, PutDefinition};
    use blixard_core::Firmware;

    use super::*;

    fn definition_with(properties: &str) -> Fault {
        let body = format!(r#"{{"definition": {{"name": "web", "image": "tiny", {properties}}}}}"#);
        json::<PutDefinition>(body.as_bytes()).unwrap_err()
    }

    #[test]
    fn a_fault_names_the_field_in_our_words() {
        for (properties, field, problem) in [
            (r#""vcpus": "two""#, "vcpus", "must be a whole number"),
            (r#""vcpus": -1"#, "vcpus", "must be a whole number"),
            (r#""vpcus": 2"#, "vpcus", "is unknown: remove it, or use"),
            (r#""protect": 1"#, "protect", "must be true or false"),
            (r#""volumes": {}"#, "volumes", "must be a list"),
            (r#""hardware": 7"#, "hardware", "must be an object"),
            (
                r#""firmware": "efi""#,
                "firmware",
                "is wrong: \"efi\" is not",
            ),
            (r#""firmware": 7"#, "firmware", "must be bios or uefi"),
            (r#""disks": [{}]"#, "disks[0].size", "is missing: add it"),
            (r#""name": "db""#, "name", "is given twice"),
            (r#""volumes": ["A B"]"#, "volumes[0]", "is wrong: "),
        ] {
            let fault = definition_with(properties);
            let field = format!("definition.{field}");
            let expected = format!("the field `{field}` {problem}");
            assert!(fault.message.starts_with(&expected), "{fault:?}");
            assert_eq!(fault.code, ErrorCode::InvalidField);
            assert_eq!(fault.field, Some(field));
            assert!(fault.next_step.is_some());
        }
    }

    #[test]
    fn a_body_that_is_not_json_has_a_position() {
        for (body, message) in [
            ("{\n  ]", "the body is not JSON: check line 2, column 3"),
            ("7", "the request must be an object"),
            ("{}", "the field `definition` is missing: add it"),
        ] {
            let fault = json::<PutDefinition>(body.as_bytes()).unwrap_err();
            assert_eq!(fault.message, message);
        }
    }

    #[test]
    fn a_fault_says_which_values_are_known() {
        for (body, message) in [
            (r#"{"a": "efi"}"#, "the field `a` must be `bios` or `uefi`"),
            (
                r#"{"a": 7}"#,
                "the field `a` must be one of its documented values",
            ),
        ] {
            let fault = json::<BTreeMap<String, Firmware>>(body.as_bytes()).unwrap_err();
            assert_eq!(fault.message, message);
        }
    }

    #[test]
    fn a_fault_names_the_parameter() {
        #[derive(Debug, serde::Deserialize)]
        #[allow(dead_code, reason = "only its errors are read")]
        struct Page {
            stale: Option<bool>,
            limit: u32,
        }
        for (text, message) in [
            ("stale=yes", "the parameter `stale` must be true or false"),
            (
                "limit=x",
                "the parameter `limit` must be a whole number that is not negative",
            ),
            ("stale=true", "the parameter `limit` is missing: add it"),
        ] {
            assert_eq!(query::<Page>(text).unwrap_err().message, message);
        }
    }
}
