//! How nodes reach each other, on threads that may block: registration, heartbeats, Raft messages, snapshots. Calls go to the same
//! HTTP port as everybody else's, are bounded in time and in the length of the answer, and use no proxy of the environment.
//!
//! The other side is here too, for what members of a group ask each other. A stranger (another cluster, group or incarnation, an old
//! copy of a member's folder) is refused by the replica.

use super::handler::Context;
use super::node::NodeRole;
use super::options::NodeOptions;
use super::params::{self, number};
use super::proxy::{Proxy, ProxyAnswer, Target};
use super::route::Call;
use super::status::SOFTWARE;
use super::tokens::TokenFile;
use super::values::{judge, reader, submit, unexpected};
use super::{blocking, body, error, respond};
use crate::cluster::membership::index_of;
use crate::cluster::view::BackupView;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::command::{Command, Reply, Request as Ordered};
use crate::replica::envelope;
use crate::replica::snapshot::SnapshotName;
use crate::replica::transport::Wire;
use crate::tls::connector;
use actix_web::HttpResponse;
use actix_web::http::header::HeaderName;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{HashMap, HashSet};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use ureq::http::{self, Request};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

/// The longest answer that is read: a chunk of a snapshot with one large row.
const LARGEST: u64 = 24 << 20;
/// What a name was found to mean is believed for so long.
const BELIEVED: Duration = Duration::from_secs(5);
/// The addresses of a name that are tried; `ureq` has room for no more.
const MOST_PLACES: usize = 16;
/// How long a member may take to accept an envelope, besides the time that its bytes travel; one that is stopped holds up its own senders only.
const DELIVERY: Duration = Duration::from_secs(2);
/// Bytes a second of the slowest link between members.
const SLOWEST: u64 = 256 << 10;
/// How long a chunk of a snapshot may take.
const CHUNK: Duration = Duration::from_secs(10);
/// The longest document that one node sends another.
const DOCUMENT: usize = 1 << 20;

/// `Catstore-Member`: the Raft id of the member that sends an envelope, and its address.
const MEMBER: &str = "catstore-member";

/// `Catstore-Protocol`: the version of what nodes say to each other, in each request between them.
pub const PROTOCOL: HeaderName = HeaderName::from_static("catstore-protocol");
/// Raised by a release whose nodes cannot work beside those of the one before: they would read an entry or a document differently.
pub const PROTOCOL_VERSION: &str = "2";

/// Errors: `Conflict` for a node that speaks another version.
pub fn check_protocol(theirs: &[u8]) -> Result<()> {
    if theirs == PROTOCOL_VERSION.as_bytes() {
        return Ok(());
    }
    let theirs = respond::shown(theirs);
    let detail = format!("catstore {SOFTWARE} uses node protocol {PROTOCOL_VERSION}, not {theirs}");
    Err(Error::new(ErrorCode::Conflict, detail).hint("see the changelog for upgrade instructions"))
}

/// How this node reaches others.
pub struct HttpWire {
    agent: ureq::Agent,
    tokens: Option<TokenFile>,
    /// The Raft id of this member and its address, which it sends along once they are known.
    own: OnceLock<(u64, String)>,
    places: Mutex<MemberAddresses>,
}

/// Where members are, by Raft id.
#[derive(Default)]
struct MemberAddresses {
    addresses: HashMap<u64, String>,
    /// Where members were found, until the topology says something else of them than it did.
    found: HashMap<u64, String>,
    /// Who was removed for good and is nowhere.
    gone: HashSet<u64>,
}

impl HttpWire {
    /// A wire that knows nobody yet.
    pub fn new(options: &NodeOptions) -> HttpWire {
        let config = ureq::Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .max_redirects(0)
            .user_agent(concat!("catstore/", env!("CARGO_PKG_VERSION")))
            .build();
        let connector = connector(options.tls.as_ref().map(|tls| &tls.authorities));
        let agent = ureq::Agent::with_parts(config, connector, Names::default());
        HttpWire { agent, tokens: options.tokens.clone(), own: OnceLock::new(), places: Mutex::default() }
    }

