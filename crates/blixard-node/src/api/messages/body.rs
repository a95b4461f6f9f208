//! JSON bodies of requests, parsed as their schemas say. serde deviates from the schemas in two ways, which this module
//! corrects: serde rejects `2.0` as a whole number, and accepts a list in place of an object.

use std::error::Error;
use std::io;

use axum::extract::rejection::BytesRejection;
use axum::extract::{FromRequest, Request};
use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Number, Value};

use super::decode;
use super::request::RequestContext;
use blixard_api::Fault;

/// Largest JSON body: user data of 64 KiB, escaped, with a margin.
const BODY_BYTES_MAX: usize = 1 << 20;

pub(crate) fn body_limit() -> axum::extract::DefaultBodyLimit {
    axum::extract::DefaultBodyLimit::max(BODY_BYTES_MAX)
}

/// Reads the body of a request to its end, within the limit for JSON.
pub(crate) async fn read_whole(request: Request) -> Result<(Parts, Bytes), Fault> {
    let (parts, body) = request.into_parts();
    let bytes = Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await;
    Ok((parts, bytes.map_err(|rejection| unread(&rejection))?))
}

/// Returns the fault for a body that could not be read.
fn unread(rejection: &BytesRejection) -> Fault {
    if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
        return Fault::bad_request(format!(
            "the body is too long; the limit is {BODY_BYTES_MAX} bytes"
        ));
    }
    let causes = std::iter::successors(rejection.source(), |&error| error.source());
    let mut io_errors = causes.filter_map(|error| error.downcast_ref::<io::Error>());
    match io_errors.find(|error| error.kind() == io::ErrorKind::TimedOut) {
        Some(too_slow) => Fault::bad_request(too_slow),
        None => Fault::bad_request("the body is incomplete").then("send the request again"),
    }
}

