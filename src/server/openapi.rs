//! `GET /openapi.json`: the table of endpoints as an OpenAPI 3.1 document. Paths, methods, parameters and roles are those that the
//! router goes by; `openapi.json` beside this file says what each parameter means and what the bodies look like. `make test-openapi`
//! holds the document against running nodes.

use super::error::PROBLEM;
use super::respond;
use super::route::{Access, ENDPOINTS, Endpoint};
use super::status::SOFTWARE;
use crate::error::{ErrorCode, Result};
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use serde_json::{Value, json};

/// What every request may get, and what those may get besides that change something.
const ANYWHERE: &[u16] = &[400, 401, 403, 409, 503];
const OF_CHANGES: &[u16] = &[408, 413, 504, 507];

/// What a body is.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    Empty,
    /// Any bytes, of any content type.
    Any,
    Text,
    /// JSON by the schema of this name.
    Json(&'static str),
}

pub async fn document() -> Result<HttpResponse> {
    let mut document: Value =
        serde_json::from_str(include_str!("openapi.json")).expect("openapi.json is valid JSON");
    document["info"]["version"] = SOFTWARE.into();
    document["components"]["schemas"]["Problem"]["properties"]["type"]["enum"] =
        ErrorCode::ALL.into_iter().map(ErrorCode::as_str).collect();
    for endpoint in ENDPOINTS.iter().filter(|endpoint| !endpoint.summary.is_empty()) {
        let path = if endpoint.template.is_empty() { "/" } else { endpoint.template };
        for method in endpoint.methods.split(' ') {
            document["paths"][path][method.to_ascii_lowercase()] = operation(endpoint, method);
        }
    }
    Ok(respond::json(&document, true))
}

fn operation(endpoint: &Endpoint, method: &str) -> Value {
    let in_path = endpoint.template.split(['{', '}']).skip(1).step_by(2);
    let headers: &[&str] = match (endpoint.access, endpoint.template.contains("{key}")) {
        (Access::Read, true) => &["If-Match", "If-None-Match", "Range"],
        (Access::Write, true) => &["If-Match", "If-None-Match", "Catstore-Request-Id"],
        (Access::Write, false) => &["Catstore-Request-Id"],
        _ => &[],
    };
    let names = in_path.chain(endpoint.parameters.iter().chain(headers).copied());
    let mut operation = json!({
        "summary": endpoint.summary,
        "parameters": names.map(|name| component("parameters", name)).collect::<Value>(),
        "x-role": endpoint.role.word(),
    });
    if endpoint.is_public() {
        operation["x-role"] = "none".into();
        operation["security"] = json!([]);
    }
    if !matches!(endpoint.bodies.0, Shape::Empty) {
        let content = content(endpoint.bodies.0, "application/octet-stream");
        operation["requestBody"] = json!({ "required": true, "content": content });
    }
    for status in [endpoint.statuses, ANYWHERE, if endpoint.changes() { OF_CHANGES } else { &[] }].concat() {
        let content = match status {
            _ if method == "HEAD" || matches!(status, 204 | 304) => json!({}),
            ..400 => content(endpoint.bodies.1, "*/*"),
            _ => json!({ PROBLEM: { "schema": component("schemas", "Problem") } }),
        };
        let reason = StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
        operation["responses"][status.to_string()] = json!({ "description": reason, "content": content });
        if endpoint.label == "get" && matches!(status, 200 | 206 | 304) {
            operation["responses"][status.to_string()]["headers"] =
                json!({ "Catstore-TTL-Ms": component("headers", "Catstore-TTL-Ms") });
        }
    }
    operation
}

/// `any` is the media type that stands for any bytes.
fn content(shape: Shape, any: &str) -> Value {
    match shape {
        Shape::Empty => json!({}),
        Shape::Any => json!({ any: {} }),
        Shape::Text => json!({ "text/plain": {} }),
        Shape::Json(name) => json!({ "application/json": { "schema": component("schemas", name) } }),
    }
}

fn component(kind: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{kind}/{name}") })
}