    /// The `Authorization` with which this node calls others.
    pub fn authorization(&self) -> Option<String> {
        self.tokens.as_ref().map(|tokens| format!("Bearer {}", tokens.get().own))
    }

    /// Sends a document and reads the answer's.
    ///
    /// Errors: [`ErrorCode::Unreachable`] if nothing answered, or something that is not catstore; the kind of the problem
    /// document otherwise.
    pub fn post<T: Serialize, R: DeserializeOwned>(
        &self,
        address: &str,
        path: &str,
        document: &T,
        timeout: Duration,
    ) -> Result<R> {
        let body = serde_json::to_vec(document)
            .map_err(|error| Error::new(ErrorCode::Io, "cannot encode the request as JSON").cause(error))?;
        decode(&self.post_bytes(address, path, &body, timeout)?, address)
    }

    /// Sends bytes and reads the answer's. Errors as [`HttpWire::post`].
    pub fn post_bytes(&self, address: &str, path: &str, body: &[u8], timeout: Duration) -> Result<Vec<u8>> {
        self.call("POST", address, path, body, timeout)
    }

    /// Reads bytes. Errors as [`HttpWire::post`].
    pub fn get_bytes(&self, address: &str, path: &str, timeout: Duration) -> Result<Vec<u8>> {
        self.call("GET", address, path, (), timeout)
    }

    /// Reads a document. Errors as [`HttpWire::post`].
    pub fn get<R: DeserializeOwned>(&self, address: &str, path: &str, timeout: Duration) -> Result<R> {
        decode(&self.get_bytes(address, path, timeout)?, address)
    }

    fn call(
        &self,
        method: &str,
        address: &str,
        path: &str,
        body: impl ureq::AsSendBody,
        timeout: Duration,
    ) -> Result<Vec<u8>> {
        let unreachable = |error: ureq::Error| match error {
            ureq::Error::Other(why) => Error::new(ErrorCode::Unreachable, format!("{address}: {why}")),
            error => Error::new(ErrorCode::Unreachable, format!("{address} is unreachable")).cause(error),
        };
        let mut request = Request::builder().method(method).uri(format!("http://{address}{path}"));
        request = request.header(PROTOCOL.as_str(), PROTOCOL_VERSION);
        if let Some(authorization) = self.authorization() {
            request = request.header("Authorization", authorization);
        }
        if let Some((own, address)) = self.own.get() {
            request = request.header(MEMBER, format!("{own} {address}"));
        }
        let request = request.body(body).map_err(|error| unreachable(error.into()))?;
        let request = self.agent.configure_request(request);
        let request = request.timeout_global(Some(timeout)).build();
        let mut answer = self.agent.run(request).map_err(unreachable)?;
        let body = answer.body_mut().with_config().limit(LARGEST).read_to_vec().map_err(unreachable)?;
        match error::stated(None, &body) {
            _ if answer.status().is_success() => Ok(body),
            Some(error) => Err(error.context(&format!("error from {address}"))),
            None => Err(stranger(address)),
        }
    }

    /// Where the others are, and who is `gone`: removed for good and nowhere. All by Raft id.
    pub fn set(&self, addresses: HashMap<u64, String>, gone: HashSet<u64>) {
        let mut places = self.places.lock();
        let known = std::mem::replace(&mut places.addresses, addresses.clone());
        places.found.retain(|member, _| known.get(member) == addresses.get(member));
        places.gone = gone;
    }

    /// From now on envelopes say that member `own` sends them, and from where.
    pub fn speak_from(&self, own: u64, address: &str) {
        // Set once: a process is one member for good.
        let _ = self.own.set((own, address.to_owned()));
    }

    /// Member `member` was found at `address`.
    pub fn found(&self, member: u64, address: &str) {
        if self.address(member).ok().as_deref() != Some(address) {
            self.places.lock().found.insert(member, address.to_owned());
        }
    }

