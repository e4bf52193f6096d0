//! `skein trace`: shows a trace as a tree with times.

use std::process::ExitCode;

use anyhow::bail;
use clap::Args;
use skein_api_client::CallError;
use skein_routing::explain::RequestRef;
use skein_testbed::trace::render;

use super::ctx::Ctx;
use super::out;
use super::telemetry::where_traces_are;

/// How long to wait for a complete trace, in milliseconds. Its spans come from several nodes.
const WAIT_MS: u64 = 5_000;

/// The arguments of `skein trace`.
#[derive(Debug, Args)]
pub(crate) struct TraceArgs {
    /// A request's id (the response's Fly-Request-Id), a trace's id from `skein traces`, or the address and port of a UDP client
    id: String,
}

pub(crate) async fn run(args: TraceArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    let mut id = parse_request_ref(&args.id)?;
    let client = ctx.client()?;
    if let RequestRef::Flow(_) = id {
        id = RequestRef::Request(client.explain(&id, 0).await?.request_id);
    }
    let trace = match client.trace(&id, Some(WAIT_MS)).await {
        Ok(trace) => trace,
        Err(CallError::Refused { status: 404, error, .. }) => bail!(where_traces_are(&client, error).await?),
        Err(error) => return Err(error.into()),
    };
    if ctx.json {
        out::json(&trace)?;
    } else {
        render(&trace).iter().try_for_each(|line| out::data(line))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Parses the id of a request or a trace, or the address and port of a UDP client.
///
/// # Errors
/// When the text is none of them.
pub(super) fn parse_request_ref(id: &str) -> anyhow::Result<RequestRef> {
    let id = id.trim();
    id.parse().map_err(|_| {
        let id: String = id.chars().take(80).collect();
        anyhow::anyhow!(
            "{id:?} is neither a request id, like 01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad (a response's Fly-Request-Id), \
             nor a trace id of 32 hexadecimal digits"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn invalid_id_is_refused_before_the_api_is_called() {
        for bad in ["", "hello", "0af7651916cd43dd8448eb211c80319", "0AF7651916CD43DD8448EB211C80319C"] {
            let args = TraceArgs { id: bad.into() };
            let error = run(args, &Ctx::default()).await.unwrap_err().to_string();
            assert!(error.contains("neither a request id"), "{bad}: {error}");
        }
        assert!(parse_request_ref(" 0af7651916cd43dd8448eb211c80319c\n").is_ok());
        let long = parse_request_ref(&"a".repeat(10_000)).unwrap_err().to_string();
        assert!(long.len() < 300, "{long}");
    }
}
