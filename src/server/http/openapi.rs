//! `GET /openapi.json`: generates an OpenAPI 3.1 document from the endpoint table.
//!
//! Paths, methods, parameters and roles come from the table that dispatches requests. `openapi.json` adds the
//! descriptions of parameters and the schemas of bodies. `make qualify SUITES=openapi` checks the result
//! against running nodes.

use super::endpoint::{Access, ENDPOINTS, Endpoint, Operation, Shape};
use super::error::PROBLEM;
use super::respond;
use super::watch::EVENT_STREAM;
use crate::error::ErrorCode;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use serde_json::{Value, json};

/// Statuses that any endpoint can return.
const COMMON_STATUSES: &[u16] = &[400, 401, 403, 409, 503];
/// Additional statuses of endpoints that modify something.
const WRITE_STATUSES: &[u16] = &[408, 413, 504, 507];

/// Returns the document.
pub fn document() -> HttpResponse {
    let mut document: Value =
        serde_json::from_str(include_str!("openapi.json")).expect("openapi.json is valid JSON");
    document["info"]["version"] = env!("CARGO_PKG_VERSION").into();
    document["components"]["schemas"]["Problem"]["properties"]["type"]["enum"] =
        ErrorCode::ALL.into_iter().map(ErrorCode::as_str).collect();
    for endpoint in ENDPOINTS.iter().filter(|endpoint| endpoint.is_documented()) {
        let path = if endpoint.template.is_empty() { "/" } else { endpoint.template };
        for method in endpoint.methods.split(' ') {
            document["paths"][path][method.to_ascii_lowercase()] = operation(endpoint, method);
        }
    }
    respond::json(&document, true)
}

fn operation(endpoint: &Endpoint, method: &str) -> Value {
    let in_path = endpoint.template.split(['{', '}']).skip(1).step_by(2);
    let headers: &[&str] = match endpoint.operation {
        Operation::Watch => &["Last-Event-ID"],
        Operation::DeletePrefix | Operation::AbortUploads | Operation::Command => &[],
        _ => match (endpoint.access, endpoint.template.contains("{key}")) {
            (Access::Read, true) => &["If-Match", "If-None-Match", "Range"],
            (Access::Write, true) => &["If-Match", "If-None-Match", "Catstore-Request-Id"],
            (Access::Write, false) => &["Catstore-Request-Id"],
            _ => &[],
        },
    };
    let names = in_path.chain(endpoint.parameters.iter().chain(headers).copied());
    let mut operation = json!({
        "summary": endpoint.summary,
        "parameters": names.map(|name| parameter(endpoint, name)).collect::<Value>(),
        "x-role": endpoint.role.as_str(),
    });
    if endpoint.is_public() {
        operation["x-role"] = "none".into();
        operation["security"] = json!([]);
    }
    if !matches!(endpoint.bodies.0, Shape::Empty) {
        let content = content(endpoint.bodies.0, "application/octet-stream");
        operation["requestBody"] = json!({ "required": true, "content": content });
    }
    for status in
        [endpoint.statuses, COMMON_STATUSES, if endpoint.modifies() { WRITE_STATUSES } else { &[] }].concat()
    {
        let content = if method == "HEAD" || matches!(status, 204 | 304) {
            json!({})
        } else if status < 400 {
            content(endpoint.bodies.1, "*/*")
        } else {
            json!({ PROBLEM: { "schema": component("schemas", "Problem") } })
        };
        let reason = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
        operation["responses"][status.to_string()] = json!({ "description": reason, "content": content });
        if endpoint.label == "get" && matches!(status, 200 | 206 | 304) {
            let response = &mut operation["responses"][status.to_string()];
            for name in ["Catstore-Type", "Catstore-Length", "Catstore-Size", "Catstore-TTL-Ms"] {
                response["headers"][name] = component("headers", name);
            }
            if status == 200 && method == "GET" {
                // A string value may also be stored with this content type.
                response["content"]["application/json"] =
                    json!({ "schema": { "anyOf": [component("schemas", "CollectionPage"), {}] } });
            }
        }
    }
    operation
}

/// Returns a reference to a parameter's definition. Parameters with an endpoint-specific meaning are defined under
/// the name `LABEL.NAME`.
fn parameter(endpoint: &Endpoint, name: &str) -> Value {
    match (endpoint.operation, name) {
        (Operation::Watch, "key")
        | (Operation::SlowLog, "limit")
        | (Operation::Admin(_) | Operation::Sizes, "since")
        | (Operation::DeletePrefix, "prefix" | "limit") => {
            component("parameters", &format!("{}.{name}", endpoint.label))
        }
        _ => component("parameters", name),
    }
}

/// Returns the OpenAPI `content` object for `shape`. `any` is the media type to use for [`Shape::Any`].
fn content(shape: Shape, any: &str) -> Value {
    match shape {
        Shape::Empty => json!({}),
        Shape::Any => json!({ any: {} }),
        Shape::Text => json!({ "text/plain": {} }),
        Shape::Events => json!({ EVENT_STREAM: {} }),
        Shape::Json(name) => json!({ "application/json": { "schema": component("schemas", name) } }),
    }
}

fn component(kind: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{kind}/{name}") })
}