/// JSON body and its sender. A malformed body gives a [`Fault`].
pub(crate) struct Body<T>(pub(crate) RequestContext, pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + Serialize> FromRequest<S> for Body<T> {
    type Rejection = Fault;
    async fn from_request(request: Request, _: &S) -> Result<Self, Fault> {
        let sent = SentJson::read(request).await?;
        let value: T = decode::json(&sent.bytes)?;
        sent.check_shape(serde_json::to_value(&value))?;
        Ok(Self(sent.context, value))
    }
}

/// Body that is not yet decoded into its type. This struct is not generic, so its methods are compiled only once.
struct SentJson {
    context: RequestContext,
    /// Text with whole numbers in place of those such as `2.0`.
    bytes: Bytes,
    value: Value,
}

impl SentJson {
    async fn read(request: Request) -> Result<Self, Fault> {
        let (parts, mut bytes) = read_whole(request).await?;
        let context = RequestContext::of(&parts, &bytes)?;
        if !is_json(&parts) {
            let fault = Fault::bad_request("the body is not declared as JSON");
            return Err(fault.then("send `content-type: application/json`"));
        }

        // The decoder reports invalid JSON.
        let mut value: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if normalize_integers(&mut value) {
            bytes = value.to_string().into();
        }
        Ok(Self {
            context,
            bytes,
            value,
        })
    }

    /// Refuses a body that has a list in place of an object. `decoded` is the decoded value, serialized again.
    fn check_shape(&self, decoded: serde_json::Result<Value>) -> Result<(), Fault> {
        if is_list_of_fields(&self.value, &decoded.map_err(anyhow::Error::from)?) {
            return Err(Fault::bad_request(
                "expected an object with named fields, not a list",
            ));
        }
        Ok(())
    }
}

fn is_json(parts: &Parts) -> bool {
    let Some(content_type) = parts.headers.get(http::header::CONTENT_TYPE) else {
        return false;
    };
    let content_type = String::from_utf8_lossy(content_type.as_bytes()).to_ascii_lowercase();
    let name = content_type.split(';').next().unwrap_or_default().trim();
    name == "application/json" || name.starts_with("application/") && name.ends_with("+json")
}

/// Converts numbers such as `2.0` to integers, and returns whether there were any. JSON does not distinguish them, and
/// some languages write `2.0`.
fn normalize_integers(value: &mut Value) -> bool {
    let mut is_changed = false;
    match value {
        Value::Number(number) => {
            if let Some(whole) = as_integer(number) {
                *number = whole;
                is_changed = true;
            }
        }
        Value::Array(items) => {
            for item in items {
                is_changed |= normalize_integers(item);
            }
        }
        Value::Object(fields) => {
            for field in fields.values_mut() {
                is_changed |= normalize_integers(field);
            }
        }
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
    is_changed
}

/// Returns the integer for a float without a fraction, if 64 bits can hold that integer.
fn as_integer(number: &Number) -> Option<Number> {
    let float = number.as_f64()?;
    if !number.is_f64() || float.fract() != 0.0 {
        return None;
    }
    let digits = format!("{float:.0}");
    match digits.parse::<u64>() {
        Ok(unsigned) => Some(unsigned.into()),
        Err(_) => digits.parse::<i64>().ok().map(Number::from),
    }
}

/// Returns whether a list was sent and parsed as an object. The decoder then assigns the values to the fields in order,
/// which is undocumented and would change its meaning with each new field.
fn is_list_of_fields(sent: &Value, read: &Value) -> bool {
    match (sent, read) {
        (Value::Array(_), Value::Object(_)) => true,
        (Value::Array(sent), Value::Array(read)) => sent
            .iter()
            .zip(read)
            .any(|(sent, read)| is_list_of_fields(sent, read)),
        (Value::Object(sent), Value::Object(read)) => sent.iter().any(|(name, sent)| {
            read.get(name)
                .is_some_and(|read| is_list_of_fields(sent, read))
        }),
        _ => false,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::EndpointId;
    use http::StatusCode;
    use serde_json::json;

    use super::*;
    use blixard_api::{CreateToken, CreateVm, StopVm};
    use blixard_transport::http::Caller;

    async fn read<T: DeserializeOwned + Serialize>(body: &str) -> Result<Value, Fault> {
        let request = http::Request::post("/v1/things").header("content-type", "application/json");
        let request = request.extension(Caller(EndpointId([1; 32])));
        let body = axum::body::Body::from(body.to_owned());
        let Body(_, value) = Body::<T>::from_request(request.body(body).unwrap(), &()).await?;
        Ok(serde_json::to_value(value).unwrap())
    }

    #[tokio::test]
    async fn integers_may_be_written_as_decimals() {
        for text in [
            r#"{"timeout_ms":1500}"#,
            r#"{"timeout_ms":1500.0}"#,
            r#"{"timeout_ms":1.5e3}"#,
        ] {
            assert_eq!(
                read::<StopVm>(text).await.unwrap(),
                json!({ "timeout_ms": 1500 }),
                "{text}"
            );
        }
        assert_eq!(
            read::<StopVm>(r#"{"timeout_ms":-0.0}"#).await.unwrap(),
            json!({ "timeout_ms": 0 })
        );
        for text in [
            r#"{"timeout_ms":1.5}"#,
            r#"{"timeout_ms":-1.0}"#,
            r#"{"timeout_ms":1e300}"#,
            "1.0",
            "",
            "{",
        ] {
            let fault = read::<StopVm>(text).await.unwrap_err();
            assert_eq!(
                fault.kind.status(),
                StatusCode::BAD_REQUEST,
                "{text}: {fault}"
            );
        }
    }

    #[tokio::test]
    async fn a_list_in_place_of_an_object_is_rejected() {
        assert!(
            read::<CreateToken>("[null,null]")
                .await
                .unwrap_err()
                .message
                .contains("named fields")
        );
        let vm = |seed: Value, restart: Value| {
            let vm = json!({ "name": "web", "image": "tiny", "vcpus": 1.0, "memory_mib": 64, "seed": seed,
                             "publish": [{ "host_port": 80, "guest_port": 80, "protocol": "tcp" }], "restart": restart });
            vm.to_string()
        };
        let seed = json!({ "user_data": null, "ssh_keys": [] });
        let restart = json!({ "on-failure": { "limit": 2 } });
        let read_back = read::<CreateVm>(&vm(seed.clone(), restart.clone()))
            .await
            .unwrap();
        assert_eq!(
            (&read_back["vcpus"], &read_back["restart"]),
            (&json!(1), &restart)
        );
        for text in [
            vm(json!([null, []]), restart),
            vm(seed, json!({ "on-failure": [2] })),
        ] {
            assert!(
                read::<CreateVm>(&text)
                    .await
                    .unwrap_err()
                    .message
                    .contains("named fields"),
                "{text}"
            );
        }
    }
}
