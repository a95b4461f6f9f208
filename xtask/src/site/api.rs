//! Turns the OpenAPI document into two pages of Markdown: the routes and the types.

use serde_json::Value;
use std::fmt::Write;

/// Returns the page of the routes, grouped by the first part of their paths.
pub(super) fn routes(document: &Value) -> String {
    let mut page = format!(
        "# Routes of the API\n\n{} Each route may also answer with an [error](docs/command-line.md#errors).\n",
        description(&document["info"])
    );
    let mut group = "";
    for (path, methods) in fields(&document["paths"]) {
        let mut parts = path.trim_start_matches("/v1").split('/');
        let first = parts.nth(1).unwrap_or_default();
        if first != group {
            let _ = writeln!(page, "\n## {first}");
            group = first;
        }
        for (method, route) in fields(methods) {
            let _ = writeln!(page, "\n### `{} {path}`\n", method.to_uppercase());
            add_route(&mut page, route);
        }
    }
    page
}

fn add_route(page: &mut String, route: &Value) {
    let summary = one_line(&route["summary"]);
    let _ = writeln!(page, "{summary} {}\n", description(route));
    page.push_str("| part | type | meaning |\n|---|---|---|\n");
    for parameter in items(&route["parameters"]) {
        let _ = writeln!(
            page,
            "| `{}` in the {} | {} | {} |",
            one_line(&parameter["name"]),
            one_line(&parameter["in"]),
            type_of(&parameter["schema"]),
            description(parameter) + &description(&parameter["schema"])
        );
    }
    for (format, body) in fields(&route["requestBody"]["content"]) {
        let _ = writeln!(page, "| body | {} | `{format}` |", type_of(&body["schema"]));
    }
    let successes = fields(&route["responses"]).filter(|(status, _)| status.as_str() < "400");
    for (status, response) in successes {
        let bodies = fields(&response["content"]).map(|(_, body)| type_of(&body["schema"]));
        let bodies = Vec::from_iter(bodies).join(" or ");
        let meaning = description(response);
        let _ = writeln!(page, "| answer {status} | {bodies} | {meaning} |");
    }
}

/// Returns the page of the types.
pub(super) fn types(document: &Value) -> String {
    let mut page = "# Types of the API\n".to_owned();
    for (name, schema) in fields(&document["components"]["schemas"]) {
        let _ = writeln!(page, "\n## {name}\n\n{}\n", description(schema));
        if schema["properties"].is_object() {
            page.push_str("| field | type | meaning |\n|---|---|---|\n");
            for (field, inner) in fields(&schema["properties"]) {
                let is_required = items(&schema["required"]).any(|name| name == field);
                let _ = writeln!(
                    page,
                    "| `{field}`{} | {} | {} |",
                    if is_required { "" } else { ", optional" },
                    type_of(inner),
                    description(inner)
                );
            }
        } else if choices(schema).next().is_none() {
            let _ = writeln!(page, "Type: {}", type_of(schema));
        }
        if choices(schema).next().is_some() {
            page.push_str("\n| one of | meaning |\n|---|---|\n");
            for choice in choices(schema) {
                let _ = writeln!(page, "| {} | {} |", type_of(choice), description(choice));
            }
        }
    }
    page
}

/// Describes a schema in one line, with links to the types that it names.
fn type_of(schema: &Value) -> String {
    let join = |parts: Vec<String>| parts.join(" or ");
    if let Some(path) = schema["$ref"].as_str() {
        let name = path.rsplit('/').next().unwrap_or(path);
        format!("[{name}](types.md#{})", name.to_lowercase())
    } else if let Some(value) = schema.get("const") {
        format!("`{value}`")
    } else if schema["enum"].is_array() {
        join(
            items(&schema["enum"])
                .map(|variant| format!("`{variant}`"))
                .collect(),
        )
    } else if choices(schema).next().is_some() {
        join(choices(schema).map(type_of).collect())
    } else if schema["items"].is_object() {
        format!("list of {}", type_of(&schema["items"]))
    } else if schema["properties"].is_object() {
        let fields = fields(&schema["properties"]);
        let fields = fields.map(|(name, inner)| format!("`{name}`: {}", type_of(inner)));
        format!("{{{}}}", Vec::from_iter(fields).join(", "))
    } else if schema["additionalProperties"].is_object() {
        format!("map to {}", type_of(&schema["additionalProperties"]))
    } else if schema["type"].is_array() {
        join(items(&schema["type"]).map(one_line).collect())
    } else {
        one_line(&schema["type"])
    }
}

fn choices(schema: &Value) -> impl Iterator<Item = &Value> {
    items(&schema["oneOf"]).chain(items(&schema["anyOf"]))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn description(item: &Value) -> String {
    // The texts are comments of Rust, whose links have no targets here.
    let text = one_line(&item["description"]);
    let mut parts = text.split("(crate::");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| part.split_once(')').map_or(part, |(_, after)| after));
    let text = first.to_owned() + &String::from_iter(rest);
    text.replace("[`", "`").replace("`]", "`")
}

/// Returns a string as it can stand in the cell of a table.
fn one_line(text: &Value) -> String {
    let text = text.as_str().unwrap_or_default();
    text.replace('\n', " ").replace('|', "\\|")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn route_has_its_parameters_and_links_to_its_types() {
        let vm = json!({"$ref": "#/components/schemas/VmView"});
        let page = routes(&json!({"paths": {"/v1/vms": {"get": {
            "summary": "Lists VMs.",
            "parameters": [{"name": "limit", "in": "query", "schema": {"type": ["integer", "null"]}, "description": "a|b\nc"}],
            "responses": {
                "200": {"description": "Success.", "content": {"application/json": {"schema": {"items": vm}}}},
                "404": {"description": "Missing."},
            },
        }}}}));
        let table = "| `limit` in the query | integer or null | a\\|b c |\n\
                     | answer 200 | list of [VmView](types.md#vmview) | Success. |\n";
        assert!(
            page.contains("## vms\n\n### `GET /v1/vms`\n\nLists VMs."),
            "{page}"
        );
        assert!(page.ends_with(table), "{page}");
    }

    #[test]
    fn type_has_its_fields_or_its_choices() {
        let page = types(&json!({"components": {"schemas": {
            "Role": {"oneOf": [{"const": "voter", "description": "Votes."}]},
            "Vm": {"required": ["name"], "properties": {"name": {"type": "string"}, "node": {"type": "integer"}}},
        }}}));
        for row in [
            "| `\"voter\"` | Votes. |",
            "| `name` | string |  |",
            "| `node`, optional | integer |  |",
        ] {
            assert!(page.contains(row), "{page}");
        }
    }
}