    /// Errors: `Conflict` if `member` is elsewhere: a node that speaks for it from `address` has a copy of its folder, or the routes
    /// will say in a moment that it has moved.
    pub fn check_place(&self, member: u64, address: &str) -> Result<()> {
        match self.address(member) {
            Ok(known) if known != address => {
                let index = index_of(member).unwrap_or_default();
                Err(Error::new(
                    ErrorCode::Conflict,
                    format!("member {index} is at {known}, not at {address}"),
                ))
            }
            _ => Ok(()),
        }
    }

    /// Where `member` is. Errors: `Unreachable` if that is not known.
    pub fn address(&self, member: u64) -> Result<String> {
        let places = self.places.lock();
        places.found.get(&member).or_else(|| places.addresses.get(&member)).cloned().ok_or_else(|| {
            let index = index_of(member).unwrap_or_default();
            Error::new(ErrorCode::Unreachable, format!("the address of member {index} is unknown"))
        })
    }
}

/// Not a refusal: nothing of this cluster has spoken.
fn stranger(address: &str) -> Error {
    Error::new(ErrorCode::Unreachable, format!("the server at {address} is not a catstore node"))
}

fn decode<R: DeserializeOwned>(body: &[u8], address: &str) -> Result<R> {
    serde_json::from_slice(body).map_err(|_| stranger(address))
}

/// Where nodes are. Numbers are read, and names are looked up now and then: the resolver of `ureq` starts a thread for
/// each request, which costs more than an envelope, and panics where the system makes none.
#[derive(Debug, Default)]
struct Names(Mutex<HashMap<String, (Instant, Vec<SocketAddr>)>>);

impl Resolver for Names {
    fn resolve(
        &self,
        uri: &http::Uri,
        _config: &ureq::config::Config,
        _timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let name = uri.authority().map_or("", |authority| authority.as_str());
        let known = || self.0.lock();
        let believed = known().get(name).filter(|(since, _)| since.elapsed() < BELIEVED).cloned();
        let places = match (name.parse(), believed) {
            (Ok(place), _) => vec![place],
            (_, Some((_, places))) => places,
            _ => {
                let places: Vec<SocketAddr> = name.to_socket_addrs()?.take(MOST_PLACES).collect();
                known().insert(name.to_owned(), (Instant::now(), places.clone()));
                places
            }
        };
        let mut found = self.empty();
        places.into_iter().for_each(|place| found.push(place));
        Ok(found)
    }
}

impl Wire for HttpWire {
    fn deliver(&self, to: u64, envelope: &[u8]) -> Result<()> {
        let patience = DELIVERY + Duration::from_secs(envelope.len() as u64 / SLOWEST);
        self.post_bytes(&self.address(to)?, "/internal/raft", envelope, patience).map(drop)
    }

    fn pull(&self, from: u64, name: SnapshotName, after: Option<&[u8]>) -> Result<Vec<u8>> {
        let own = self.own.get().map_or(0, |(own, _)| *own);
        let mut path = format!("/internal/snapshot/{}/{own}", name.id);
        if let Some(after) = after {
            path.push_str("?after=");
            path.push_str(&params::encode(after));
        }
        self.get_bytes(&self.address(from)?, &path, CHUNK)
    }

    fn ask(&self, to: u64, envelope: &[u8]) -> Result<Vec<u8>> {
        self.post_bytes(&self.address(to)?, "/internal/row", envelope, CHUNK)
    }

    fn is_gone(&self, member: u64) -> bool {
        self.places.lock().gone.contains(&member)
    }
}

/// Reads a body that is a document between nodes.
pub async fn document<T: DeserializeOwned>(context: &Context<'_>) -> Result<T> {
    let body = body::read(context, DOCUMENT).await?;
    serde_json::from_slice(&body.bytes)
        .map_err(|error| Error::new(ErrorCode::BadRequest, format!("malformed internal request: {error}")))
}

