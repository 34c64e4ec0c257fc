//! Why a starting node does not serve yet, and what would end the wait.

use crate::error::{Error, ErrorCode};

/// What a node waits for. Of two causes, the later one tells an operator more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// A step that ends by itself.
    Startup,
    /// Other nodes do not answer.
    Peers,
    /// The cluster answers, but cannot admit the node.
    Admission,
    /// The options of the nodes do not fit each other, or their directories.
    Options,
    /// No peer belongs to the cluster in `--cluster-id`.
    ClusterId,
    /// The peers belong to more than one cluster.
    SeveralClusters,
    /// Peers answer, but the handshake fails.
    Credentials,
}

impl Cause {
    /// Returns the error for a client that has not authenticated. It contains no name, path or ID.
    pub fn public_error(self, code: ErrorCode) -> Error {
        let (detail, remedy) = match self {
            Cause::Startup => ("this node is starting", "retry in a moment"),
            Cause::Peers => ("this node is waiting for its peers", "start them"),
            Cause::Admission => {
                ("this node is waiting to join its cluster", "check that a majority is running with its data")
            }
            Cause::Options => ("the options of this node do not fit those of its peers", "correct them"),
            Cause::ClusterId => (
                "this node finds no member of the cluster in its --cluster-id",
                "start the members, or correct the ID",
            ),
            Cause::SeveralClusters => {
                ("the peers of this node belong to different clusters", "keep only one of those")
            }
            Cause::Credentials => {
                ("this node and its peers reject each other", "check their tokens and certificates")
            }
        };
        Error::new(code, detail).hint(format!("{remedy}; `catstore status` gives the details"))
    }
}

/// A cause with its particulars.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub cause: Cause,
    pub detail: String,
    remedy: Option<String>,
}

impl Wait {
    pub fn new(cause: Cause, detail: impl Into<String>) -> Wait {
        let remedy = (cause == Cause::Startup).then(|| "retry in a moment".to_owned());
        Wait { cause, detail: detail.into(), remedy }
    }

    pub fn remedy(self, remedy: impl Into<String>) -> Wait {
        Wait { remedy: Some(remedy.into()), ..self }
    }

    /// Describes a wait for the peers that have failed with `errors`. `need` says why they matter.
    pub fn for_peers(need: &str, errors: &[&Error]) -> Wait {
        if let Some(error) = errors.iter().find(|error| is_refusal(error)) {
            let remedy = match error.hint_text() {
                Some(hint) if error.code() != ErrorCode::Unauthorized => hint,
                Some(_) | None => {
                    "give every node the same token file, and a certificate from the same CA if they use TLS"
                }
            };
            let detail = format!("{need}, but the handshake fails ({})", error.detail());
            return Wait::new(Cause::Credentials, detail).remedy(remedy);
        }
        let detail = errors.iter().fold(need.to_owned(), |detail, error| format!("{detail}, and {error}"));
        Wait::new(Cause::Peers, detail)
            .remedy("start the missing peers; if they are running, check their names and the firewall")
    }

    /// Returns the error for the log and for authenticated clients, which retry on its code.
    pub fn error(&self) -> Error {
        let error = Error::new(ErrorCode::Starting, &self.detail);
        match &self.remedy {
            Some(remedy) => error.hint(remedy),
            None => error,
        }
    }
}

/// Returns whether a call has failed in the handshake with a process that is running.
pub fn is_refusal(error: &Error) -> bool {
    match error.code() {
        ErrorCode::Unauthorized | ErrorCode::Forbidden => true,
        // The transport knows a remedy only if it has seen a wrong certificate or protocol.
        ErrorCode::Unreachable => error.hint_text().is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_certificate_matters_more_than_a_silent_peer() {
        let silent = Error::new(ErrorCode::Unreachable, "beta is unreachable");
        let foreign = crate::tls::handshake_error(&rustls::CertificateError::UnknownIssuer.into());
        assert_eq!(Wait::for_peers("", &[&silent]).cause, Cause::Peers);
        assert_eq!(Wait::for_peers("", &[&silent, &foreign]).cause, Cause::Credentials);
    }
}
