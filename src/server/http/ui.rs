//! The files of the web console, which are compiled into the binary as they are.

use crate::error::{Error, ErrorCode, Result};
use actix_web::HttpResponse;
use actix_web::http::header::CONTENT_SECURITY_POLICY;

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("ui/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "admin.js",
    "api.js",
    "bytes.js",
    "cells.js",
    "charts.js",
    "clients.js",
    "cluster.js",
    "collection.js",
    "create.js",
    "databases.js",
    "dom.js",
    "edits.js",
    "format.js",
    "forms.js",
    "index.html",
    "json.js",
    "keys.js",
    "main.js",
    "poll.js",
    "session.js",
    "signin.js",
    "slowlog.js",
    "string.js",
    "style.css",
    "table.js",
    "terminal.js",
    "top.js",
    "tree.js",
    "types.js",
    "uplot.min.css",
    "uplot.min.js",
    "value.js",
    "watch.js"
];

/// The page connects only to this node, and runs no inline script.
const POLICY: &str = "default-src 'none'; connect-src 'self'; img-src blob: data:; style-src 'self'; \
                      script-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Returns the file `name`. Fails with [`ErrorCode::NotFound`] if there is none.
pub fn file(name: &str) -> Result<HttpResponse> {
    let Some((_, text)) = FILES.iter().find(|file| file.0 == name) else {
        return Err(Error::new(ErrorCode::NotFound, "the web console has no such file"));
    };
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(HttpResponse::Ok()
        .content_type(content_type)
        .insert_header((CONTENT_SECURITY_POLICY, POLICY))
        .body(*text))
}