/// `POST /internal/raft`.
pub async fn receive(it: Call<'_>) -> Result<HttpResponse> {
    let bytes = envelope(&it).await?;
    let node = it.context.node;
    let from = it.context.request.headers().get(MEMBER).and_then(|from| from.to_str().ok()?.split_once(' '));
    let from = from.and_then(|(member, address)| Some((member.parse().ok()?, address)));
    if let (NodeRole::Worker(_), Some((member, address))) = (&node.member, from) {
        node.wire.check_place(member, address)?;
    }
    node.store().receive(&bytes)?;
    // Masters cannot ask anybody but each other where they are.
    if let (NodeRole::Master(_), Some((member, address))) = (&node.member, from) {
        node.wire.found(member, address);
    }
    Ok(HttpResponse::NoContent().finish())
}

/// A message between members. It is not counted with the bodies of clients: a member that drowns in writes must still hear
/// the others. There are few members, and each sends one at a time.
async fn envelope(it: &Call<'_>) -> Result<Vec<u8>> {
    Ok(body::read_within(it.context, envelope::LARGEST, &Arc::default()).await?.bytes)
}

/// `GET /internal/snapshot/ID/PEER?after=KEY`: `after` is the row that the member has already; without it the snapshot is only still needed.
pub async fn chunk(mut it: Call<'_>) -> Result<HttpResponse> {
    let (id, peer) = it.rest.split_once('/').unwrap_or_default();
    let (id, peer, after) = (number(id)?, number(peer)?, it.query.bytes("after"));
    let node = Arc::clone(it.context.node);
    let chunk = blocking(move || node.store().chunk(id, peer, after.as_deref())).await?;
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(chunk))
}

/// `GET /internal/backup?group=N`: the leader of the group holds all its rows as they are now, which are then read as a snapshot is.
pub async fn begin_backup(mut it: Call<'_>) -> Result<HttpResponse> {
    let (group, id) = (it.required("group")?, super::random()?);
    let proxy = Proxy::read(it.context, Target::Group(group), false)?;
    let begun = proxy.run(async |replica| {
        let ((reader, _), replica) = (reader(replica, false, proxy.deadline).await?, replica.clone());
        blocking(move || replica.begin_backup(&reader, id)).await
    });
    Ok(match begun.await? {
        ProxyAnswer::There(answer) => answer,
        ProxyAnswer::Here(view) => {
            respond::json(&BackupView { node: it.context.node.address().to_owned(), ..view }, false)
        }
    })
}

/// `DELETE /internal/backup/ID`.
pub async fn end_backup(it: Call<'_>) -> Result<HttpResponse> {
    let (replica, id) = (it.context.node.worker()?.store.replica()?, number(it.rest)?);
    // Files that only the backup has kept are removed by that.
    blocking(move || {
        replica.end_backup(id);
        Ok(())
    })
    .await?;
    Ok(HttpResponse::NoContent().finish())
}

/// `POST /internal/row`: another member, whose own copy is damaged, asks for a row.
pub async fn give_row(it: Call<'_>) -> Result<HttpResponse> {
    let bytes = envelope(&it).await?;
    let replica = it.context.node.worker()?.store.replica()?;
    let row = blocking(move || replica.give_row(&bytes)).await?;
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(row))
}

/// `POST /internal/digest`, at the member that leads: orders one of these members, by Raft id. The answer is its number.
pub async fn order_digest(it: Call<'_>) -> Result<HttpResponse> {
    let (members, id) = (document(it.context).await?, super::random()?);
    let node = it.context.node;
    let request = Ordered { id: None, command: Command::Digest { id, members } };
    let replica = node.worker()?.store.replica()?;
    match judge(submit(node, &replica, request, it.context.deadline()?).await?)? {
        Reply::DigestOrdered => Ok(respond::json(&id, false)),
        reply => Err(unexpected(&reply)),
    }
}

/// `GET /internal/digest/ID`: 404 until it is taken.
pub async fn digest(it: Call<'_>) -> Result<HttpResponse> {
    let digest = it.context.node.worker()?.store.replica()?.digest(number(it.rest)?);
    let digest = digest.ok_or_else(|| {
        Error::new(ErrorCode::NotFound, "the requested digest is not available on this member yet")
    })?;
    Ok(respond::json(&digest, false))
}
