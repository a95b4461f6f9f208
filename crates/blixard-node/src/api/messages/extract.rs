//! Inputs that handlers extract from requests. Each input can describe itself for the OpenAPI document. It can also be
//! parsed without a running node, to test all parsers that a caller can reach.

use axum::extract::{FromRequest, FromRequestParts, Request, State};
use axum::routing::{MethodFilter, MethodRouter, on};
use futures::FutureExt;
use futures::future::BoxFuture;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::access::Access;
use super::body::Body;
use super::handler::BoxedHandler;
use super::request::{Path, Query, RequestContext};
use super::response::BYTES;
use blixard_api::Fault;
use blixard_api::headers::REQUEST_HEADER;

/// Returns a route that parses all inputs of a handler and does nothing with them.
pub(crate) fn reader(method: MethodFilter, inputs: &'static [InputType]) -> MethodRouter {
    let read = async move |mut request: Request| {
        for input in inputs {
            request = (input.read)(request).await?;
        }
        Ok::<(), Fault>(())
    };
    on(method, BoxedHandler::new(read))
}

/// Description of the inputs of a request.
#[derive(Default)]
pub(crate) struct Operation {
    pub(crate) path_parts: Vec<Schema>,
    pub(crate) parameters: Vec<Value>,
    pub(crate) body: Option<Value>,
}

impl Operation {
    fn add_path(&mut self, whole: Schema) {
        let parts = whole.get("prefixItems").and_then(Value::as_array).cloned();
        self.path_parts = match parts {
            Some(parts) => parts
                .into_iter()
                .filter_map(|part| part.try_into().ok())
                .collect(),
            None => vec![whole],
        };
    }

    fn add_query(&mut self, schema: &Schema) {
        let required = schema.get("required").and_then(Value::as_array);
        let properties = schema.get("properties").and_then(Value::as_object);
        for (name, schema) in properties.into_iter().flatten() {
            let mut parameter = json!({ "name": name, "in": "query", "schema": schema });
            if required.is_some_and(|required| required.iter().any(|field| field == name)) {
                parameter["required"] = true.into();
            }
            self.parameters.push(parameter);
        }
    }

    fn add_body(&mut self, media_type: &str, schema: Value) {
        let content = json!({ media_type: { "schema": schema } });
        self.body = Some(json!({ "required": true, "content": content }));
    }
}

/// Functions of an [`Input`] as a value, so that the code for a whole request is compiled only once.
pub(crate) struct InputType {
    pub(crate) describe: fn(&mut Operation, &mut SchemaGenerator),
    read: fn(Request) -> BoxFuture<'static, Result<Request, Fault>>,
}

impl InputType {
    const fn of<T: Input + 'static>() -> Self {
        Self {
            describe: T::describe,
            read: |request| T::read(request).boxed(),
        }
    }
}

/// Input that a handler extracts from a request.
pub(crate) trait Input {
    /// Adds the input to the description of the request.
    fn describe(operation: &mut Operation, schemas: &mut SchemaGenerator);

    /// Parses the input as for the handler, and returns the request for the next input.
    fn read(request: Request) -> impl Future<Output = Result<Request, Fault>> + Send;
}

async fn read_from_head<T: FromRequestParts<(), Rejection = Fault>>(
    request: Request,
) -> Result<Request, Fault> {
    let (mut parts, body) = request.into_parts();
    T::from_request_parts(&mut parts, &()).await?;
    Ok(Request::from_parts(parts, body))
}

impl<S> Input for State<S> {
    fn describe(_: &mut Operation, _: &mut SchemaGenerator) {}

    async fn read(request: Request) -> Result<Request, Fault> {
        Ok(request)
    }
}

impl Input for Access {
    fn describe(_: &mut Operation, _: &mut SchemaGenerator) {}

    async fn read(request: Request) -> Result<Request, Fault> {
        Ok(request)
    }
}

impl Input for Request {
    fn describe(_: &mut Operation, _: &mut SchemaGenerator) {}

    async fn read(request: Request) -> Result<Request, Fault> {
        Ok(request)
    }
}

impl Input for RequestContext {
    fn describe(operation: &mut Operation, _: &mut SchemaGenerator) {
        // A layer in front of the handler may have described it.
        if operation
            .parameters
            .iter()
            .any(|known| known["name"] == REQUEST_HEADER)
        {
            return;
        }
        operation.parameters.push(json!({
            "name": REQUEST_HEADER, "in": "header",
            "description": "Random id of the request. All tries with the same id have one effect and one response.",
            "schema": { "type": "string", "pattern": "^[0-9a-fA-F]{32}$" },
        }));
    }

    async fn read(request: Request) -> Result<Request, Fault> {
        read_from_head::<Self>(request).await
    }
}

impl<T: JsonSchema + DeserializeOwned + Send> Input for Path<T> {
    fn describe(operation: &mut Operation, schemas: &mut SchemaGenerator) {
        operation.add_path(schemas.subschema_for::<T>());
    }

    async fn read(request: Request) -> Result<Request, Fault> {
        read_from_head::<Self>(request).await
    }
}

impl<T: JsonSchema + DeserializeOwned> Input for Query<T> {
    fn describe(operation: &mut Operation, schemas: &mut SchemaGenerator) {
        operation.add_query(&T::json_schema(schemas));
    }

    async fn read(request: Request) -> Result<Request, Fault> {
        read_from_head::<Self>(request).await
    }
}

impl<T: JsonSchema + DeserializeOwned + Serialize> Input for Body<T> {
    fn describe(operation: &mut Operation, schemas: &mut SchemaGenerator) {
        RequestContext::describe(operation, schemas);
        operation.add_body("application/json", schemas.subschema_for::<T>().into());
    }

    async fn read(request: Request) -> Result<Request, Fault> {
        let (parts, body) = request.into_parts();
        Self::from_request(Request::from_parts(parts.clone(), body), &()).await?;
        Ok(Request::from_parts(parts, axum::body::Body::empty()))
    }
}

impl Input for axum::body::Body {
    fn describe(operation: &mut Operation, _: &mut SchemaGenerator) {
        let schema = json!({ "type": "string", "format": "binary", "minLength": 1 });
        operation.add_body(BYTES, schema);
    }

    async fn read(request: Request) -> Result<Request, Fault> {
        Ok(request)
    }
}

/// All inputs of a handler, in the tuple that axum uses: a marker type and the arguments.
pub(crate) trait Inputs {
    const TYPES: &'static [InputType];
}

macro_rules! inputs {
    ($($input:ident),+) => {
        impl<M, $($input: Input + 'static),+> Inputs for (M, $($input,)+) {
            const TYPES: &'static [InputType] = &[$(InputType::of::<$input>()),+];
        }
    };
}
inputs!(A);
inputs!(A, B);
inputs!(A, B, C);
inputs!(A, B, C, D);
inputs!(A, B, C, D, E);
inputs!(A, B, C, D, E, F);
