//! Turns an OpenAPI document into promises about routes and fields.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{Promises, REQUIRED};

/// Reads the promises of an API document. The subject of a field is the path to it, as `GET /v1/vms answer 200[]`.
pub(crate) struct ApiReader<'a> {
    schemas: &'a Value,
    /// True for answers, false for requests.
    is_answer: bool,
    found: BTreeMap<String, Promises>,
}

/// Returns the items of a list, or the value itself.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        value => std::slice::from_ref(value),
    }
}

impl<'a> ApiReader<'a> {
    pub(crate) fn read(document: &'a Value) -> BTreeMap<String, Promises> {
        let mut reader = ApiReader {
            schemas: &document["components"]["schemas"],
            is_answer: false,
            found: BTreeMap::new(),
        };
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                reader.add_route(&format!("{} {path}", method.to_uppercase()), operation);
            }
        }
        reader.found
    }

    fn add(&mut self, subject: &str, promise: String) {
        self.found
            .entry(subject.to_owned())
            .or_default()
            .insert(promise);
    }

    fn add_route(&mut self, route: &str, operation: &'a Value) {
        self.is_answer = false;
        for parameter in items(&operation["parameters"]) {
            let name = format!(
                "{} {}",
                parameter["in"].as_str().unwrap(),
                parameter["name"].as_str().unwrap()
            );
            self.add_value(route, &name, &parameter["schema"], true);
            if parameter["required"] == true {
                self.add(route, format!("{REQUIRED}{name}"));
            }
        }
        if let Some(body) = operation.get("requestBody") {
            self.add_body(route, "request", body);
            if body["required"] == true {
                self.add(route, format!("{REQUIRED}request"));
            }
        }
        self.is_answer = true;
        for (status, answer) in operation["responses"].as_object().unwrap() {
            // Errors have the same form on every route.
            let subject = if status.as_str() < "400" {
                route
            } else {
                "every route"
            };
            self.add_body(subject, &format!("answer {status}"), answer);
        }
    }

    fn add_body(&mut self, subject: &str, name: &str, body: &'a Value) {
        self.add(subject, name.to_owned());
        for (media_type, content) in body["content"].as_object().into_iter().flatten() {
            self.add(subject, format!("{name} {media_type}"));
            self.add_value(subject, name, &content["schema"], true);
        }
    }

    /// Adds the types and constants of a value, and the fields inside it. `is_only_form` is false for one of several
    /// forms: callers may choose another, so its fields are not required.
    fn add_value(&mut self, subject: &str, name: &str, schema: &'a Value, is_only_form: bool) {
        let schemas = self.schemas;
        let reference = schema["$ref"]
            .as_str()
            .and_then(|path| path.rsplit('/').next());
        let schema = reference.map_or(schema, |name| &schemas[name]);
        for kind in items(&schema["type"]) {
            self.add(subject, format!("{name} {}", kind.as_str().unwrap()));
        }
        for constant in items(&schema["enum"]).iter().chain(items(&schema["const"])) {
            self.add(subject, format!("{name} {constant}"));
        }
        let inner = format!("{subject} {name}");
        for (field, field_schema) in schema["properties"].as_object().into_iter().flatten() {
            self.add_value(&inner, field, field_schema, true);
            let is_required = is_only_form
                && items(&schema["required"])
                    .iter()
                    .any(|name| name.as_str() == Some(field.as_str()));
            let promises = self.found.entry(inner.clone()).or_default();
            // An answer that could be null may stop being so.
            let is_nullable = self.is_answer && promises.remove(&format!("{field} null"));
            if is_required && !self.is_answer {
                promises.insert(format!("{REQUIRED}{field}"));
            } else if is_required && !is_nullable {
                promises.insert(format!("always {field}"));
            }
        }
        if let Some(item) = schema.get("items") {
            self.add_value(subject, &format!("{name}[]"), item, true);
        }
        if let Some(value) = schema
            .get("additionalProperties")
            .filter(|value| value.is_object())
        {
            self.add_value(&inner, "*", value, true);
        }
        let forms: Vec<&Value> = items(&schema["oneOf"])
            .iter()
            .chain(items(&schema["anyOf"]))
            .collect();
        let is_only_form =
            is_only_form && forms.iter().filter(|form| form["type"] != "null").count() == 1;
        for form in forms {
            self.add_value(subject, name, form, is_only_form);
        }
    }
}
