//! The codes of proxy errors, as the platform's page "Error codes and troubleshooting" defines them. `PL03` is
//! Skein's own.
//!
//! Nodes send a code as its position in the enum, so new codes are added at the end.

use serde::{Deserialize, Serialize};

macro_rules! codes {
    ($($code:ident $status:literal $help:literal;)*) => {
        /// An error code of the public reference.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum ErrorCode { $(#[doc = $help] $code,)* }

        impl ErrorCode {
            pub const ALL: &'static [Self] = &[$(Self::$code,)*];
            /// The code as it appears in headers, logs and metrics.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$code => stringify!($code),)* }
            }
            /// The HTTP status of the proxy's own response.
            pub fn status(self) -> u16 {
                match self { $(Self::$code => $status,)* }
            }
            /// One line for the user: what happened and what to do.
            pub fn help(self) -> &'static str {
                match self { $(Self::$code => $help,)* }
            }
        }
    };
}

codes! {
    PP01 500 "the options of a TCP connection could not be set";
    PU01 502 "the port is set to HTTP/2 (`h2_backend`), and the Machine does not support it; enable HTTP/2 in the app, or remove `h2_backend` from the `http_options` of the port";
    PU02 502 "the request to the Machine could not be completed: it closed the connection too early, or sent an invalid response; see the app's log";
    PU03 502 "the Machine's node did not answer";
    PU04 502 "the request for the Machine could not be built";
    PC01 502 "the Machine refused the connection; does the app listen on 0.0.0.0 and on its internal_port?";
    PC02 502 "the Machine refused the connection; does the app listen on 0.0.0.0?";
    PC03 502 "the Machine reset the connection while it was made; see the app's log";
    PC04 502 "the Machine aborted the connection while it was made; see the app's log";
    PC05 504 "the Machine did not connect or answer in time; is the app overloaded?";
    PC06 502 "an I/O error occurred while connecting to the Machine";
    PC07 502 "no connection to the Machine could be made after too many tries";
    PC08 502 "the connection to the Machine could not be given a timeout";
    PA01 413 "the request body is too large to be replayed";
    PA02 502 "too many replays (10); do two apps replay to each other?";
    PA03 502 "the fly-replay instruction is not valid";
    PA04 502 "the app that the fly-replay instruction names does not exist";
    PA05 502 "the app that the fly-replay instruction names may not be replayed to from here: it is on another network (`skein orgs cross-network-replays enable -o ORG`) or in another organization (`skein orgs replay-sources add SOURCE -o ORG`)";
    PE01 503 "the app that asked for a replay is not known";
    PE02 503 "the organization of the app that asked for a replay is not known";
    PR01 503 "no Machine can take the request now: no eligible Machine is started and healthy; see `skein machines list`";
    PR02 502 "the requested Machine does not exist";
    PR03 503 "no Machine took the request after all attempts; see `skein machines list`";
    PR04 503 "no Machine is below its hard_limit; try again";
    PL01 503 "the app's limit of connections was passed";
    PL02 503 "the app's limit of requests was passed";
    PM01 503 "the Machines API refused the start";
    PM02 503 "the node could not start the Machine";
    PM03 504 "no Machine came up in time; see `skein machines list` and the app's log";
    PM04 503 "the call that starts the Machine could not be read";
    PM05 503 "the node of the Machine could not be reached to start it";
    PM06 503 "the call that starts the Machine names no app";
    PM07 503 "the Machine could not be started or stopped";
    PM08 503 "the Machine's state allows no start";
    PM09 503 "the Machine's state is not known";
    PM10 503 "the start of the Machine was given up";
    PM11 503 "the Machine was stopped a short time ago";
    PT01 500 "too many TLS handshakes from this client";
    PT02 500 "too many TLS handshakes for this name";
    PT03 500 "the client aborted the TLS handshake";
    PT04 500 "the TLS handshake failed";
    PT05 500 "no certificate for this name";
    PT06 500 "no usable certificate";
    PT07 500 "the TLS handshake could not be read";
    PT08 500 "the TLS handshake took too long";
    PT09 500 "an internal TLS error";
    PR05 502 "a static file could not be fetched";
    PL03 503 "the link to the Machine's node is full; try again, and see `skein node check`";
}

impl std::fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

impl ErrorCode {
    /// Whether the response has a `Retry-After` header.
    pub fn has_retry_after(self) -> bool {
        matches!(self, Self::PR01 | Self::PR03 | Self::PR04 | Self::PL03)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_follows_the_kind_of_the_code() {
        for code in ErrorCode::ALL {
            let status = code.status();
            let expected = match code.as_str() {
                "PA01" => 413,
                "PA02" | "PA03" | "PA04" | "PA05" | "PR02" => 502,
                "PR01" | "PR03" | "PR04" => 503,
                "PC05" | "PM03" => 504,
                name if name.starts_with("PC") || name.starts_with("PU") => 502,
                name if name.starts_with("PM") || name.starts_with("PL") => 503,
                _ => continue,
            };
            assert_eq!(status, expected, "{code}");
        }
    }
}
