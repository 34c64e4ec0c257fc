//! Corrects two things between `object_store` and the network.
//!
//! - It fails a whole page of a listing if one key is no valid path, such as `a//b`. In S3, a key is any
//!   string. Such an object is not the repository's, so it is left out.
//! - It asks the credentials endpoint of a container only with a token from a file, which must not end with a
//!   line break.

use super::credentials::ContainerToken;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::path::Path as ObjectPath;
use reqwest::header::{AUTHORIZATION, HeaderValue};

#[derive(Debug)]
pub(super) struct Connector(pub ContainerToken);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let inner = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Transport { inner, token: self.0.clone() }))
    }
}

#[derive(Debug)]
struct Transport {
    inner: HttpClient,
    token: ContainerToken,
}

impl Transport {
    async fn send(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.headers().get(AUTHORIZATION).is_some_and(HeaderValue::is_empty) {
            match self.token.read().map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))? {
                Some(token) => request.headers_mut().insert(AUTHORIZATION, token),
                None => request.headers_mut().remove(AUTHORIZATION),
            };
        }
        let is_listing =
            request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let response = self.inner.execute(request).await?;
        if !is_listing {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let page = without_foreign_keys(&String::from_utf8_lossy(&body.bytes().await?));
        Ok(HttpResponse::from_parts(head, Bytes::from(page).into()))
    }
}

impl HttpService for Transport {
    fn call<'a, 'future>(
        &'a self,
        request: HttpRequest,
    ) -> BoxFuture<'future, Result<HttpResponse, HttpError>>
    where
        'a: 'future,
        Self: 'future,
    {
        Box::pin(self.send(request))
    }
}

/// Removes the objects whose keys are not exactly a path. In XML, no key can contain a tag.
fn without_foreign_keys(page: &str) -> String {
    let mut kept = String::with_capacity(page.len());
    for part in page.split_inclusive("</Contents>") {
        match part.split_once("<Contents>") {
            Some((before, object)) if is_foreign(object) => kept += before,
            _ => kept += part,
        }
    }
    kept
}

/// An object in an unexpected form stays, because leaving it out could hide a part of the repository.
fn is_foreign(object: &str) -> bool {
    let Some((key, _)) = object.split_once("<Key>").and_then(|(_, rest)| rest.split_once("</Key>")) else {
        return false;
    };
    let Ok(key) = quick_xml::escape::unescape(key) else { return true };
    !ObjectPath::parse(&key).is_ok_and(|path| path.as_ref() == key)
}
