//! Turns the requests of OpenTofu into calls, and their replies into responses.

use anyhow::Context;
use prost::Message;
use tokio::sync::{mpsc, oneshot};

use crate::messages::{self, Diagnostic, DynamicValue};
use crate::{Attribute, Schemas, Value};

/// Request that needs the provider's own logic. Each but the first names the kind of its resource or data source.
#[derive(Debug)]
pub enum Call {
    /// Takes the settings of the provider.
    Configure(Value),
    /// Returns the present state for a stored one, or null if the resource is gone.
    Read(String, Value),
    /// Returns the state that an apply would leave.
    Plan {
        /// Kind of the resource.
        kind: String,
        /// Its stored state, or null for a new one.
        prior: Value,
        /// Its configuration, or null to delete it.
        config: Value,
    },
    /// Carries out a plan, and returns the new state.
    Apply {
        /// Kind of the resource.
        kind: String,
        /// Its stored state, or null for a new one.
        prior: Value,
        /// The plan, or null to delete it.
        planned: Value,
        /// Its configuration.
        config: Value,
    },
    /// Returns the state of an existing resource that a user has named.
    Import(String, String),
    /// Returns the value of a data source for its configuration.
    ReadData(String, Value),
    /// Upgrades a stored state to the present schema. `respond` answers this call itself, without the provider's logic.
    Upgrade(String, Value),
}

/// Result of a [`Call`].
#[derive(Debug, Default)]
pub struct Reply {
    /// The state or the plan. After a failed apply, it is the state that the resource has now.
    pub value: Value,
    /// Attributes whose planned change needs a new resource.
    pub replaces: Vec<&'static str>,
    /// Remarks for the user.
    pub warnings: Vec<String>,
    /// Reason why the call has failed, and advice for the user. OpenTofu shows them as summary and detail.
    pub error: Option<(String, String)>,
}

/// Queue of the calls, each with the channel for its reply.
pub(crate) type Calls = mpsc::Sender<(Call, oneshot::Sender<Reply>)>;

fn value_of(value: Option<DynamicValue>) -> anyhow::Result<Value> {
    match value.filter(|value| !value.msgpack.is_empty()) {
        Some(value) => Value::decode(&value.msgpack),
        None => Ok(Value::Null),
    }
}

/// Decodes the request of a method. Returns `None` for a method that is no call.
///
/// # Errors
/// When the request is malformed.
pub fn decode_request(method: &str, bytes: &[u8]) -> anyhow::Result<Option<Call>> {
    Ok(Some(match method {
        "ConfigureProvider" | "ReadResource" | "ReadDataSource" => {
            let request = messages::ValueRequest::decode(bytes)?;
            let value = value_of(request.value)?;
            match method {
                "ConfigureProvider" => Call::Configure(value),
                "ReadResource" => Call::Read(request.type_name, value),
                _ => Call::ReadData(request.type_name, value),
            }
        }
        "PlanResourceChange" => {
            let request = messages::ChangeRequest::decode(bytes)?;
            Call::Plan {
                kind: request.type_name,
                prior: value_of(request.prior)?,
                config: value_of(request.config)?,
            }
        }
        "ApplyResourceChange" => {
            let request = messages::ChangeRequest::decode(bytes)?;
            Call::Apply {
                kind: request.type_name,
                prior: value_of(request.prior)?,
                planned: value_of(request.planned)?,
                config: value_of(request.config)?,
            }
        }
        "ImportResourceState" => {
            let request = messages::ImportRequest::decode(bytes)?;
            Call::Import(request.type_name, request.id)
        }
        "UpgradeResourceState" => {
            let request = messages::UpgradeRequest::decode(bytes)?;
            let json = request.state.unwrap_or_default().json;
            let state: serde_json::Value =
                serde_json::from_slice(&json).context("read the stored state")?;
            Call::Upgrade(request.type_name, state.into())
        }
        _ => return Ok(None),
    }))
}

/// Returns the response to a request, or `None` for a method that the provider does not have.
pub(crate) async fn respond(
    schemas: &Schemas,
    calls: &Calls,
    method: &str,
    request: &[u8],
) -> anyhow::Result<Option<Vec<u8>>> {
    let Some(call) = decode_request(method, request)? else {
        return Ok(match method {
            "GetProviderSchema" => Some(schemas.message().encode_to_vec()),
            // OpenTofu has checked the types, and a plan checks the values.
            "ValidateProviderConfig" | "ValidateResourceConfig" | "ValidateDataResourceConfig" => {
                Some(Vec::new())
            }
            "GetFunctions" | "StopProvider" => Some(Vec::new()),
            _ => None,
        });
    };

    let (kind, attributes) = match &call {
        Call::Configure(_) => (String::new(), Some(&schemas.provider)),
        Call::ReadData(kind, _) => (kind.clone(), schemas.data_sources.get(kind)),
        Call::Read(kind, _)
        | Call::Plan { kind, .. }
        | Call::Apply { kind, .. }
        | Call::Import(kind, _)
        | Call::Upgrade(kind, _) => (kind.clone(), schemas.resources.get(kind)),
    };
    let attributes = attributes.context("the provider has no resource of this kind")?;
    let reply = match call {
        // A state of an earlier release lacks the newer attributes.
        Call::Upgrade(_, state) => Reply {
            value: state.with_attributes(attributes, |attribute| attribute.default.clone()),
            ..Reply::default()
        },
        call => {
            let (send, reply) = oneshot::channel();
            calls
                .send((call, send))
                .await
                .context("the provider stops")?;
            reply.await.context("the provider stops")?
        }
    };
    Ok(Some(encode_response(method, kind, attributes, reply)))
}

fn encode_response(
    method: &str,
    type_name: String,
    attributes: &[Attribute],
    reply: Reply,
) -> Vec<u8> {
    let value = Some(DynamicValue {
        msgpack: reply
            .value
            .with_attributes(attributes, |_| Value::Null)
            .encode(),
    });
    let diagnostic = |severity, (summary, detail)| Diagnostic {
        severity,
        summary,
        detail,
    };
    let has_failed = reply.error.is_some();
    let warnings = reply.warnings.into_iter();
    let diagnostics = warnings
        .map(|text| diagnostic(messages::SEVERITY_WARNING, (text, String::new())))
        .chain(
            reply
                .error
                .map(|error| diagnostic(messages::SEVERITY_ERROR, error)),
        )
        .collect();

    match method {
        "ConfigureProvider" => messages::ConfigureResponse { diagnostics }.encode_to_vec(),
        "PlanResourceChange" => {
            let path = |name: &&str| messages::AttributePath {
                steps: vec![messages::PathStep {
                    attribute: (*name).to_owned(),
                }],
            };
            let response = messages::PlanResponse {
                planned: value,
                requires_replace: reply.replaces.iter().map(path).collect(),
                diagnostics,
            };
            response.encode_to_vec()
        }
        "ApplyResourceChange" => messages::ApplyResponse {
            state: value,
            diagnostics,
        }
        .encode_to_vec(),
        "ImportResourceState" => {
            let mut resources = Vec::new();
            if !has_failed {
                resources.push(messages::Imported {
                    type_name,
                    state: value,
                });
            }
            messages::ImportResponse {
                resources,
                diagnostics,
            }
            .encode_to_vec()
        }
        _ => messages::ValueResponse { value, diagnostics }.encode_to_vec(),
    }
}
