//! `skein explain`: shows the routing decisions for one request and their reasons.

use std::process::ExitCode;

use anyhow::{anyhow, bail};
use clap::Args;
use skein_api_client::CallError;
use skein_clock as clock;
use skein_routing::explain::lines;

use super::ctx::Ctx;
use super::{out, trace};

/// How long to wait for the record of a request, in milliseconds. It exists once the request has ended.
const WAIT_MS: u64 = 5_000;

/// The arguments of `skein explain`.
#[derive(Debug, Args)]
pub(crate) struct ExplainArgs {
    /// A request's id (the response's Fly-Request-Id), its trace's id if it was traced, or the address and port of a UDP client
    id: String,
}

pub(crate) async fn run(args: ExplainArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let request = trace::parse_request_ref(&args.id).map_err(|error| {
        anyhow!("{error}, nor the address and port of a UDP client, like 192.0.2.1:40000")
    })?;
    let record = match ctx.client()?.explain(&request, WAIT_MS).await {
        Ok(record) => record,
        Err(CallError::Refused { status: 404 | 503, error, .. }) => bail!("{error}"),
        Err(error) => return Err(error.into()),
    };
    if ctx.json {
        out::json(&record)?;
    } else {
        lines(&record, &clock::rfc3339(record.begun_ms)).iter().try_for_each(|line| out::data(line))?;
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn invalid_id_is_refused_before_the_api_is_called() {
        for bad in ["", "hello", "01JNRQ9VVKJ7HZFMJWJB3M3RYN", "01JNRQ9VVKJ7HZFMJWJB3M3RYN-"] {
            let error = run(ExplainArgs { id: bad.into() }, &Ctx::default()).await.unwrap_err().to_string();
            assert!(error.contains("neither a request id") && error.contains("UDP client"), "{bad}: {error}");
        }
    }
}
