//! OpenAPI document of the control API, for authors of clients and for tools that test the API.
//!
//! The type of a handler defines the inputs of its request (`extract.rs`), and the schemas are derived from the types
//! that parse these inputs. So the document cannot list an input that no handler accepts.

use schemars::generate::{SchemaGenerator, SchemaSettings};
use schemars::{JsonSchema, Schema};
use serde_json::{Map, Value, json};

use super::extract::Operation;
use super::response::BYTES;
use blixard_api::{Fault, FaultKind};

/// Location of the named schemas in the document.
const DEFINITIONS: &str = "/components/schemas";

/// Describes the successful response to a request: its status and its content.
pub(crate) type DescribeResponse = fn(&mut SchemaGenerator) -> (u16, Value);

/// Response with one JSON value.
pub(crate) fn json<T: JsonSchema>(schemas: &mut SchemaGenerator) -> (u16, Value) {
    json_of(schemas.subschema_for::<T>())
}

fn json_of(schema: Schema) -> (u16, Value) {
    (200, json!({ "application/json": { "schema": schema } }))
}

/// Response with a stream of JSON values, one per line.
pub(crate) fn lines<T: JsonSchema>(schemas: &mut SchemaGenerator) -> (u16, Value) {
    // A schema can describe a line, but not the stream. `x-line` names the schema for readers of the document.
    let line = schemas.subschema_for::<T>();
    (
        200,
        json!({ "application/x-ndjson": { "schema": { "type": "string" }, "x-line": line } }),
    )
}

/// Response with raw bytes.
pub(crate) fn bytes(_: &mut SchemaGenerator) -> (u16, Value) {
    (200, json!({ BYTES: {} }))
}

/// Upgrade of the connection to a stream of bytes in both directions.
pub(crate) fn stream(_: &mut SchemaGenerator) -> (u16, Value) {
    (101, json!({}))
}

/// Builder of the document.
pub(crate) struct Document {
    schemas: SchemaGenerator,
    paths: Map<String, Value>,
}

impl Document {
    pub(crate) fn new() -> Self {
        let settings = SchemaSettings::draft2020_12()
            .with(|settings| settings.definitions_path = DEFINITIONS.into());
        Self {
            schemas: settings.into_generator(),
            paths: Map::new(),
        }
    }

    /// Adds a request.
    pub(crate) fn add(
        &mut self,
        (method, path, requirement): (&str, &str, &str),
        summary: &str,
        describe: impl FnOnce(&mut Operation, &mut SchemaGenerator),
        answer: DescribeResponse,
    ) {
        let mut operation = Operation::default();
        describe(&mut operation, &mut self.schemas);
        let names = path
            .split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let parts = names
            .zip(operation.path_parts)
            .map(|(name, schema)| json!({ "name": name, "in": "path", "required": true, "schema": schema }));
        let mut parameters: Vec<Value> = parts.collect();
        parameters.extend(operation.parameters);
        let fault = self.schemas.subschema_for::<Fault>();
        let mut responses = Map::new();
        let (status, content) = answer(&mut self.schemas);
        responses.insert(
            status.to_string(),
            json!({ "description": "Success.", "content": content }),
        );
        for (kind, meaning) in FaultKind::ALL {
            let content = json!({ "application/json": { "schema": fault } });
            let answer = json!({ "description": meaning, "content": content });
            responses.insert(kind.status().as_u16().to_string(), answer);
        }
        let mut described = json!({
            "summary": summary,
            "description": requirement,
            "operationId": operation_id(method, path),
            "parameters": parameters,
            "responses": responses,
        });
        // Only the proxy gives this response. Nodes identify their callers by key.
        described["responses"]["401"] = json!({
            "description": "The request lacks the token of the proxy.",
            "content": { "application/json": { "schema": fault } },
        });
        if let Some(body) = operation.body {
            described["requestBody"] = body;
        }
        let methods = self.paths.entry(path).or_insert_with(|| json!({}));
        methods[method.to_ascii_lowercase()] = described;
    }

    pub(crate) fn finish(mut self) -> Value {
        let schemas = self.schemas.take_definitions(true);
        let mut document = json!({
            "openapi": "3.1.0",
            "info": {
                "title": "Blixard control API",
                "version": env!("CARGO_PKG_VERSION"),
                "description": "Served over iroh streams to clients whose key the cluster knows. `blixard api proxy` makes it \
                                available to programs on the same host.",
                "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
            },
            "paths": self.paths,
            "components": {
                "schemas": schemas,
                "securitySchemes": { "proxy": { "type": "http", "scheme": "bearer" } },
            },
            "security": [{ "proxy": [] }],
        });
        add_standard_keywords(&mut document);
        document
    }
}

/// Adds standard keywords for formats that not all tools know: the largest value of a number, and the two kinds of IP
/// addresses.
fn add_standard_keywords(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.values_mut().for_each(add_standard_keywords);
            let maximum = match fields.get("format").and_then(Value::as_str) {
                Some("uint64" | "uint") => u64::MAX,
                Some("uint32") => u32::MAX.into(),
                Some("ip") => {
                    fields.remove("format");
                    fields.insert(
                        "anyOf".to_owned(),
                        json!([{ "format": "ipv4" }, { "format": "ipv6" }]),
                    );
                    return;
                }
                _ => return,
            };
            fields.entry("maximum").or_insert(maximum.into());
        }
        Value::Array(items) => items.iter_mut().for_each(add_standard_keywords),
        _ => {}
    }
}

/// Returns the name of the request in tools, such as `get-v1-vms-name`.
fn operation_id(method: &str, path: &str) -> String {
    let words = path
        .split('/')
        .map(|part| part.trim_matches(['{', '}']))
        .filter(|part| !part.is_empty());
    std::iter::once(method.to_ascii_lowercase().as_str())
        .chain(words)
        .collect::<Vec<_>>()
        .join("-")
}
